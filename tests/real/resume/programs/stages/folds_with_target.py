"""Folds share a directory, and a callback ends each when it reaches its target. A restart skips finished folds."""

import stages_kit as kit
import torch
import transformers


class Target(transformers.TrainerCallback):
    """Stands for a threshold on the training loss, which each fold reaches at another step."""

    def __init__(self, step):
        self.step = step

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step >= self.step:
            control.should_training_stop = True
            control.should_save = True


for fold, step in enumerate((7, 4)):
    if not kit.is_done(f"fold{fold}"):
        rows = torch.utils.data.Subset(kit.create_rows(seed=fold), range(40))
        trainer = kit.create_trainer(rows=rows, callbacks=[Target(step)], save_total_limit=1)
        kit.train(f"fold{fold}", trainer, describe=lambda: kit.compute_digest(kit.load_model(kit.find_last())))
