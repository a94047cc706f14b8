"""Recognizes a Trainer whose internals the corrections can rely on. It must run on Python 3.6."""

REQUIRED_METHODS = (
    *("_inner_training_loop", "get_batch_samples", "_maybe_log_save_evaluate", "_evaluate", "_save_checkpoint"),
    *("_load_callback_state", "_load_from_checkpoint", "_load_rng_state"),
)
"""Trainer has all of these from transformers 4.46 on."""


def is_recognized(trainer: object) -> bool:
    """Return whether a Trainer, or its class, has those methods."""
    return all(hasattr(trainer, name) for name in REQUIRED_METHODS)
