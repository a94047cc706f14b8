"""Recognizes the trainers of other libraries whose result depends on weights that no checkpoint has."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, NamedTuple

from .restorations.adapters import is_sharded
from .weights import sample_parameters


class UnsavedWeights(NamedTuple):
    problem: str
    remedy: str
    first_step: int = 1
    """The first checkpoint that this concerns."""
    parameters: Sequence[Any] = ()
    """Those weights, if a checksum can show whether the program has restored them itself."""
    is_known_to_change: bool = True
    is_part_of_model: bool = False
    """Whether the trained model includes them, so that even a finished training needs them."""

    def compute_checksum(self) -> int | None:
        return sample_parameters(self.parameters) if self.parameters else None


def find_unsaved(trainer: Any, path: str | None) -> UnsavedWeights | None:
    """Return what this Trainer would lack after a resume. Call this before it loads the checkpoint ``path``."""
    for rule in (_find_synced_reference, _find_late_reference, _find_merged_weights, _find_loss_weights):
        if unsaved := rule(trainer, path):
            # Reading sharded weights would need a collective.
            return unsaved._replace(parameters=()) if is_sharded(trainer) else unsaved
    return None


def describe_risk(trainer: Any, path: str | None) -> str | None:
    """Return a warning for a training that will write a checkpoint from which it cannot resume."""
    unsaved = find_unsaved(trainer, path)
    if unsaved is None or not unsaved.is_known_to_change or 0 < trainer.args.max_steps < unsaved.first_step:
        return None
    problem = f"this job will be unable to resume from step {unsaved.first_step} on, because {unsaved.problem}"
    return f"{problem}; {unsaved.remedy}"


def _find_synced_reference(trainer: Any, path: str | None) -> UnsavedWeights | None:
    reference = getattr(trainer, "ref_model", None)
    if reference is None or not getattr(trainer.args, "sync_ref_model", False):
        return None
    problem = "Trainer does not save the reference model, which sync_ref_model changes"
    first_step = getattr(trainer.args, "ref_model_sync_steps", 1)
    return UnsavedWeights(problem, "turn off sync_ref_model", first_step, list(reference.parameters()))


def _find_late_reference(trainer: Any, path: str | None) -> UnsavedWeights | None:
    # Newer versions of TRL lack this attribute, and compute those values before the load.
    is_pending = getattr(trainer, "_precomputed_train_ref_log_probs", None) is False
    if not is_pending or not getattr(trainer, "precompute_ref_log_probs", False):
        return None

    # With an adapter, the reference is the model without it. DeepSpeed and FSDP load the checkpoint later.
    has_reference = getattr(trainer, "ref_model", None) is not None or getattr(trainer, "is_peft_model", False)
    if has_reference or getattr(trainer, "reference_free", False) or is_sharded(trainer):
        return None
    problem = "with precompute_ref_log_probs, this version of TRL takes the loaded checkpoint for the reference model"
    return UnsavedWeights(problem, "give the trainer a ref_model, or upgrade TRL")


def _find_merged_weights(trainer: Any, path: str | None) -> UnsavedWeights | None:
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
    return UnsavedWeights(problem, "train without relora", interval + 1, is_part_of_model=True)


def _find_loss_weights(trainer: Any, path: str | None) -> UnsavedWeights | None:
    is_from_library = any(kind.__module__.startswith("sentence_transformers.") for kind in type(trainer).__mro__)
    if not is_from_library or trainer.model is None:
        return None

    # That trainer has one loss, or one for each dataset.
    loss = getattr(trainer, "loss", None)
    losses: Any = loss.values() if isinstance(loss, dict) else [loss]
    modules = [module for each in losses if hasattr(each, "modules") for module in each.modules()]
    in_model = {id(parameter) for parameter in trainer.model.parameters()}
    parameters = [each for module in modules for each in module.parameters(recurse=False) if id(each) not in in_model]
    trainable = [each for each in parameters if each.requires_grad]
    if not trainable:
        return None

    # Other losses may only consult a second model.
    has_classifier = any(type(module).__name__ == "SoftmaxLoss" for module in modules)
    problem = "Trainer does not save the weights of the loss"
    return UnsavedWeights(problem, "use a loss without weights of its own", 1, trainable, has_classifier)
