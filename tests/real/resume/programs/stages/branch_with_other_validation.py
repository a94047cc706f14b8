"""A branch in the same directory stops early on another validation set. A restart skips the trunk."""

import stages_kit as kit
import transformers

for name, count, checkpoint in (("trunk", 4, None), ("branch", 6, "out/checkpoint-6")):
    if not kit.is_done(name):
        trainer = kit.create_trainer(callbacks=[transformers.EarlyStoppingCallback(3)], max_steps=14, **kit.SCORED)
        trainer.eval_dataset = kit.create_rows(count, seed=count)
        kit.train(name, trainer, checkpoint)
