"""Explains the error of a rank whose GPU kernel has failed.

A kernel runs after its launch has returned, so its fault is raised by whichever call uses the GPU next. That call can
be any library's, and its error can even say that memory ran out.

The tests are in ``tests/unit/core/diagnosis/test_gpu_errors.py``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.wire.rank_errors import RankError

BLOCKING_VARIABLE: Final = "CUDA_LAUNCH_BLOCKING"
LATE_HINT: Final = (
    f"CUDA reports a kernel's error late, so an earlier line may have caused it; {BLOCKING_VARIABLE}=1 shows that line"
)
_ASSERTION: Final = re.compile(r"thread: \[[0-9,]{5,20}\] Assertion `(.{1,500}?)` failed")
"""The driver prints this for each thread that fails, after the source line, the function and the block."""
_SOURCE_LINE: Final = re.compile(r"/([^/\s:]{1,100}:[0-9]{1,9}): ")
_LIBRARY_ERROR: Final = re.compile(r"cu(FFT|solver|sparse) error|unable to find an engine", re.IGNORECASE)
"""Errors that a kernel's fault can cause, but that do not show one by themselves."""
_HIP: Final = re.compile(r"\bHIP\b|\bhipError")
_TORCH_ERROR: Final = re.compile(r"CUDA error: [a-z]")
"""torch's own check of a call to CUDA. The names of cuBLAS's errors are in capitals."""


def explain_kernel_fault(error: RankError, stderr: bytes, environ: Mapping[str, str]) -> RankError:
    """Quote a device-side assert, and say so if the error's line may not be the one that caused it."""
    is_gpu_error = bool(classify(error) & {Symptom.DEVICE, Symptom.OUT_OF_MEMORY})
    if not is_gpu_error and not _LIBRARY_ERROR.search(error.message):
        return error

    text = stderr.decode("utf-8", "replace")
    quoted = error.with_remark(_describe_assertion(text))
    symptoms = classify(quoted)
    # If memory has certainly run out, the GPU still works, so the assert was another process's.
    if Symptom.OUT_OF_MEMORY in symptoms and Symptom.DEVICE not in classify(error):
        return error

    is_cuda_fault = Symptom.KERNEL_FAULT in symptoms and not _HIP.search(f"{error.type}: {error.message}")
    if is_cuda_fault and not _are_launches_blocking(text, environ):
        return quoted.with_remark(LATE_HINT)
    return quoted


def _describe_assertion(text: str) -> str:
    """Return the last device-side assert in the text, or an empty string."""
    for line in reversed(text.splitlines()):
        if found := _ASSERTION.search(line):
            source = _SOURCE_LINE.search(line, 0, found.start())
            place = f" at {source[1]}" if source else ""
            return f"the device-side assert `{found[1]}` failed{place}"
    return ""


def _are_launches_blocking(text: str, environ: Mapping[str, str]) -> bool:
    if environ.get(BLOCKING_VARIABLE) == "1":
        return True
    # The program may have set the variable itself, in which case torch no longer recommends it.
    return _TORCH_ERROR.search(text) is not None and BLOCKING_VARIABLE not in text
