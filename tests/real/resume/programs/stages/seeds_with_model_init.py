"""With the option, one Trainer with ``model_init`` trains once for each seed, and changes its ``output_dir``."""

import stages_kit as kit

OPTIONS = "--auto-resume"

trainer = kit.create_trainer(rows=kit.create_rows(8), max_steps=-1, num_train_epochs=2, save_total_limit=1)
trainer.model_init = lambda: kit.create_model(trainer.args.seed)
for seed in (1, 2):
    trainer.args.seed = seed
    trainer.args.output_dir = f"seed{seed}"
    kit.train(f"seed{seed}", trainer)
