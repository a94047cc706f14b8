"""Folds whose rows cannot be read share a directory, stop early at different steps, and load their best models."""

import stages_kit as kit
import torch
import transformers

BEST = kit.SCORED | {"load_best_model_at_end": True, "save_total_limit": 1, "max_steps": 10}

for fold, scores in enumerate(([0, 0, 1, 0], range(12))):
    rows = torch.utils.data.Subset(kit.create_rows(seed=fold), range(40))
    trainer = kit.create_trainer(rows=rows, scores=scores, callbacks=[transformers.EarlyStoppingCallback(1)], **BEST)
    kit.train(f"fold{fold}", trainer, describe=lambda: kit.compute_digest(kit.load_model(kit.find_last())))
