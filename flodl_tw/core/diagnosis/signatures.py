"""Classifies a rank's error by the texts of torch, Gloo, NCCL and CUDA.

To recognize another text, add a row to ``SIGNATURES``. The rules for a cause decide from symptoms alone. A few other
modules, such as ``stop_errors``, read an error's text for details that no symptom has.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, auto
from functools import lru_cache
from typing import Final, NamedTuple

from flodl_tw.core.formatting import mask_numbers
from flodl_tw.core.wire.rank_errors import CHECKPOINT_ERROR, CRASH, HANDLED, LOGGED, NO_EXCEPTION, RankError


class Symptom(Enum):
    # Enum hashes in Python code, and the rules test several symptoms for each rank that fails.
    __hash__ = object.__hash__

    LOST_PEER = auto()
    """The rank lost a peer, or timed out while it waited for one."""
    TIMEOUT = auto()
    NETWORK = auto()
    """Either end of a connection may be at fault."""
    MISMATCH = auto()
    """The ranks issued different collectives. The rank that noticed may have issued the right one."""
    GLOO_CONNECT = auto()
    NCCL_CONNECT = auto()
    """During startup, these two call for a connection test between the hosts."""
    STORE_TLS = auto()
    """Only one end of a connection to the store seems to use torch's TLS."""
    COMMUNICATOR_ABORTED = auto()
    """The error says only that NCCL has failed. torch has logged the reason."""
    DEVICE = auto()
    """The rank's own GPU failed, even if NCCL's watchdog reports it."""
    KERNEL_FAULT = auto()
    """A kernel failed, so every later call that uses the GPU fails too."""
    STUCK_WATCHDOG = auto()
    """A call of CUDA blocked NCCL's watchdog. The driver may have hung, or the call may have waited for a peer."""
    OUT_OF_MEMORY = auto()
    INVALID_DEVICE = auto()
    WRITE_FAILED = auto()
    """The disk may be full."""
    STORAGE_FAILED = auto()
    """A disk or a file server may have failed."""
    DEAD_WORKER = auto()
    """A DataLoader worker died without an exception."""
    CHECKPOINT = auto()
    """torch.distributed.checkpoint raises on every rank if one of them fails."""
    SUBPROCESS = auto()
    """A process that the rank started has failed, and may have printed why."""
    CANNOT_RESUME = auto()
    """A refusal to resume a Trainer, which a world of the same size would repeat."""
    LOGGED = auto()
    """The rank printed the exception, and may have survived it."""
    EXITED = auto()
    """The error does not imply an exit code. It is reported just before the rank's exit, which is the failure."""
    CRASH = auto()
    NO_EXCEPTION = auto()


CONNECT_SYMPTOMS: Final = frozenset((Symptom.GLOO_CONNECT, Symptom.NCCL_CONNECT))


class Signature(NamedTuple):
    """``pattern`` is searched for in ``TYPE: MESSAGE``, ignoring case. ``mask_numbers`` has been applied to it."""

    symptom: Symptom
    pattern: str
    unless: Symptom | None = None
    """A symptom that explains the same text better."""


_KERNEL_FAULT: Final = (
    r"unspecified launch failure|device-side assert|illegal (memory access|instruction) was encountered"
    r"|launch timed out and was"
)
# The texts of torch, Gloo and NCCL's process groups were checked against torch 2.6 and 2.16, and NCCL's own against
# 2.28. Of the CUDA libraries' texts, only those in the tests' ``gpu_texts`` were checked, and of HIP's, none.
SIGNATURES: Final = (
    Signature(Symptom.LOST_PEER, r"gloo.*(Connection (closed|reset|refused)|Broken pipe|Socket closed)"),
    Signature(Symptom.LOST_PEER, r"gloo.*((Read|Write) error|Timed out|timeout)"),
    # The client of a database or an object store can use the same words, but has other exception types than torch.
    Signature(Symptom.LOST_PEER, rf"(RuntimeError|{NO_EXCEPTION}): .*Connection closed by peer"),
    Signature(Symptom.LOST_PEER, rf"(RuntimeError|{NO_EXCEPTION}): .*Timed out waiting [0-9]+ms"),
    Signature(Symptom.LOST_PEER, r"Application timeout caused pair closure"),
    Signature(Symptom.LOST_PEER, r"DistNetworkError|DistStoreError|monitoredBarrier"),
    Signature(Symptom.LOST_PEER, r"ncclRemoteError|remote process exited"),
    Signature(Symptom.LOST_PEER, r"NCCL communicator was aborted"),
    Signature(Symptom.LOST_PEER, r"collective operation timeout"),
    Signature(Symptom.LOST_PEER, r"ProcessGroupNCCL.*(timeout|timed out)"),
    Signature(Symptom.LOST_PEER, r"NCCL.*operation timed out"),
    Signature(Symptom.LOST_PEER, r"Aborting process on rank [0-9]+ due to timeout"),
    Signature(Symptom.LOST_PEER, r"retrieving ncclUniqueId"),
    Signature(Symptom.TIMEOUT, r"timed out|timeout"),
    Signature(Symptom.NETWORK, r"ncclSystemError|unhandled system error"),
    Signature(Symptom.NETWORK, r"initialize NCCL communicator", unless=Symptom.OUT_OF_MEMORY),
    Signature(Symptom.MISMATCH, r"op\.preamble\.length <= op\.nbytes|Received data size doesn't match"),
    Signature(Symptom.MISMATCH, r"Detected mismatch between collectives"),
    Signature(Symptom.MISMATCH, r"Message truncated ?: receiv(ed|ing)|collective mismatch error"),
    # From 2.15 on, torch omits those reasons. NCCL's other checks of its usage fail in the call itself.
    Signature(Symptom.MISMATCH, r"async error( on rank [0-9]+)?: invalid usage"),
    Signature(Symptom.MISMATCH, r"DDP expects same model|appears not to match (sizes|strides) of the same param"),
    Signature(Symptom.GLOO_CONNECT, r"connectFullMesh|Unable to find address for|gloo.*\b(connect|refused)\b"),
    Signature(Symptom.NCCL_CONNECT, r"nccl(System|Remote|Internal)Error|no socket interface|socket\w*Connect"),
    Signature(Symptom.NCCL_CONNECT, r"NCCL unique ID|initialize NCCL communicator", unless=Symptom.OUT_OF_MEMORY),
    Signature(Symptom.STORE_TLS, r"Is TLS enabled on the peer\?|Server requires TLS\. Set tls_cert"),
    Signature(Symptom.COMMUNICATOR_ABORTED, r"NCCL communicator was aborted|NCCL operation failed( \(|$)"),
    Signature(Symptom.COMMUNICATOR_ABORTED, r"watchdog detected operation error$"),
    Signature(Symptom.STUCK_WATCHDOG, r"watchdog got stuck"),
    # These texts say only that a call has failed.
    Signature(Symptom.DEVICE, r"(CUDA|HIP) error: |Error \[(CUDA|HIP)\]", unless=Symptom.OUT_OF_MEMORY),
    # The reason that NCCL gives for a lost peer is only its latest warning, which can be old.
    Signature(Symptom.DEVICE, r"^(?!.*ncclRemoteError).*\b(CUDA|HIP) failure", unless=Symptom.OUT_OF_MEMORY),
    Signature(Symptom.DEVICE, r"CUDA (driver|unknown) error|\bCUDA_ERROR_", unless=Symptom.OUT_OF_MEMORY),
    Signature(Symptom.DEVICE, r"\b(cuda|hip)Error[A-Z]|CU(BLAS|DNN)_STATUS_", unless=Symptom.OUT_OF_MEMORY),
    Signature(Symptom.DEVICE, r"unhandled ?cuda ?error", unless=Symptom.OUT_OF_MEMORY),
    Signature(Symptom.DEVICE, r"No (CUDA|HIP) GPUs are available|CUDA driver initialization failed"),
    # Each library adds its own prefix to the texts of cudaGetErrorString().
    Signature(Symptom.DEVICE, r"uncorrectable (ECC|NVLink) error"),
    Signature(Symptom.DEVICE, r"CUDA-capable device|Invalid access of peer GPU memory"),
    Signature(Symptom.DEVICE, _KERNEL_FAULT),
    Signature(Symptom.KERNEL_FAULT, _KERNEL_FAULT),
    Signature(Symptom.KERNEL_FAULT, r"CUDA.*misaligned address|CU(BLAS|DNN)_STATUS_EXECUTION_FAILED"),
    Signature(Symptom.OUT_OF_MEMORY, r"(CUDA|HIP)( (driver )?error:|\]:| failure( [0-9]+)?)? '?out of memory"),
    Signature(Symptom.OUT_OF_MEMORY, r"\b(torch|cuda|cuda\.memory)\.OutOfMemoryError"),
    Signature(Symptom.OUT_OF_MEMORY, r"CUDA_ERROR_OUT_OF_MEMORY|cudaErrorMemoryAllocation|hipErrorOutOfMemory"),
    # After a kernel's fault, these allocations fail too.
    Signature(Symptom.OUT_OF_MEMORY, r"Failed to CUDA ([cm]|host )alloc", unless=Symptom.KERNEL_FAULT),
    Signature(Symptom.OUT_OF_MEMORY, r"\bCU[A-Z_]+_(ALLOC|DEVICE_ALLOCATION)_FAILED", unless=Symptom.KERNEL_FAULT),
    Signature(Symptom.WRITE_FAILED, r"No space left|unexpected pos [0-9]|PytorchStreamWriter failed|^bus error: "),
    Signature(Symptom.WRITE_FAILED, r"unable to write to file|iostream error|signal: Bus error|and 0 written"),
    Signature(Symptom.STORAGE_FAILED, r"Input/output error|Stale file handle|Read-only file system"),
    Signature(Symptom.DEAD_WORKER, r"DataLoader worker .*(is killed by signal|exited unexpectedly)"),
    Signature(Symptom.INVALID_DEVICE, r"invalid device ordinal|Duplicate GPU detected|ranks .*the same GPU"),
    Signature(Symptom.SUBPROCESS, r"^[\w.]*(CalledProcessError|BrokenProcessPool|ProcessExitedException): "),
    # These types are part of the wire protocol.
    Signature(Symptom.CHECKPOINT, rf"^{CHECKPOINT_ERROR}"),
    Signature(Symptom.CANNOT_RESUME, r"^flodl_resume\.record\.(Permanent|Fatal)CannotResumeError: "),
    Signature(Symptom.CANNOT_RESUME, r"^flodl_resume\.choice\.FinishedError: "),
    Signature(Symptom.LOGGED, rf"^{LOGGED}"),
    Signature(Symptom.EXITED, rf"^{HANDLED}|^(SystemExit|{NO_EXCEPTION}): "),
    Signature(Symptom.EXITED, r"^(C\+\+ exception|NCCL watchdog|CUDA error|HIP error): "),
    Signature(Symptom.CRASH, rf"^{CRASH}: "),
    Signature(Symptom.NO_EXCEPTION, rf"^{NO_EXCEPTION}: "),
)
_TIMEOUT: Final = re.compile(
    r"(?:Timeout\(ms\)=|(?:timed out|timeout) (?:waiting|after) |monitoredBarrier in )([0-9]{1,12})( second)?",
    re.IGNORECASE,
)


def read_timeout_secs(error: RankError) -> float | None:
    """Return the length of torch's timeout, if the error states it."""
    match = _TIMEOUT.search(error.message)
    if match is None:
        return None
    return int(match[1]) if match[2] else int(match[1]) / 1000


@lru_cache(maxsize=256)
def classify(error: RankError) -> frozenset[Symptom]:
    """Return the error's symptoms. Its source line is ignored, because that is the user's code."""
    return _classify_text(mask_numbers(f"{error.type}: {error.message}"))


@lru_cache(maxsize=256)
def _classify_text(text: str) -> frozenset[Symptom]:
    matches = _find_matches(SIGNATURES, text)
    found = {signature.symptom for signature in matches}
    symptoms = {signature.symptom for signature in matches if signature.unless not in found}

    # A lack of memory that the program was handling does not explain the new exception, because the GPU still worked.
    own_matches = _find_matches(matches, text.partition("(while handling ")[0])
    if all(signature.symptom is not Symptom.OUT_OF_MEMORY for signature in own_matches):
        symptoms |= {signature.symptom for signature in own_matches if signature.unless is Symptom.OUT_OF_MEMORY}

    return frozenset(symptoms)


def _find_matches(signatures: Iterable[Signature], text: str) -> list[Signature]:
    return [signature for signature in signatures if re.search(signature.pattern, text, re.IGNORECASE)]
