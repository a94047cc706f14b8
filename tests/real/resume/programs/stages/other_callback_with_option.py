"""With the option, a second training differs from the first only in a callback. A restart skips the first."""

import stages_kit as kit
import transformers

OPTIONS = "--auto-resume"


class Decay(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, model, **kwargs):
        for parameter in model.parameters():
            parameter.data *= 0.9


if not kit.is_done("first"):
    kit.train("first", kit.create_trainer())
kit.train("second", kit.create_trainer(callbacks=[Decay()]))
