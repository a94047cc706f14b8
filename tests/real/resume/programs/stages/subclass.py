"""A subclass with another loss continues an early stop, with the same settings, callbacks and data."""

import stages_kit as kit
import transformers


class Penalized(transformers.Trainer):
    def train(self, resume_from_checkpoint=None, **kwargs):
        return super().train(resume_from_checkpoint or "out/checkpoint-4", **kwargs)

    def compute_loss(self, model, inputs, return_outputs=False, **kwargs):
        loss, outputs = super().compute_loss(model, inputs, return_outputs=True, **kwargs)
        loss = loss + outputs.logits.square().mean()
        return (loss, outputs) if return_outputs else loss


for name, kind in (("plain", transformers.Trainer), ("penalized", Penalized)):
    if not kit.is_done(name):
        kit.train(name, kit.create_trainer(kind=kind, callbacks=[transformers.EarlyStoppingCallback(1)], **kit.SCORED))
