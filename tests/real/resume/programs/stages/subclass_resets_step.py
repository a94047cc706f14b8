"""One subclass runs both phases. In the second, it resets the step while it loads the optimizer of the first."""

import stages_kit as kit
import transformers


class PhasedTrainer(transformers.Trainer):
    def _load_optimizer_and_scheduler(self, checkpoint):
        super()._load_optimizer_and_scheduler(checkpoint)
        self.state.global_step = 0


for name, checkpoint in (("first", None), ("second", "out/checkpoint-6")):
    if not kit.is_done(name):
        trainer = kit.create_trainer(
            kind=PhasedTrainer, callbacks=[transformers.EarlyStoppingCallback(2)], **kit.SCORED
        )
        kit.train(name, trainer, checkpoint)
