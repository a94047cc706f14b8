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
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from .optimizers import follow_parameters
from .wrapping import wrap_method

LOAD_METHOD = "_load_from_checkpoint"
CONFIG_NAME = "adapter_config.json"
WEIGHTS_NAME = "adapter_model.safetensors"
DEFAULT_ADAPTER = "default"
"""PEFT saves this one in the checkpoint's own directory, and each other one in a subdirectory."""
DTYPE_NAMES = {"F32": "torch.float32", "F16": "torch.float16", "BF16": "torch.bfloat16"}


def load_all(trainer: Any, path: str) -> AbstractContextManager[None]:
    """Return a context in which Trainer also loads the default adapter of a checkpoint that has several."""
    return _wrap_load(trainer, partial(_load_all_adapters, os.path.realpath(path)))


def correct_load(trainer: Any) -> AbstractContextManager[None]:
    """Return a context in which Trainer loads a checkpoint's adapters exactly, and through host memory."""
    return _wrap_load(trainer, _load_checkpoint)


def _wrap_load(trainer: Any, wrapper: Callable[..., Any]) -> AbstractContextManager[None]:
    def load_adapters(load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        # With model_init, the model does not exist until now.
        if not _is_peft_model(trainer.model):
            return load(*args, **kwargs)
        return wrapper(trainer, partial(load, *args, **kwargs))

    return nullcontext() if is_sharded(trainer) else wrap_method(trainer, LOAD_METHOD, load_adapters)


def _load_all_adapters(path: str, trainer: Any, load_checkpoint: Callable[[], Any]) -> Any:
    model = trainer.model
    loaded: set[str] = set()

    def record(load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        loaded.update(os.path.realpath(each) for each in args[:1])
        return load(*args, **kwargs)

    with wrap_method(model, "load_adapter", record):
        result = load_checkpoint()

    has_only_subdirectories = {os.path.dirname(each) for each in loaded} == {path}
    is_saved = os.path.exists(os.path.join(path, CONFIG_NAME)) and DEFAULT_ADAPTER in model.peft_config
    if has_only_subdirectories and is_saved:
        is_trainable = DEFAULT_ADAPTER in model.active_adapters
        with follow_parameters(trainer, model):
            _load_exactly(trainer, model.load_adapter, path, DEFAULT_ADAPTER, is_trainable=is_trainable)
    return result


def _load_checkpoint(trainer: Any, load_checkpoint: Callable[[], Any]) -> Any:
    model = trainer.model
    with follow_parameters(trainer, model), wrap_method(model, "load_adapter", partial(_load_exactly, trainer)):
        return load_checkpoint()


def _load_exactly(trainer: Any, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if _has_saved_dtypes(trainer, *args):
        return _load_adapter(load, {"autocast_adapter_dtype": False}, *args, **kwargs)

    before = _read_dtypes(trainer.model)
    result = _load_adapter(load, {}, *args, **kwargs)
    after = _read_dtypes(trainer.model)

    if any(before[name] != after[name] for name in before.keys() & after.keys()):
        # The first call has rounded the saved values to the old dtype.
        return _load_adapter(load, {}, *args, **kwargs)
    return result


def _has_saved_dtypes(trainer: Any, path: Any = "", name: Any = None, *rest: Any) -> bool:
    """Return whether the model has this adapter in the dtypes of its file, and can train it in those."""
    file = os.path.join(path, WEIGHTS_NAME)
    if not os.path.isfile(file) or name not in trainer.model.peft_config:
        return False

    from safetensors import safe_open

    with safe_open(file, "pt") as tensors:
        saved = {key: DTYPE_NAMES.get(tensors.get_slice(key).get_dtype()) for key in tensors.keys()}  # noqa: SIM118
    # The saved names lack the adapter's.
    pairs = ((key.replace(f".{name}", ""), str(dtype)) for key, dtype in _read_dtypes(trainer.model).items())
    own = {key: dtype for key, dtype in pairs if key in saved}

    # The gradient scaler refuses float16 parameters.
    needs_widening = trainer.args.fp16 and DTYPE_NAMES["F16"] in own.values()
    return bool(own) and own.items() <= saved.items() and not needs_widening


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
