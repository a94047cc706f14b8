"""With the option, each stage has its own directory, stops early, and passes its best model on in memory."""

import stages_kit as kit
import transformers

OPTIONS = "--auto-resume"
BEST = kit.SCORED | {"load_best_model_at_end": True, "save_total_limit": 1, "max_steps": 12}

model = kit.create_model()
for seed, name in enumerate(("first", "second")):
    stopper = transformers.EarlyStoppingCallback(2)
    trainer = kit.create_trainer(name, kit.create_rows(seed=seed), model, [stopper], scores=(0, 0, 1, 1, 2, 1), **BEST)
    kit.train(name, trainer)
