"""A second phase keeps the optimizer of a finished one, and a callback resets the step."""

import stages_kit as kit
import transformers

IS_QUICK = True


class Reset(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        if not kit.is_done("second") and kit.is_done("first"):
            state.global_step = 0


# The callbacks and the data are equal, so only the step tells the phases apart.
if not kit.is_done("first"):
    kit.train("first", kit.create_trainer(callbacks=[Reset()], ignore_data_skip=True, save_steps=8))
if not kit.is_done("second"):
    kit.train(
        "second", kit.create_trainer(callbacks=[Reset()], ignore_data_skip=True, save_steps=8), "out/checkpoint-8"
    )
