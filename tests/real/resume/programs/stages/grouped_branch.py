"""A branch continues a checkpoint on other rows, in another directory. Both stages group their rows by length."""

import stages_kit as kit

EXPLANATION = "restored the order that group_by_length"
GROUPED = {"train_sampling_strategy": "group_by_length"}

if not kit.is_done("trunk"):
    kit.train("trunk", kit.create_trainer("trunk", rows=kit.create_rows(12), **GROUPED))
kit.train("branch", kit.create_trainer(rows=kit.create_rows(20, 1), max_steps=12, **GROUPED), "trunk/checkpoint-8")
