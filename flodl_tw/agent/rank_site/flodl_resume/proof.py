"""Proves that a call of ``train`` continues, or starts over, the very training that wrote a checkpoint.

A program may have several stages, which may share a directory and load each other's checkpoints. A restart may skip
some of them. No other module decides which stage a checkpoint belongs to.
"""

from __future__ import annotations

from enum import Flag, auto
from typing import Any

from .checkpoints import is_in_directory
from .positions import get_global_batch_size, is_extended, was_stopping
from .settings import GLOBAL_BATCH, RANKS, describe_changes, omit
from .stamps import Stamp, Stamper


class Proof(Flag):
    NONE = 0
    SAME_TRAINING = auto()
    """Every decision needs this."""
    THIS_JOB = auto()
    """A refusal needs only this. Keeping a checkpoint, and ending an early-stopped training, need both."""
    BOTH = SAME_TRAINING | THIS_JOB
    INTERRUPTED = auto()
    """The call in the same position wrote it, and had not stopped. Only then does it outlast a callback's stop."""


def prove(stamper: Stamper, path: str, saved: Any, stamp: Stamp | None, *, is_chosen: bool = False) -> Proof:
    """Return what is proven about the checkpoint ``path``, whose TrainerState is ``saved``.

    ``stamper`` describes the current training. Call this after the program's ``on_train_begin``. ``is_chosen`` means
    that ``--auto-resume`` has chosen the checkpoint, which it does only if its record has the same settings.
    """
    if is_chosen:
        return Proof.BOTH

    trainer = stamper.trainer
    if stamp is None or not is_in_directory(path, trainer.args.output_dir):
        return Proof.NONE
    if stamp.training_index < stamper.training_index:
        # This process has completed that training. A higher index shows nothing, because a restart may skip a stage.
        return Proof.NONE

    has_finished = saved.global_step >= saved.max_steps or stamp.is_stopped_by_evaluation
    if has_finished and is_extended(trainer.args, saved):
        return Proof.NONE

    proof = Proof.THIS_JOB if stamper.call.job.follows(stamp) else Proof.NONE
    if _has_same_length(trainer, saved, stamp) and _has_same_settings(stamp.settings or {}, stamper.settings):
        proof |= Proof.SAME_TRAINING
    if stamp.training_index == stamper.training_index and not was_stopping(saved):
        proof |= Proof.INTERRUPTED
    return proof


def _has_same_length(trainer: Any, saved: Any, stamp: Stamp) -> bool:
    """Compare the planned steps. Even a stamp without settings has these, and they also show a loader's length."""
    if get_global_batch_size(trainer) != stamp.global_batch_size:
        return not is_extended(trainer.args, saved)
    return bool(trainer.state.max_steps == saved.max_steps)


def _has_same_settings(old: dict[str, Any], new: dict[str, Any]) -> bool:
    if old.get(RANKS) != new.get(RANKS):
        # The hosts have caused this change, and not the program.
        old = omit(old, (RANKS, GLOBAL_BATCH))
    return describe_changes(old, new) is None
