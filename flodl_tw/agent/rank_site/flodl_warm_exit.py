"""Chooses how much garbage a rank collects when it exits under ``--warm-restart``."""

import atexit
import gc
import io

TYPE_CHECKING = False
if TYPE_CHECKING or __package__:
    from flodl_tw.agent.rank_site import flodl_errors
else:
    import flodl_errors

HARMLESS_FINALIZERS = (
    "_io.",
    "_socket.",
    "builtins.",
    "multiprocessing.",
    "socket.",
    "filelock.",
    "rich.",
    "torch.",
    "tqdm.",
    "lightning.pytorch.profilers.base.",
    "pytorch_lightning.profilers.base.",
)
"""The modules whose finalizers only release what ends with the process, once files are flushed."""


def install() -> None:
    """Register the exit handler. Call this before any other is registered, so that it runs last."""
    atexit.register(_prepare_exit)


def _prepare_exit() -> None:
    if not hasattr(gc, "freeze"):
        return
    # Only a rank that has crashed skips the collection, because a restart may be waiting for its exit.
    if flodl_errors.find_uncaught() is not None and _flush_files():
        # Collecting a framework's objects takes longer than the rest of a restart.
        gc.freeze()
    else:
        # The fork server's frozen objects would keep the program's alive, and its open files would lose data.
        gc.unfreeze()


def _flush_files() -> bool:
    """Flush the open files. Return False if some other object has a finalizer that may save data."""
    objects = gc.get_objects()
    try:
        # Frozen objects in reference cycles are never finalized, so every __del__ must be safe to skip.
        kinds = [kind for kind in set(map(type, objects)) if any("__del__" in vars(base) for base in kind.__mro__)]
        if not all(f"{kind.__module__}.".startswith(HARMLESS_FINALIZERS) for kind in kinds):
            return False
        buffered = {io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom}
        for file in [each for each in objects if type(each) in buffered]:
            if not file.closed and file.writable():
                file.flush()
    except Exception:
        return False
    return True
