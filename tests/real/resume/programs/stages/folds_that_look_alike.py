"""Folds whose rows cannot be read stop early at different steps, the first between two saves."""

import stages_kit as kit
import torch
import transformers

for fold, scores in enumerate(([0, 0, 1, 1, 2, 1], range(12))):
    rows = torch.utils.data.Subset(kit.create_rows(seed=fold), range(40))
    options = {"max_steps": 12, "save_steps": 4, "save_total_limit": 1, "save_strategy": "steps", **kit.SCORED}
    trainer = kit.create_trainer(rows=rows, scores=scores, callbacks=[transformers.EarlyStoppingCallback(1)], **options)
    kit.train(f"fold{fold}", trainer, describe=lambda: kit.compute_digest(kit.load_model(kit.find_last())))
