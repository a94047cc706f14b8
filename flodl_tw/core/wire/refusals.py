"""Join refusals. A Reject's reason is ``code: text``, with a stable code and a human-readable text."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Final


class RefusalCode(Enum):
    """A refusal code. ``retry`` is true if the same request may succeed later."""

    NOT_A_JOIN = ("not-a-join", False, "the frame is valid but is not a join frame")
    MALFORMED = ("malformed", False, "the join payload cannot be decoded")
    NOT_A_HELLO = ("not-a-hello", False, "the first join message is not a Hello")
    REPLAYED = ("replayed", False, "another address already sent an identical hello")
    UNSUPPORTED_VERSION = (
        "unspoken-version",
        False,
        "the host has another wire version, or a flodl-tw with another protocol",
    )
    WINDOW_CLOSED = ("window-closed", True, "no join window is open now; a later run may open one")
    WRONG_CERTIFICATE = ("wrong-certificate", False, "a client certificate with the host's name is required")
    NOT_THE_OWNER = ("not-the-owner", False, "the host is another user's, or nothing proves that it is the owner's")
    BAD_HOST = ("bad-host", False, "the host name is blank, too long or unprintable")
    BAD_LABEL = ("bad-label", False, "the GPU names, libtorch variant name or run ID exceed a size limit")
    NO_DEVICES = ("no-devices", False, "the host has no devices")
    TOO_MANY_DEVICES = ("too-many-devices", False, "the host exceeds the device limit")
    REPEATED_DEVICE = ("repeated-device", False, "a device is listed twice")
    VERSION_MISMATCH = ("version-mismatch", False, "the protocol version differs from the other hosts'")
    DUPLICATE_HOST = ("duplicate-host", True, "a connected host already has this name")
    DUPLICATE_NODE_RANK = ("duplicate-node-rank", True, "a connected host already has this --node-rank")
    DATASET_MISMATCH = ("dataset-mismatch", False, "the dataset signature differs from the run's")
    VENDOR_MISMATCH = ("vendor-mismatch", False, "the GPU vendor differs from the other hosts' (nccl backend)")
    RUN_MISMATCH = ("run-mismatch", True, "the run ID differs from the other hosts'")
    OTHER_JOB = ("other-job", True, "a launcher arrived at a full job with another program or other arguments")
    NCCL_MISMATCH = ("nccl-mismatch", False, "NCCL major.minor differs from the other hosts' (nccl backend)")
    MODEL_MISMATCH = ("model-mismatch", False, "the model signature differs from the run's")
    NNODES_MISMATCH = ("nnodes-mismatch", False, "torchrun's --nnodes differs from the first host's")
    TOO_MANY_RANKS = ("too-many-ranks", True, "the host's ranks would exceed the exact world size")
    UNHEALTHY = ("unhealthy", True, "the host failed its health check or GPU detection")

    retry: bool
    meaning: str

    def __new__(cls, code: str, retry: bool, meaning: str) -> RefusalCode:
        self = object.__new__(cls)
        self._value_ = code
        self.retry = retry
        self.meaning = meaning
        return self


@dataclass(frozen=True, slots=True)
class Refusal:
    """The reason why a host may not join, and how to fix it."""

    code: RefusalCode
    problem: str
    hint: str = ""
    subject: str = ""  # The quoted host name that precedes the problem, if any.
    value: str | None = None  # The host's side of a mismatch.
    expected: str | None = None
    retry_secs: int = 0  # How long the host should keep retrying, because its name or place may soon be free.

    @property
    def text(self) -> str:
        problem = f"{self.subject} {self.problem}" if self.subject else self.problem
        return f"{problem}: {self.hint}" if self.hint else problem

    @property
    def reason(self) -> str:
        return f"{self.code.value}: {self.text}"


def read_refusal_code(reason: str) -> str:
    """Return the code field of a Reject's reason. flodl's controller sends one that is not a ``RefusalCode``."""
    return reason.partition(":")[0]


SHORT_ID_CHARS: Final = 8


def short_id(value: str) -> str:
    """Abbreviate an ID or hex signature."""
    return value if len(value) <= SHORT_ID_CHARS else value[:SHORT_ID_CHARS] + "…"


MAX_RECENT_REFUSALS: Final = 20
MAX_SUMMARY_REFUSALS: Final = 4  # Hosts named in the error when the join window fails.


@dataclass(slots=True)
class RefusedHost:
    """A host's latest refusal, its time in seconds and its repeat count, for the dashboard."""

    host: str
    address: str
    refusal: Refusal
    at: float
    times: int = 1
    is_current: bool = True
    """Whether it can explain why the join window lacks this host."""


class RefusedHosts:
    """The latest ``MAX_RECENT_REFUSALS`` refusals, one per host name and code, oldest first."""

    def __init__(self) -> None:
        self.count = 0  # All refusals, including evicted ones.
        self._hosts: OrderedDict[tuple[str, RefusalCode], RefusedHost] = OrderedDict()

    def __iter__(self) -> Iterator[RefusedHost]:
        return iter(self._hosts.values())

    def add(self, host: str, address: str, refusal: Refusal, at: float) -> None:
        """Record a refusal. ``host`` must already be sanitized."""
        self.count += 1
        key = (host, refusal.code)
        previous = self._hosts.pop(key, None)
        times = 1 if previous is None else previous.times + 1
        is_late = refusal.code is RefusalCode.WINDOW_CLOSED
        self._hosts[key] = RefusedHost(host, address, refusal, at, times, is_current=not is_late)
        if len(self._hosts) > MAX_RECENT_REFUSALS:
            self._hosts.popitem(last=False)

    def expire(self, host: str | None = None) -> None:
        """Mark the refusals of a host that has joined after all, or by default every refusal, as outdated."""
        for refused in self:
            if host in (None, refused.host):
                refused.is_current = False

    def summarize(self) -> str:
        """List the refusals that may explain a failed join window."""
        relevant = [refused for refused in self if refused.is_current]
        labels = [f"{refused.host} ({refused.refusal.code.value})" for refused in relevant[-MAX_SUMMARY_REFUSALS:]]
        return f"refused hosts: {', '.join(labels)}" if labels else ""
