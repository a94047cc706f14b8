"""Corrects Trainer's load of a PEFT adapter, and recognizes the adapters that it does not load.

Trainer leaves the device to PEFT, so every rank would read the file onto GPU 0.

PEFT also widens a bfloat16 adapter to float32. The dtype is left to PEFT, because a program may rely on it, and neither
the model nor the file shows in which dtype the adapter was trained. Only the two side effects are corrected: PEFT
rounds the saved values before it widens them, and version 0.22 replaces the parameters that an optimizer may hold.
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
from .versions import is_trainer_before
from .wrapping import wrap_method

LOAD_METHOD = "_load_from_checkpoint"
CONFIG_NAME = "adapter_config.json"
LOADS_ALL_ADAPTERS_SINCE = (5, 27)
"""The earliest version of transformers that is known to do so. 5.19 does not."""


def correct_load(trainer: Any) -> AbstractContextManager[None]:
    """Return a context in which Trainer loads a checkpoint's adapters exactly, and through host memory."""
    if _is_sharded(trainer) or not hasattr(trainer, LOAD_METHOD):
        return nullcontext()
    # With model_init, the model does not exist until this method is called.
    return wrap_method(trainer, LOAD_METHOD, partial(_load_checkpoint, trainer))


def _load_checkpoint(trainer: Any, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    model = trainer.model
    if not _is_peft_model(model):
        return load(*args, **kwargs)

    load_exactly = partial(_load_exactly, model)
    with follow_parameters(trainer, model), wrap_method(model, "load_adapter", load_exactly):
        return load(*args, **kwargs)


def _load_exactly(model: Any, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    before = _read_dtypes(model)
    result = _load_adapter(load, *args, **kwargs)
    after = _read_dtypes(model)

    if any(before[name] != after[name] for name in before.keys() & after.keys()):
        # The first call has rounded the saved values to the old dtype.
        return _load_adapter(load, *args, **kwargs)
    return result


def _read_dtypes(model: Any) -> dict[str, Any]:
    return {name: parameter.dtype for name, parameter in model.named_parameters()}


def _load_adapter(load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if _may_accept(load, "torch_device"):
        try:
            return load(*args, **{"torch_device": "cpu", **kwargs})
        except TypeError as error:
            # A wrapper of this method may pass that argument too. Python's message then names it.
            if "'torch_device'" not in str(error):
                raise
    return load(*args, **kwargs)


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

    if _is_sharded(trainer) or _has_own_load(trainer):
        return None
    return f"this job may be unable to resume, because Trainer loads an adapter only into a PeftModel; {remedy}"


def describe_skipped_adapter(path: str) -> str | None:
    """Return the cause and the remedy if this Trainer loads only the adapters in the checkpoint's subdirectories."""
    if not is_trainer_before(LOADS_ALL_ADAPTERS_SINCE) or not _has_adapter(path):
        return None
    if not any(_has_adapter(os.path.join(path, name)) for name in os.listdir(path)):
        return None
    major, minor = LOADS_ALL_ADAPTERS_SINCE
    return (
        "It has a second adapter, which older versions of Trainer load instead of the trained one; "
        f"upgrade transformers to {major}.{minor} or later, and run the job again"
    )


def _has_adapter(directory: str) -> bool:
    return os.path.exists(os.path.join(directory, CONFIG_NAME))


def _is_peft_model(model: Any) -> bool:
    peft_class: Any = getattr(sys.modules.get("peft"), "PeftModel", ())
    return isinstance(model, peft_class)


def _is_sharded(trainer: Any) -> bool:
    """Return whether DeepSpeed or FSDP loads the weights, from files of its own."""
    return bool(trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled)


def _has_own_load(trainer: Any) -> bool:
    """Return whether a subclass or a patch has replaced Trainer's load."""
    return getattr(getattr(trainer, LOAD_METHOD, None), "__module__", None) != "transformers.trainer"
