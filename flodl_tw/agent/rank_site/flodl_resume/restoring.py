"""Loads the weights that ``save_pretrained`` has renamed, split or merged, and that Trainer's load therefore skips.

Each rank converts a part of one tensor at a time in host memory, and copies it into place. ``from_pretrained`` would
need the memory for a second model, and only the program knows how to construct its own.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from typing import Any

import torch
from safetensors import safe_open
from transformers import PreTrainedModel

from .console import announce
from .conversion import COMPILED_PREFIX, Conversion, plan_conversions
from .peers import Peers
from .record import CannotResumeError, PermanentCannotResumeError

WEIGHTS_NAME = "model.safetensors"
MODEL_PARTS = 128
"""A tensor that exceeds one such part of the model is divided. A small model's embedding can hold most of its weights.

Parts of a fixed size would be slow in a large model, because each one opens a file and parses its list of tensors.
"""


class LoadWatcher:
    """A hook that sees the result of each ``load_state_dict``. A copy of the model also copies it, so it is small."""

    def __init__(self) -> None:
        self.has_skipped = False

    def __call__(self, model: Any, result: Any) -> None:
        if not result.missing_keys:
            self.has_skipped = False
        elif result.unexpected_keys:
            self.has_skipped = True


class Restorer:
    """Watches Trainer's load, and then completes it. A subclass that loads weights of its own skips nothing."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        # These load files of their own, which have the model's names.
        self._is_sharded = trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled
        self._watcher = LoadWatcher()
        self._hook = None
        model = _unwrap(trainer.model)
        if trainer.model_init is not None:
            # Trainer loads into a model that does not exist yet.
            self._watcher.has_skipped = True
        elif isinstance(model, PreTrainedModel) and not self._is_sharded:
            self._hook = model.register_load_state_dict_post_hook(self._watcher)

    def stop_watching(self) -> None:
        if self._hook is not None:
            self._hook.remove()

    def restore(self, path: str, peers: Peers) -> None:
        """Load the skipped weights. If that fails on any rank, raise CannotResumeError on all."""
        self.stop_watching()
        if self._is_sharded:
            return
        count = 0
        failure = None
        is_permanent = False
        try:
            if self._watcher.has_skipped:
                count = load_renamed(self._trainer.model, path)
        except Exception as error:
            failure = repr(error)
            is_permanent = not isinstance(error, (OSError, MemoryError))
        results = peers.gather((failure, is_permanent))
        failures = [text for text, _ in results if text]
        if failures:
            kind = PermanentCannotResumeError if all(each for _, each in results) else CannotResumeError
            raise kind(
                f"Trainer skipped renamed weights in {path}, and loading them raised {failures[0]}. "
                "Try another version of flodl-tw or transformers, or start over in a new output_dir"
            )
        if count:
            announce(self._trainer.args, f"loaded the renamed tensors that Trainer had skipped ({count:,})")


def _unwrap(model: Any) -> Any:
    return getattr(model, "_orig_mod", model)


def load_renamed(wrapper: Any, path: str) -> int:
    """Copy the tensors that a checkpoint has under other names into a model, and return their number."""
    model = _unwrap(wrapper)
    prefix = "" if model is wrapper else COMPILED_PREFIX
    files = _list_tensors(path) if isinstance(model, PreTrainedModel) else {}
    if not files:
        return 0
    targets = model.state_dict()
    expected = {prefix + name for name in targets}
    # A tied weight is missing from the checkpoint, and a removed head from the model. A renaming causes both.
    if files.keys() <= expected or files.keys() >= expected:
        return 0
    targets = {name: value for name, value in targets.items() if torch.is_tensor(value)}
    max_values = sum(value.numel() for value in targets.values()) // MODEL_PARTS + 1
    plan = plan_conversions(model, files, targets)
    for conversion in plan:
        target = targets[conversion.target]
        parts = _list_parts(target, max_values)
        if conversion.converter is not None:
            _convert(conversion, model, files, targets, parts)
            continue
        for name in conversion.sources:
            if name != prefix + conversion.target:
                _copy_in_parts(name, files[name], target, parts)
    return sum(name != prefix + conversion.target for conversion in plan for name in conversion.sources)


def _list_tensors(path: str) -> dict[str, str]:
    """Return the file of each tensor. An adapter's checkpoint has none of these files."""
    single = os.path.join(path, WEIGHTS_NAME)
    if os.path.exists(single):
        with safe_open(single, "pt") as tensors:
            return dict.fromkeys(tensors.keys(), single)
    index = f"{single}.index.json"
    if os.path.exists(index):
        with open(index, encoding="utf-8") as file:
            return {name: os.path.join(path, shard) for name, shard in json.load(file)["weight_map"].items()}
    return {}


def _read(names: Iterable[str], files: dict[str, str]) -> dict[str, Any]:
    """Map tensors into memory. The pages that are read stay resident until all of these tensors are freed."""
    values = {}
    for path in {files[name] for name in names}:
        with safe_open(path, "pt") as tensors:
            values.update({name: tensors.get_tensor(name) for name in names if files[name] == path})
    return values


def _list_parts(target: Any, max_values: int) -> list[Any]:
    """Return the indices that divide a tensor along its first dimension."""
    if target.numel() <= max_values:
        return [...]
    rows = max(1, max_values // target[0].numel())
    return [slice(start, start + rows) for start in range(0, len(target), rows)]


def _copy_in_parts(name: str, path: str, target: Any, parts: list[Any]) -> None:
    for part in parts:
        value = _read([name], {name: path})[name]
        _check_shape(name, value, target)
        _copy(value[part], target[part])


def _convert(
    conversion: Conversion, model: Any, files: dict[str, str], targets: dict[str, Any], parts: list[Any]
) -> None:
    if len(parts) == 1 or not conversion.has_source_for_each_row(len(targets[conversion.target])):
        parts = [...]
    for part in parts:
        names = conversion.list_sources(part)
        for name, value in conversion.convert(model, _read(names, files)).items():
            if name in targets:
                _check_shape(name, value, targets[name][part])
                _copy(value, targets[name][part])


def _copy(value: Any, target: Any) -> None:
    # A subclass may publish rounded weights, and have loaded the exact ones from a file of its own.
    is_rounded_copy = value.dtype != target.dtype and torch.equal(target.to("cpu", value.dtype), value)
    if not is_rounded_copy:
        target.copy_(value)


def _check_shape(name: str, value: Any, target: Any) -> None:
    # copy_ would broadcast.
    if value.shape != target.shape:
        raise ValueError(f"{name} has the shape {list(value.shape)}, but the model needs {list(target.shape)}")
