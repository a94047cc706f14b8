"""Corrects Trainer's load of a PEFT adapter, and recognizes the adapters that it does not load.

If a checkpoint has several adapters, Trainer skips the default one before transformers 5.23. It also leaves the device
to PEFT, so every rank would read the file onto GPU 0.

PEFT widens a bfloat16 or float16 adapter to float32. That is turned off if the model has the saved dtypes. Otherwise,
the adapter was widened before it was saved, and two side effects are corrected: PEFT rounds the saved values before it
widens them, and version 0.22 replaces the parameters that an optimizer may hold. Other references to those become
stale: a gradient hook is no longer called, PEFT's Riemannian optimizer loses its preconditioner, and
ZeroRedundancyOptimizer raises KeyError.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from ..console import announce
from ..optimizers import follow_parameters
from ..wrapping import Patches

LOAD_METHOD = "_load_from_checkpoint"
CONFIG_NAME = "adapter_config.json"
WEIGHTS_NAME = "adapter_model.safetensors"
DEFAULT_ADAPTER = "default"
"""PEFT saves this one in the checkpoint's own directory, and each other one in a subdirectory."""
DTYPE_NAMES = {"F32": "torch.float32", "F16": "torch.float16", "BF16": "torch.bfloat16"}


def correct_load(trainer: Any, path: str, patches: Patches) -> None:
    """Make Trainer load all the adapters of the checkpoint ``path`` exactly, and through host memory."""
    if not is_sharded(trainer):
        patches.wrap_once(trainer, LOAD_METHOD, partial(_load_checkpoint, trainer, os.path.realpath(path)))


def _load_checkpoint(trainer: Any, path: str, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    # With model_init, the model does not exist until now.
    model = trainer.model
    if not _is_peft_model(model):
        return load(*args, **kwargs)
    parents: set[str] = set()

    def load_adapter(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        parents.update(os.path.dirname(os.path.realpath(each)) for each in args[:1])
        return _load_exactly(trainer, original, *args, **kwargs)

    with follow_parameters(trainer, model), Patches() as patches:
        patches.wrap(model, "load_adapter", load_adapter)
        result = load(*args, **kwargs)
        has_default = os.path.exists(os.path.join(path, CONFIG_NAME)) and DEFAULT_ADAPTER in model.peft_config
        if has_default and parents == {path}:
            model.load_adapter(path, DEFAULT_ADAPTER, is_trainable=DEFAULT_ADAPTER in model.active_adapters)
            announce(trainer.args, "restored the default adapter, which Trainer had skipped")
    return result


def _load_exactly(trainer: Any, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if dtypes := _find_saved_dtypes(trainer, *args):
        if dtypes != {DTYPE_NAMES["F32"]} and "autocast_adapter_dtype" not in kwargs:
            announce(trainer.args, "restored an adapter in its saved dtype, which PEFT would widen to float32")
        return _load_adapter(load, {"autocast_adapter_dtype": False}, *args, **kwargs)

    before = _read_dtypes(trainer.model)
    result = _load_adapter(load, {}, *args, **kwargs)
    after = _read_dtypes(trainer.model)

    if any(before[name] != after[name] for name in before.keys() & after.keys()):
        # The first call has rounded the saved values to the old dtype.
        announce(trainer.args, "restored an adapter's exact values, which PEFT had rounded")
        return _load_adapter(load, {}, *args, **kwargs)
    return result


def _find_saved_dtypes(trainer: Any, path: Any = "", name: Any = None, *rest: Any) -> set[str]:
    """Return the dtypes of an adapter's file if the model has the same ones, and can train it in those."""
    file = os.path.join(path, WEIGHTS_NAME)
    if not os.path.isfile(file) or name not in trainer.model.peft_config:
        return set()

    from safetensors import safe_open

    with safe_open(file, "pt") as tensors:
        saved = {key: DTYPE_NAMES.get(tensors.get_slice(key).get_dtype()) for key in tensors.keys()}  # noqa: SIM118
    # The saved names lack the adapter's. The file may also have base layers, which PEFT does not widen.
    pairs = ((key, key.replace(f".{name}", ""), str(dtype)) for key, dtype in _read_dtypes(trainer.model).items())
    own = {key: dtype for full_key, key, dtype in pairs if key in saved and key != full_key}

    # The gradient scaler refuses float16 parameters.
    needs_widening = trainer.args.fp16 and DTYPE_NAMES["F16"] in own.values()
    return set(own.values()) if own.items() <= saved.items() and not needs_widening else set()


def _read_dtypes(model: Any) -> dict[str, Any]:
    return {name: parameter.dtype for name, parameter in model.named_parameters()}


def _load_adapter(load: Callable[..., Any], defaults: dict[str, Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call ``load`` with those of these defaults that it accepts, and that the program has not set."""
    accepted = {name: value for name, value in {"torch_device": "cpu", **defaults}.items() if _may_accept(load, name)}
    while True:
        try:
            return load(*args, **{**accepted, **kwargs})
        except TypeError as error:
            # A wrapper of this method may pass such an argument too. Python's message then names it.
            repeated = next((name for name in accepted if repr(name) in str(error)), None)
            if repeated is None:
                raise
            del accepted[repeated]


def _may_accept(function: Callable[..., Any], name: str) -> bool:
    """Return False if an old PEFT lacks this parameter. A wrapper such as ms-swift's passes all arguments on."""
    parameters = inspect.signature(function).parameters
    is_wrapper = any(each.kind is each.VAR_POSITIONAL for each in parameters.values())
    return is_wrapper or name in parameters


def describe_risk(trainer: Any) -> str | None:
    """Return a warning if Trainer will save only this model's adapter, and then be unable to load it."""
    model = trainer.model
    if _is_peft_model(model):
        return None

    if _is_peft_model(getattr(model, "_orig_mod", None)):
        remedy = "use Trainer's torch_compile setting instead of torch.compile"
    elif getattr(model, "_hf_peft_config_loaded", False):
        remedy = "add the adapter with PEFT's get_peft_model, or load it with PeftModel.from_pretrained"
    else:
        return None

    if is_sharded(trainer) or _has_own_load(trainer):
        return None
    return f"this job may be unable to resume, because Trainer loads an adapter only into a PeftModel; {remedy}"


def _is_peft_model(model: Any) -> bool:
    peft_class: Any = getattr(sys.modules.get("peft"), "PeftModel", ())
    return isinstance(model, peft_class)


def is_sharded(trainer: Any) -> bool:
    """Return whether DeepSpeed or FSDP loads the weights, from files of its own."""
    return bool(trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled)


def _has_own_load(trainer: Any) -> bool:
    """Return whether a subclass or a patch has replaced Trainer's load."""
    load: Any = getattr(trainer, LOAD_METHOD, None)
    return getattr(inspect.unwrap(load), "__module__", None) != "transformers.trainer"
