"""Each stage extends the last checkpoint on a new chunk of data. A restart runs through all of them again."""

import stages_kit as kit

for chunk in (1, 2, 3):
    trainer = kit.create_trainer(rows=kit.create_rows(seed=chunk), max_steps=4 * chunk, ignore_data_skip=True)
    kit.train(f"chunk{chunk}", trainer, kit.find_last())
