"""A second job continues an early stop in the same directory, with a lower threshold for an improvement."""

import stages_kit as kit
import transformers

JOBS = 2

stopper = transformers.EarlyStoppingCallback(2, 0.5 if kit.JOB else 5)
trainer = kit.create_trainer(callbacks=[stopper], scores=range(9), max_steps=14, **kit.SCORED)
kit.train(f"job{kit.JOB}", trainer, "out/checkpoint-6" if kit.JOB else None)
