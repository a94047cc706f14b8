"""Folds whose rows cannot be read share a directory that keeps two checkpoints. The first stops after one save."""

import stages_kit as kit
import torch
import transformers

SAVES = {"max_steps": 12, "save_steps": 4, "save_total_limit": 2, **kit.SCORED}

for fold, scores in enumerate(([0], range(12))):
    rows = torch.utils.data.Subset(kit.create_rows(seed=fold), range(40))
    trainer = kit.create_trainer(rows=rows, scores=scores, callbacks=[transformers.EarlyStoppingCallback(1)], **SAVES)
    kit.train(f"fold{fold}", trainer, describe=lambda: kit.compute_digest(kit.load_model(kit.find_last())))
