"""Folds share a directory and stop early. After each save, a callback trains a probe with a Trainer of its own."""

import stages_kit as kit
import torch
import transformers


class Probe(transformers.TrainerCallback):
    def on_save(self, args, state, control, **kwargs):
        probe = kit.create_trainer("probe", max_steps=1)
        probe.remove_callback(kit.Observer)
        probe.train()


for fold, scores in enumerate(([0, 0, 1, 1, 2, 1], range(12))):
    rows = torch.utils.data.Subset(kit.create_rows(seed=fold), range(40))
    options = {"max_steps": 12, "save_steps": 4, "save_total_limit": 1, **kit.SCORED}
    callbacks = [transformers.EarlyStoppingCallback(1), Probe()]
    trainer = kit.create_trainer(rows=rows, scores=scores, callbacks=callbacks, **options)
    kit.train(f"fold{fold}", trainer, describe=lambda: kit.compute_digest(kit.load_model(kit.find_last())))
