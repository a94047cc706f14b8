"""A checksum of a model's weights. Trainer only warns if the names in a checkpoint do not match the model's."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from .rows import compute_checksum

SAMPLED_VALUES = 32


class WeightSampler:
    """Samples the parameters that are trainable when ``train`` is called. A frozen one may be random and unused."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        # After a hyperparameter search, there is no model until model_init runs again.
        named = () if trainer.model is None else trainer.model.named_parameters()
        self.names = {name for name, parameter in named if parameter.requires_grad}

    def compute_checksum(self, *, is_rounded: bool = False) -> int | None:
        """Return the checksum, or None if DeepSpeed or FSDP holds the weights."""
        if self._trainer.is_deepspeed_enabled or self._trainer.is_fsdp_enabled:
            return None
        named = self._trainer.model.named_parameters()
        return sample_parameters((each for name, each in named if name in self.names), is_rounded=is_rounded)

    def describe(self) -> list[int | None]:
        """Return checksums of the names and of the values. The second is the same after a save in bfloat16."""
        return [compute_checksum(sorted(self.names)), self.compute_checksum(is_rounded=True)]


def sample_parameters(parameters: Iterable[Any], *, is_rounded: bool = False) -> int:
    """Return a checksum of a few values of each parameter."""
    import torch

    samples = []
    # Reading a subclass, such as a DTensor, could need a collective.
    for parameter in (each for each in parameters if type(each) is torch.nn.Parameter):
        # A sparse, meta or offloaded parameter has no values to read.
        with suppress(AttributeError, RuntimeError):
            if parameter.untyped_storage().size() or not parameter.numel():
                values = parameter.detach().flatten()
                # An odd stride does not stay in one column of a matrix.
                values = values[:: len(values) // SAMPLED_VALUES | 1].cpu()
                samples.append((values.bfloat16() if is_rounded and values.is_floating_point() else values).tolist())
    return compute_checksum(samples)
