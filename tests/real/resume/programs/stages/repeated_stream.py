"""A training on a short stream is extended twice, each time from the end of a pass. A restart skips what is done."""

import stages_kit as kit
import torch


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(kit.create_rows(8))


for steps in (4, 8, 12):
    if not kit.is_done(f"to{steps}"):
        kit.train(f"to{steps}", kit.create_trainer(rows=Stream(), max_steps=steps), kit.find_last())
