"""Gives a resumed epoch the order that ``group_by_length`` had drawn for it.

Trainer draws that order from torch's global generator, whose state at the start of an epoch is in no checkpoint. The
stamp therefore keeps it. Seeding each epoch instead would change the result of a job that never resumes.
"""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable
from typing import Any

from ..console import interject
from ..wrapping import Patches

MODULE = "transformers.trainer_pt_utils"


class GroupedOrder:
    def __init__(self, trainer: Any, patches: Patches) -> None:
        self.generator_state: str | None = None
        """The state from which the current epoch's order was drawn, in Base64."""
        self._trainer = trainer
        self._lengths: Any = None
        """The list by which the training's sampler groups. That of an evaluation has its own."""
        self._resumed_step: int | None = None
        patches.after(trainer, "_get_train_sampler", self._follow_sampler)
        patches.wrap(sys.modules.get(MODULE), "get_length_grouped_indices", self._draw)

    def repeat(self, generator_state: str) -> None:
        """Draw from this state until the training has left its current step."""
        self.generator_state = generator_state
        self._resumed_step = self._trainer.state.global_step

    def _follow_sampler(self, sampler: Any) -> None:
        is_grouped = (type(sampler).__module__, type(sampler).__name__) == (MODULE, "LengthGroupedSampler")
        if is_grouped and sampler.generator is None:
            self._lengths = sampler.lengths

    def _draw(self, draw: Callable[..., Any], /, lengths: Any, *args: Any, **kwargs: Any) -> Any:
        import torch

        if lengths is not self._lengths:
            return draw(lengths, *args, **kwargs)

        current = base64.b64encode(bytes(torch.get_rng_state().tolist())).decode()
        if self.generator_state in (None, current) or self._trainer.state.global_step != self._resumed_step:
            self.generator_state = current
            self._resumed_step = None
            return draw(lengths, *args, **kwargs)

        interject(self._trainer.args, "restored the order that group_by_length had drawn for this epoch")
        with torch.random.fork_rng(devices=[]):
            saved = bytearray(base64.b64decode(str(self.generator_state)))
            torch.set_rng_state(torch.frombuffer(saved, dtype=torch.uint8))
            return draw(lengths, *args, **kwargs)
