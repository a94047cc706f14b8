"""With the option, folds whose rows cannot be read stop early between two saves. A restart skips finished folds."""

import stages_kit as kit
import torch
import transformers

OPTIONS = "--auto-resume"
IS_ALIKE = True

for fold in range(2):
    if not kit.is_done(f"fold{fold}"):
        rows = torch.utils.data.Subset(kit.create_rows(seed=fold), range(40))
        stopper = transformers.EarlyStoppingCallback(2)
        kit.train(f"fold{fold}", kit.create_trainer(rows=rows, callbacks=[stopper], save_steps=4, **kit.SCORED))
