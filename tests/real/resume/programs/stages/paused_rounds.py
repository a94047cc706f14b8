"""A callback pauses a training every three steps, and a new Trainer continues it on newly collected rows."""

import stages_kit as kit
import transformers


class Pause(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step % 3 == 0:
            control.should_training_stop = True
            control.should_save = True


for index in range(3):
    if not kit.is_done(f"round{index}"):
        callbacks = [Pause(), transformers.EarlyStoppingCallback(2)]
        trainer = kit.create_trainer(rows=kit.create_rows(seed=index), callbacks=callbacks, max_steps=9, **kit.SCORED)
        kit.train(f"round{index}", trainer, f"out/checkpoint-{3 * index}" if index else None)
