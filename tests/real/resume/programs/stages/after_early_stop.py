"""A second stage continues an early stop on other data, in two ranks. A restart skips the first stage."""

import stages_kit as kit
import transformers

IS_QUICK = True
RANKS = 2


def create_trainer(seed):
    # Only rank 0's data tells the stages apart.
    rows = kit.create_rows(seed=0 if kit.RANK else seed)
    return kit.create_trainer(rows=rows, callbacks=[transformers.EarlyStoppingCallback(1)], **kit.SCORED)


if not kit.is_done("first"):
    kit.train("first", create_trainer(1))
kit.train("second", create_trainer(2), "out/checkpoint-4")
