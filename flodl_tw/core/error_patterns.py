"""The texts by which errors of torch, gloo, NCCL and CUDA are recognized."""

import re
from typing import Final


def _any_of(*patterns: str) -> re.Pattern[str]:
    return re.compile("|".join(patterns), re.IGNORECASE)


PEER_ERROR: Final = _any_of(
    r"gloo.*(Connection (closed|reset|refused)|Broken pipe|(Read|Write) error|Timed out|timeout|Socket closed)",
    r"Connection closed by peer",
    r"Timed out waiting [0-9]+ms",
    r"Application timeout caused pair closure",
    r"DistNetworkError|DistStoreError|monitoredBarrier",
    r"ncclRemoteError|remote process exited",
    r"NCCL communicator was aborted",
    r"collective operation timeout",
    r"ProcessGroupNCCL.*(timeout|timed out)",
    r"NCCL.*operation timed out",
    r"Aborting process on rank [0-9]+ due to timeout",
    r"retrieving ncclUniqueId",
)
"""A rank lost a peer, or timed out while it waited for one."""
TIMEOUT: Final = _any_of(r"timed out", r"timeout")
NETWORK_ERROR: Final = _any_of(r"ncclSystemError", r"unhandled system error")
"""Either end of a connection may be at fault."""
DEVICE_ERROR: Final = _any_of(r"(CUDA|HIP) error: ")
"""The rank's own GPU failed, even if NCCL's watchdog reports it."""

NATIVE_LINE: Final = re.compile(r"\[[EF][0-9]* [^\]]{0,200}\]| *what\(\):")
"""The start of an error in torch's C++ log, or of an uncaught C++ exception."""
NATIVE_ERRORS: Final = tuple(
    (kind, re.compile(pattern))
    for kind, pattern in (
        ("CUDA error", r"CUDA error: (.*)"),
        ("HIP error", r"HIP error: (.*)"),
        ("NCCL watchdog", r"(Watchdog caught .*)"),
        ("NCCL watchdog", r"(Aborting process on rank .*)"),
        ("NCCL watchdog", r"\] (Operation timed out after .*)"),
        ("NCCL watchdog", r"(NCCL error.*)"),
        ("C++ exception", r"what\(\): +(.*)"),
    )
)
"""The type and the message of the errors in such lines, most specific first."""
