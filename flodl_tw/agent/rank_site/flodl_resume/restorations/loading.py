"""Checks Trainer's load, and adds the weights that it skips because ``save_pretrained`` renamed, split or merged them.

Each rank converts a part of one tensor at a time in host memory, and copies it into place. ``from_pretrained`` would
need the memory for a second model, and only the program knows how to construct its own.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable
from typing import Any

import torch

from ..checkpoints import read_state
from ..console import announce, interject
from ..record import CannotResumeError, FatalCannotResumeError, PermanentCannotResumeError
from ..stamps import Stamp, read_stamp
from ..weights import WeightSampler
from .adapters import is_sharded
from .conversion import COMPILED_PREFIX, Conversion, plan_conversions, remove_prefix

WEIGHTS_NAMES = ("model.safetensors", "pytorch_model.bin")
"""In Trainer's order of preference. transformers 4 writes the second one without ``save_safetensors``."""
REMEDY = "Try another version of flodl-tw or transformers, or start over in a new output_dir"
KEY_REMEDY = "Load them in the program, in on_train_begin at the latest, or start over and save the whole model"
MODEL_PARTS = 128
"""A tensor that exceeds one such part of the model is divided. A small model's embedding can hold most of its weights.

Parts of a fixed size would be slow in a large model, because each one opens a file and parses its list of tensors.
"""


class LoadWatcher:
    """A hook that sees the result of each ``load_state_dict``. A copy of the model also copies it, so it is small."""

    def __init__(self) -> None:
        self.missing: set[str] | None = None
        """The model's names that no call has loaded."""
        self.unexpected: list[str] = []

    def __call__(self, model: Any, result: Any) -> None:
        missing = set(map(remove_prefix, result.missing_keys))
        self.missing = missing if self.missing is None else self.missing & missing
        self.unexpected += result.unexpected_keys


class Loader:
    """Completes Trainer's load from ``path``, and checks it. A subclass that loads weights of its own skips nothing."""

    def __init__(self, trainer: Any, path: str) -> None:
        self.path = path
        self.mismatch = ""
        """A sentence that names a key of each side, if a trained weight has not been loaded."""
        self._trainer = trainer
        self.sampler = WeightSampler(trainer)
        self._failure = ""
        self._is_permanent = False
        self._unloaded: list[int | None] | None = None
        """A sample of the weights before the load, if that has matched none of the trained ones."""

    def load(self, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call one of Trainer's loads, and load the skipped weights. A ``check`` method reports a failure."""
        model = _unwrap(self._trainer.model)
        # DeepSpeed and FSDP load files of their own, which have the model's names. TorchScript allows no hook.
        if is_sharded(self._trainer) or isinstance(model, torch.jit.ScriptModule):
            return load(*args, **kwargs)

        before = self.sampler.describe()
        watcher = LoadWatcher()
        with model.register_load_state_dict_post_hook(watcher):
            result = load(*args, **kwargs)
        if not watcher.missing or (watcher.unexpected and self._load_renamed()):
            return result

        trained = set(map(remove_prefix, self.sampler.names))
        if skipped := trained & watcher.missing:
            saved = min(watcher.unexpected or dict(model.named_parameters()).keys() - watcher.missing, default="")
            self.mismatch = f"It has keys such as {saved!r}, but lacks the model's {min(skipped)!r}"
            self._unloaded = before if skipped == trained else None
        return result

    def _load_renamed(self) -> bool:
        """Return whether there were any renamed weights."""
        try:
            count = load_renamed(self._trainer.model, self.path)
        except Exception as error:
            self._failure = f"Trainer skipped renamed weights in {self.path}, and loading them raised {error!r}"
            self._is_permanent = not isinstance(error, (OSError, MemoryError))
            return True
        if count:
            announce(self._trainer.args, f"restored {count:,} weight{'s' * (count > 1)} that Trainer had skipped")
        return bool(count)

    def check_together(self, gather: Callable[[Any], list[Any]]) -> None:
        """Raise CannotResumeError on all ranks if the load has failed on any."""
        if is_sharded(self._trainer):
            return
        results = gather((self._failure, self._is_permanent))
        failures = [text for text, _ in results if text]
        if failures:
            kind = PermanentCannotResumeError if all(each for _, each in results) else CannotResumeError
            raise kind(f"{failures[0]}. {REMEDY}")

    def check(self, stamp: Stamp | None = None, *, is_own: bool = False) -> None:
        """Report a failure on this rank, after the program's ``on_train_begin``. Only its own checkpoint ends a job."""
        self.check_conversion(is_own=is_own)
        # Other ranks may have weights of their own.
        if self._unloaded is None or self._trainer.args.process_index != 0:
            return

        # The program may have loaded the weights itself. A checksum of other parameters cannot tell.
        current = self.sampler.describe()
        saved = (stamp and stamp.weights) or []
        is_known = saved[:1] == current[:1]
        is_loaded = current == saved if is_known else current != self._unloaded
        if is_loaded:
            return

        problem = f"Trainer loaded none of the trained weights in {self.path}. {self.mismatch}"
        if is_own and is_known:
            raise FatalCannotResumeError(f"{problem}. {KEY_REMEDY}")
        interject(self._trainer.args, f"warning: {problem}. Unless the program has loaded them, the model lacks them")

    def check_conversion(self, *, is_own: bool) -> None:
        if not self._failure:
            return
        if not self._is_permanent:
            raise CannotResumeError(self._failure)
        if is_own:
            raise FatalCannotResumeError(f"{self._failure}. {REMEDY}")
        # The model may have another head than the checkpoint, and rules for renaming that this module does not know.
        interject(self._trainer.args, f"warning: {self._failure}")


def load_best_model(trainer: Any, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wrap ``Trainer._load_best_model``. This makes no collective, because only some ranks may get here."""
    loader = Loader(trainer, trainer.state.best_model_checkpoint)
    result = loader.load(load, *args, **kwargs)
    # Rank 0 may have returned from ``train``, and removed the checkpoints.
    if trainer.args.should_save or os.path.exists(loader.path):
        loader.check_conversion(is_own=True)
        loader.check(read_stamp(read_state(loader.path)) if loader.mismatch else None)
    return result


def _unwrap(model: Any) -> Any:
    return getattr(model, "_orig_mod", model)


def load_renamed(wrapper: Any, path: str) -> int:
    """Copy the tensors that a checkpoint has under other names into a model, and return their number."""
    from transformers import PreTrainedModel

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
    for name in WEIGHTS_NAMES:
        single = os.path.join(path, name)
        if os.path.exists(single):
            return dict.fromkeys(_read_file(single), single)
        index = f"{single}.index.json"
        if os.path.exists(index):
            with open(index, encoding="utf-8") as file:
                return {name: os.path.join(path, shard) for name, shard in json.load(file)["weight_map"].items()}
    return {}


def _read(names: Iterable[str], files: dict[str, str]) -> dict[str, Any]:
    """Map tensors into memory. The pages that are read stay resident until all of these tensors are freed."""
    values = {}
    for path in {files[name] for name in names}:
        values.update(_read_file(path, [name for name in names if files[name] == path]))
    return values


def _read_file(path: str, names: list[str] | None = None) -> dict[str, Any]:
    """Return these tensors of a file. Without ``names``, return all of its names, perhaps without their tensors."""
    from safetensors import safe_open

    if path.endswith(".bin"):
        values = torch.load(path, map_location="cpu", mmap=True, weights_only=True)
        return {name: values[name] for name in names or values}
    with safe_open(path, "pt") as tensors:
        return {name: tensors.get_tensor(name) for name in names} if names else dict.fromkeys(tensors.keys())


def _list_parts(target: Any, max_values: int) -> list[Any]:
    """Return the indices that divide a tensor along its first dimension."""
    if target.numel() <= max_values:
        return [...]
    rows = max(1, max_values // target[0].numel())
    return [slice(start, start + rows) for start in range(0, len(target), rows)]


def _copy_in_parts(name: str, path: str, target: Any, parts: list[Any]) -> None:
    for part in parts:
        value = _read_file(path, [name])[name]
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
