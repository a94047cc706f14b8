"""Two branches begin at a checkpoint that has used up some of its patience, one of them in the same directory."""

import stages_kit as kit
import transformers


def create_trainer(directory, **arguments):
    stopper = transformers.EarlyStoppingCallback(3)
    return kit.create_trainer(directory, callbacks=[stopper], max_steps=14, **kit.SCORED, **arguments)


if not kit.is_done("trunk"):
    kit.train("trunk", create_trainer("out"))
if not kit.is_done("elsewhere"):
    kit.train("elsewhere", create_trainer("branch"), "out/checkpoint-6")
kit.train("in-place", create_trainer("out", max_grad_norm=0.1), "out/checkpoint-6")
