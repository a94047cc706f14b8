"""Ends a resumed training where an undisturbed run would."""

import math
from typing import Any

from ..console import interject
from ..positions import can_miscount
from ..stamps import Stamper
from ..wrapping import Patches

END = (
    "the training takes no step after step {}, where an earlier one with the same settings, callbacks and data ended. "
    "If that was another stage, give each its own output_dir"
)


def skip_epoch(trainer: Any, patches: Patches) -> Any:
    """Replace ``on_epoch_begin``. Trainer steps before it checks for the end, so this epoch gets no batch or event."""
    patches.wrap(trainer, "get_batch_samples", lambda *args, **kwargs: ([], None))
    patches.wrap(trainer, "_maybe_log_save_evaluate", lambda *args, **kwargs: None)
    patches.wrap(trainer.callback_handler, "on_epoch_end", lambda *args, **kwargs: trainer.control)
    trainer.control.should_training_stop = True
    return trainer.control


def save_short_end(stamper: Stamper) -> None:
    """Save at the end. An old Trainer omits a resumed epoch's short step, and never reaches the step that it saves."""
    trainer = stamper.trainer
    first_step = trainer.state.global_step

    def end_epoch() -> None:
        step = trainer.state.global_step
        is_last = math.ceil(trainer.state.epoch or 0) >= trainer.state.num_train_epochs
        if is_last and not trainer.control.should_training_stop and step not in (first_step, stamper.saved_step):
            interject(trainer.args, f"saving the final checkpoint-{step}, which Trainer would omit")
            trainer.control.should_save = True

    if can_miscount() and trainer.args.save_strategy == "steps":
        stamper.patches.before(trainer.callback_handler, "on_epoch_end", end_epoch)
