"""With the option, folds share a scratch directory, which the program removes after each one."""

import shutil

import stages_kit as kit

OPTIONS = "--auto-resume"

for fold in range(2):
    if not kit.is_done(f"fold{fold}"):
        kit.train(f"fold{fold}", kit.create_trainer(rows=kit.create_rows(seed=fold)))
    shutil.rmtree("out", ignore_errors=True)
