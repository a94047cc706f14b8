"""Folds share a directory, and each loads the one checkpoint that it leaves. The last fold is the longest."""

import stages_kit as kit

IS_QUICK = True

for fold, count in enumerate((8, 18)):
    trainer = kit.create_trainer(
        rows=kit.create_rows(count, fold), max_steps=-1, num_train_epochs=1, save_total_limit=1
    )
    kit.train(f"fold{fold}", trainer, describe=lambda: kit.compute_digest(kit.load_model(kit.find_last())))
