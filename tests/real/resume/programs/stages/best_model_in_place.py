"""A longer training in the same directory turns evaluations on. The old checkpoint must not become the best."""

import stages_kit as kit

EPOCHS = {"rows": kit.create_rows(6), "max_steps": -1, "save_strategy": "epoch"}

if not kit.is_done("first"):
    kit.train("first", kit.create_trainer(num_train_epochs=1, **EPOCHS))
best = kit.SCORED | {"eval_strategy": "epoch", "load_best_model_at_end": True}
trainer = kit.create_trainer(num_train_epochs=4, scores=range(20, 0, -1), **EPOCHS, **best)
kit.train("second", trainer, kit.find_last(), lambda: trainer.state.best_model_checkpoint)
