"""Gives a resumed epoch the order that ``group_by_length`` had drawn for it.

Trainer draws that order from torch's global generator, whose state at the start of an epoch is in no checkpoint. The
stamp therefore keeps it. Seeding each epoch instead would change the result of a job that never resumes.
"""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from .wrapping import wrap_method

MODULE = "transformers.trainer_pt_utils"


class GroupedOrder:
    def __init__(self, trainer: Any) -> None:
        self.generator_state: str | None = None
        """The state from which the current epoch's order was drawn, in Base64."""
        self._trainer = trainer
        self._lengths: Any = None
        """The list by which the training's sampler groups. That of an evaluation has its own."""
        self._resumed_step: int | None = None

    @contextmanager
    def watch(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(wrap_method(self._trainer, "_get_train_sampler", self._create_sampler))
            stack.enter_context(wrap_method(sys.modules.get(MODULE), "get_length_grouped_indices", self._draw))
            yield

    def repeat(self, generator_state: str, step: int) -> None:
        """Draw from this state until the training has left ``step``."""
        self.generator_state = generator_state
        self._resumed_step = step

    def _create_sampler(self, create: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        sampler = create(*args, **kwargs)
        is_grouped = (type(sampler).__module__, type(sampler).__name__) == (MODULE, "LengthGroupedSampler")
        if is_grouped and sampler.generator is None:
            self._lengths = sampler.lengths
        return sampler

    def _draw(self, draw: Callable[..., Any], /, lengths: Any, *args: Any, **kwargs: Any) -> Any:
        import torch

        if lengths is not self._lengths:
            return draw(lengths, *args, **kwargs)

        if self.generator_state is None or self._trainer.state.global_step != self._resumed_step:
            self.generator_state = base64.b64encode(bytes(torch.get_rng_state().tolist())).decode()
            return draw(lengths, *args, **kwargs)

        with torch.random.fork_rng(devices=[]):
            torch.set_rng_state(torch.frombuffer(bytearray(base64.b64decode(self.generator_state)), dtype=torch.uint8))
            return draw(lengths, *args, **kwargs)
