"""In two ranks with their own rows, only rank 0 has a logging callback. Each stage resumes in its own directory."""

import stages_kit as kit
import transformers

RANKS = 2


class Logger(transformers.TrainerCallback):
    def on_evaluate(self, args, state, control, metrics, **kwargs):
        print(metrics)


model = kit.create_model()
for name in ("first", "second"):
    callbacks = [transformers.EarlyStoppingCallback(2), *([] if kit.RANK else [Logger()])]
    trainer = kit.create_trainer(name, kit.create_rows(seed=kit.RANK), model, callbacks, **kit.SCORED)
    kit.train(name, trainer, kit.find_last(name))
