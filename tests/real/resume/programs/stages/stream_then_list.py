"""A training on a stream is continued on a list, for a number of epochs. A restart skips the first stage."""

import stages_kit as kit
import torch


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(kit.create_rows(seed=1))


if not kit.is_done("stream"):
    kit.train("stream", kit.create_trainer(rows=Stream(), max_steps=4))
kit.train("list", kit.create_trainer(rows=kit.create_rows(6), max_steps=-1, num_train_epochs=3), kit.find_last())
