"""With the option, a second job extends a finished training from a named checkpoint, which Trainer then deletes."""

import stages_kit as kit

OPTIONS = "--auto-resume"
JOBS = 2

if kit.JOB == 0:
    kit.train("first", kit.create_trainer(max_steps=4, save_total_limit=2))
else:
    kit.train("second", kit.create_trainer(max_steps=12, save_total_limit=2), "out/checkpoint-4")
