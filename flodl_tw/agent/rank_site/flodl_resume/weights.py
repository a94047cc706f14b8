"""A checksum of a model's weights. Trainer only warns if the names in a checkpoint do not match the model's."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from .settings import compute_checksum

SAMPLED_VALUES = 32


class WeightSampler:
    """Samples the parameters that are trainable when ``train`` is called. A frozen one may be random and unused."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        # After a hyperparameter search, there is no model until model_init runs again.
        named = () if trainer.model is None else trainer.model.named_parameters()
        self._names = {name for name, parameter in named if parameter.requires_grad}

    def compute_checksum(self) -> int | None:
        """Return the checksum, or None if DeepSpeed or FSDP holds the weights."""
        if self._trainer.is_deepspeed_enabled or self._trainer.is_fsdp_enabled:
            return None
        named = self._trainer.model.named_parameters()
        return sample_parameters(parameter for name, parameter in named if name in self._names)


def sample_parameters(parameters: Iterable[Any]) -> int:
    """Return a checksum of a few values of each parameter."""
    import torch

    samples = []
    for parameter in parameters:
        # Reading a subclass, such as a DTensor, could need a collective.
        if type(parameter) is torch.nn.Parameter and not parameter.is_meta:
            values = parameter.detach().flatten()
            # An odd stride does not stay in one column of a matrix.
            samples.append(values[:: len(values) // SAMPLED_VALUES | 1].tolist())
    return compute_checksum(samples)
