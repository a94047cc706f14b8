"""A new job continues a checkpoint of one epoch in another directory, and asks for the best model."""

import stages_kit as kit

JOBS = 2
EPOCHS = {"rows": kit.create_rows(6), "max_steps": -1, "save_strategy": "epoch"}

if kit.JOB == 0:
    kit.train("first", kit.create_trainer("first", num_train_epochs=1, **EPOCHS))
else:
    best = kit.SCORED | {"eval_strategy": "epoch", "load_best_model_at_end": True}
    trainer = kit.create_trainer(num_train_epochs=4, scores=range(20, 0, -1), **EPOCHS, **best)
    kit.train("second", trainer, kit.find_last("first"), lambda: trainer.state.best_model_checkpoint)
