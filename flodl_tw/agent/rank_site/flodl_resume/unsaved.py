"""Recognizes the trainers of other libraries whose result depends on weights that no checkpoint has."""

from __future__ import annotations

import os
from typing import Any, NamedTuple

from .adapters import is_sharded
from .weights import sample_parameters


class Unsaved(NamedTuple):
    problem: str
    remedy: str
    first_step: int = 1
    """The first checkpoint that this concerns."""
    module: Any = None
    """The module with those weights, if a checksum can show that the program has restored them itself."""
    is_published: bool = False
    """Whether they belong to the trained model, so that even a finished training needs them."""

    def compute_checksum(self) -> int | None:
        return None if self.module is None else sample_parameters(self.module.parameters())


def find_unsaved(trainer: Any, path: str | None) -> Unsaved | None:
    """Return what this Trainer would lack after a resume. Call this before it loads the checkpoint ``path``."""
    for rule in (_find_synced_reference, _find_late_reference, _find_merged_weights, _find_classifier):
        if unsaved := rule(trainer, path):
            # Reading sharded weights would need a collective.
            return unsaved._replace(module=None) if is_sharded(trainer) else unsaved
    return None


def describe_risk(trainer: Any, path: str | None) -> str | None:
    """Return a warning for a training that will write a checkpoint from which it cannot resume."""
    unsaved = find_unsaved(trainer, path)
    if unsaved is None or 0 < trainer.args.max_steps < unsaved.first_step:
        return None
    problem = f"this job will be unable to resume from step {unsaved.first_step} on, because {unsaved.problem}"
    return f"{problem}; {unsaved.remedy}"


def _find_synced_reference(trainer: Any, path: str | None) -> Unsaved | None:
    reference = getattr(trainer, "ref_model", None)
    if reference is None or not getattr(trainer.args, "sync_ref_model", False):
        return None
    problem = "Trainer does not save the reference model, which sync_ref_model changes"
    return Unsaved(problem, "turn off sync_ref_model", getattr(trainer.args, "ref_model_sync_steps", 1), reference)


def _find_late_reference(trainer: Any, path: str | None) -> Unsaved | None:
    # Newer versions of TRL lack this attribute, and compute those values before the load.
    is_pending = getattr(trainer, "_precomputed_train_ref_log_probs", None) is False
    if not is_pending or not getattr(trainer, "precompute_ref_log_probs", False):
        return None

    # With an adapter, the reference is the model without it. DeepSpeed and FSDP load the checkpoint later.
    has_reference = getattr(trainer, "ref_model", None) is not None or getattr(trainer, "is_peft_model", False)
    if has_reference or is_sharded(trainer):
        return None
    problem = "with precompute_ref_log_probs, this version of TRL takes the loaded checkpoint for the reference model"
    return Unsaved(problem, "give the trainer a ref_model, or upgrade TRL")


def _find_merged_weights(trainer: Any, path: str | None) -> Unsaved | None:
    callbacks = trainer.callback_handler.callbacks
    relora = next((each for each in callbacks if type(each).__name__ == "ReLoRACallback"), None)
    interval = getattr(relora, "jagged_restart_steps", None)
    if not interval:
        return None

    # axolotl loads them only from the checkpoint in its own configuration.
    named = getattr(relora, "resume_from_checkpoint", None)
    is_named = bool(named and path) and os.path.realpath(str(named)) == os.path.realpath(str(path))
    if is_named and os.path.isdir(os.path.join(str(path), "relora")):
        return None
    problem = "Trainer does not restore the base weights into which ReLoRA merges its adapter"
    return Unsaved(problem, "train without relora", interval + 1, is_published=True)


def _find_classifier(trainer: Any, path: str | None) -> Unsaved | None:
    # sentence-transformers has one loss, or one for each dataset.
    loss = getattr(trainer, "loss", None)
    losses: Any = loss.values() if isinstance(loss, dict) else [loss]
    for each in losses:
        if type(each).__name__ == "SoftmaxLoss" and hasattr(each, "classifier"):
            problem = "Trainer does not save the classifier of SoftmaxLoss"
            return Unsaved(problem, "use a loss without weights of its own", module=each.classifier)
    return None
