"""Progress reports and stacks of ranks.

Every host sends a report each second. To save CPU, reports are binary, and the controller decodes the per-rank
samples only when it needs them. A frame covers up to ``RANKS_PER_REPORT`` ranks, and needs ``Feature.PROGRESS``.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from flodl_tw.core.errors import WireError
from flodl_tw.core.frames import MAX_NAME_CHARS, MAX_STACK_FRAMES, StackFrame, select_frame
from flodl_tw.core.json_fields import MAX_U32, Fields
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.sanitize import make_printable

RANKS_PER_REPORT: Final = 8
MAX_GROUPS: Final = 32
"""Counters reported per rank. Further process groups count as progress, but cannot identify a lagging rank."""
MAX_FRAMES: Final = MAX_STACK_FRAMES
MAX_LISTED_THREADS: Final = 3
ALL_RANKS: Final = "all ranks"
"""The members of a process group that is no subgroup."""

# The states of a rank, as reported by the probe that runs inside it.
NO_SIGNAL: Final = "-"
IDLE: Final = "i"  # No poll has seen a process group in it.
STARTING: Final = "s"  # It has not issued a collective, or is importing or compiling.
UNKNOWN: Final = "u"  # It was idle or starting when it stopped responding.
ACTIVE: Final = "a"
WAITING: Final = "w"  # It is active, and may be waiting for its GPU. Needs Feature.STALL_DETAILS.
FINISHED: Final = "f"  # It has destroyed its process groups, or is exiting.
IN_DEBUGGER: Final = NO_SIGNAL, "t"
"""The probe and process states of a rank in a debugger. Older controllers treat it as unmonitored."""
ASYNC_WAIT: Final = "wait"
"""The call of a rank that waits for an asynchronous operation, which may be a collective, a send or a receive."""

_HEADER: Final = struct.Struct("<IIBBI")
_HAS_YIELDED: Final = 0x80
"""A flag in the header's number of ranks. Needs Feature.BATCHES."""
_HAS_WRITTEN: Final = 0x40
"""Another such flag. Needs Feature.WRITES."""
_RANK: Final = struct.Struct("<IIQIIIB")
_COUNTER: Final = struct.Struct("<IQ")
_STATES: Final = re.compile(rb"(?:[-isuawf][A-Za-z?])+")
_WAITING_FILE: Final = re.compile(r"/torch/(?:distributed/(?!checkpoint/)|autograd/|nn/parallel/)")
"""The innermost frame of a rank that waits for its peers. In the checkpoint package, it waits for storage instead."""


class RankSample(NamedTuple):
    """One rank at one moment. ``state`` is the process state from /proc; ``counters`` counts collectives by group."""

    probe: str
    state: str
    counters: Mapping[int, int]
    pid: int = 0
    cpu_percent: int = 0
    rss_bytes: int = 0
    idle_secs: int = 0
    silent_secs: int = 0
    state_secs: int = 0


class ProgressReport(NamedTuple):
    """Progress samples of a host's ranks, taken at Unix time ``tick`` and starting at local rank ``first``.

    ``collectives`` is the most that one rank issued since the last report. ``probes`` has one character per rank for
    its training stage (such as ``STARTING`` or ``ACTIVE``), and ``states`` one for its process state from /proc.
    """

    round: int
    tick: int
    first: int
    collectives: int
    probes: str
    states: str
    records: bytes
    has_yielded: bool = False
    """Whether a DataLoader on the host has yielded a batch, in a pause near the start of the round."""
    has_written: bool = False
    """Whether a rank on the host has worked, in any pause. Agents of 0.8.0 count only the main thread's writes."""

    @property
    def has_debugger(self) -> bool:
        return IN_DEBUGGER[1] in self.states and IN_DEBUGGER in zip(self.probes, self.states, strict=True)

    def unpack(self) -> Iterator[RankSample]:
        split = len(self.probes) * _RANK.size
        ranks = _RANK.iter_unpack(self.records[:split])
        counters = _COUNTER.iter_unpack(self.records[split:])
        for probe, state, record in zip(self.probes, self.states, ranks, strict=True):
            pid, cpu, rss, idle, silent, in_state, groups = record
            yield RankSample(probe, state, dict(islice(counters, groups)), pid, cpu, rss, idle, silent, in_state)


def encode_progress(
    round_number: int,
    tick: int,
    first: int,
    collectives: int,
    ranks: Sequence[RankSample],
    *,
    has_yielded: bool = False,
    has_written: bool = False,
) -> bytes:
    flags = (_HAS_YIELDED if has_yielded else 0) | (_HAS_WRITTEN if has_written else 0)
    parts = [_HEADER.pack(round_number, tick & MAX_U32, first, len(ranks) | flags, min(collectives, MAX_U32))]
    parts += [(rank.probe + rank.state).encode() for rank in ranks]
    parts += [_RANK.pack(*rank[3:], min(len(rank.counters), MAX_GROUPS)) for rank in ranks]
    parts += [_COUNTER.pack(*item) for rank in ranks for item in islice(rank.counters.items(), MAX_GROUPS)]
    return b"".join(parts)


def decode_progress(payload: bytes) -> ProgressReport:
    """Return the report in a payload, or raise WireError."""
    if len(payload) >= _HEADER.size:
        number, tick, first, count, collectives = _HEADER.unpack_from(payload)
        flags = bool(count & _HAS_YIELDED), bool(count & _HAS_WRITTEN)
        count &= ~(_HAS_YIELDED | _HAS_WRITTEN)
        start = _HEADER.size + 2 * count
        letters = payload[_HEADER.size : start]
        end = start + count * _RANK.size
        groups = sum(payload[start + _RANK.size - 1 : end : _RANK.size])
        if len(payload) == end + groups * _COUNTER.size and _STATES.fullmatch(letters):
            text = letters.decode()
            return ProgressReport(number, tick, first, collectives, text[::2], text[1::2], payload[start:], *flags)
    raise WireError(f"invalid progress frame of {len(payload)} bytes")


def read_frame(body: Fields) -> StackFrame:
    """Return a sanitized frame, or raise ShapeError. Releases up to 0.3.0 send no source line."""
    code = body.get_str("code") if "code" in body else ""
    frame = StackFrame.sanitized(body.get_str("function"), body.get_str("file"), body.get_int("line"), code)
    return frame._replace(is_changed=True) if body.get_bool("is_changed") else frame


def _read_text(body: Fields, key: str) -> str:
    return make_printable(redact_secrets(body.get_str(key)), MAX_NAME_CHARS) if key in body else ""


def _is_waiting_for_work(frames: Sequence[StackFrame]) -> bool:
    """Return whether the innermost frame calls ``wait`` on the handle of an asynchronous operation.

    That method has no Python frame, unlike the ``wait`` of a thread or process. DeepSpeed calls it through a wrapper,
    and DTensor through the operator ``wait_tensor``.
    """
    innermost, caller, *_ = (*(frame.code for frame in frames[:2]), "", "")
    is_direct = re.search(r"(?<!\bos)\.wait\(\)", innermost)
    is_wrapped = (".wait)(" in caller or "_c10d_functional.wait_tensor" in caller) and "(*args" in innermost
    return bool(is_direct or is_wrapped)


class RankStack(NamedTuple):
    """The main thread's frames, innermost first, and the tool that read them. Both are empty if reading failed."""

    rank: int
    source: str | None = None
    frames: tuple[StackFrame, ...] = ()
    awaited: str = ""
    awaited_frames: tuple[StackFrame, ...] = ()
    """The kind and frames of the process or thread that the main thread is waiting for. They are not in the JSON."""
    is_helper_waiting: bool = False
    """Whether that process, whose frames are unknown, may be waiting for other ranks."""
    is_exiting: bool = False
    handled: str = ""
    """The type and origin of the exception that the main thread is handling."""
    handled_message: str = ""
    group: str = ""
    """The members of the process group in which the main thread waits. They are not in the JSON."""
    threads: tuple[tuple[StackFrame, ...], ...] = ()
    """The frames of further threads that may be in a collective. They are not in the JSON."""

    @property
    def location(self) -> StackFrame | None:
        return select_frame(self.frames)

    @property
    def is_waiting(self) -> bool:
        """Whether the rank, or the helper that it waits for, is in a call that waits for other ranks."""
        return self.is_helper_waiting or bool(self.call)

    @property
    def call(self) -> str:
        """The torch function in which the rank or its helper waits for other ranks, or an empty string."""
        frames = self.awaited_frames or self.frames
        if not frames or not _WAITING_FILE.search(frames[0].file):
            return ASYNC_WAIT if _is_waiting_for_work(frames) else ""
        # The outermost one is the function that the program called.
        calls = [frame for frame in frames if frame.file.endswith("/torch/distributed/distributed_c10d.py")]
        return (calls[-1] if calls else frames[0]).function

    @property
    def waiting_threads(self) -> list[tuple[StackFrame, ...]]:
        """Those of ``threads`` that are in a call that waits for other ranks."""
        return [frames for frames in self.threads if RankStack(self.rank, frames=frames).call]

    def to_json(self) -> dict[str, object]:
        frames = [frame.to_json() for frame in self.frames]
        handled = {"handled": self.handled, "handled_message": self.handled_message} if self.handled else {}
        return {"rank": self.rank, "source": self.source, "frames": frames, **handled}

    @classmethod
    def from_json(cls, value: Mapping[str, object]) -> RankStack:
        """Return a sanitized stack, or raise ShapeError."""
        body = Fields(value)
        source = body.get_optional("source", body.get_str)
        frames = tuple(map(read_frame, body.get_objects("frames")[:MAX_FRAMES]))
        stack = cls(body.get_int("rank"), source and make_printable(source, MAX_NAME_CHARS), frames)
        return stack._replace(handled=_read_text(body, "handled"), handled_message=_read_text(body, "handled_message"))
