"""Recognizes two kinds of sharding with which Trainer resumes without an error, but with a wrong optimizer.

If transformers itself has sharded the model, Trainer saves only rank 0's part of the optimizer. With FSDP1's sharded
checkpoints, some versions of accelerate load only the state that the new optimizer already has, which is none.
"""

from __future__ import annotations

import os
from typing import Any

from .peers import Peers
from .record import PermanentCannotResumeError

PARALLEL_PROBLEM = "Trainer saves only rank 0's optimizer with transformers' own tensor parallelism or sharding"
PARALLEL_REMEDY = "shard the model with Trainer's fsdp or deepspeed setting instead"
FSDP_REMEDY = "use FSDP2 or FULL_STATE_DICT"
OPTIMIZER_NAME = "optimizer_0"


def describe_risk(trainer: Any) -> str | None:
    """Return a warning for a training that has no checkpoint yet."""
    if _is_sharded_by_transformers(trainer):
        return f"this job may be unable to resume, because {PARALLEL_PROBLEM}; {PARALLEL_REMEDY}"
    if _has_sharded_fsdp1(trainer):
        return (
            "this job may be unable to resume, because some versions of accelerate do not load the optimizer of FSDP1 "
            f"with SHARDED_STATE_DICT; {FSDP_REMEDY}"
        )
    return None


def check_before_load(trainer: Any, path: str) -> None:
    if _is_sharded_by_transformers(trainer):
        raise PermanentCannotResumeError(
            f"cannot resume from {path}, because {PARALLEL_PROBLEM}. "
            f"Start over in a new output_dir, and {PARALLEL_REMEDY}"
        )


def check_after_load(trainer: Any, path: str, peers: Peers) -> None:
    """Raise CannotResumeError on every rank if FSDP1's optimizer has lost its state."""
    # This setting of ms-swift asks for a new optimizer.
    if not _has_sharded_fsdp1(trainer) or getattr(trainer.args, "resume_only_model", False):
        return
    # A rank whose shards are all frozen has no state of its own.
    is_empty = not any(peers.gather(any(trainer.optimizer.state.values())))
    if is_empty and _has_optimizer_state(path):
        raise PermanentCannotResumeError(
            f"cannot resume from {path}, because this version of accelerate does not load the optimizer of FSDP1 with "
            f"SHARDED_STATE_DICT. Try another version, or start over in a new output_dir and {FSDP_REMEDY}"
        )


def _is_sharded_by_transformers(trainer: Any) -> bool:
    model = trainer.model
    # FSDP and DeepSpeed save every rank's part.
    if not hasattr(model, "save_pretrained") or trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        return False
    if (getattr(model, "tp_size", None) or 1) > 1:
        return True
    if not getattr(model, "is_distributed_loading_by_transformers", False):
        return False
    # An adapter that every rank has in full resumes correctly.
    trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
    return any(hasattr(each, "to_local") and each.to_local().shape != each.shape for each in trained)


def _has_sharded_fsdp1(trainer: Any) -> bool:
    if not getattr(trainer, "is_fsdp_enabled", False):
        return False
    plugin = trainer.accelerator.state.fsdp_plugin
    return getattr(plugin, "fsdp_version", 1) == 1 and "SHARDED_STATE_DICT" in str(plugin.state_dict_type)


def _has_optimizer_state(path: str) -> bool:
    """Return whether there was any state to load. For example, plain SGD has none."""
    from torch.distributed.checkpoint import FileSystemReader

    try:
        metadata = FileSystemReader(os.path.join(path, OPTIMIZER_NAME)).read_metadata()
    except FileNotFoundError:
        return False
    return any(name.startswith("optimizer.state.") for name in metadata.state_dict_metadata)
