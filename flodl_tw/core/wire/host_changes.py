"""The reply to a ``changes`` request: the changes in a host's hardware and kernel since its round began.

The reply has ``changes``, a list of up to ``MAX_CHANGES``, and ``unread``, the sources that did not answer. The
controller skips kinds of change that it does not know.

An agent reports only facts. ``core/diagnosis/host_faults.py`` decides what they mean.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from enum import Enum
from typing import Final

from flodl_tw.core.json_fields import MAX_U32, Fields
from flodl_tw.core.sanitize import make_printable

COLLECT_SECS: Final = 4.0
"""An agent replies within this time, without the sources that have not answered."""
MAX_CHANGES: Final = 32
MAX_SUBJECT_CHARS: Final = 120
MAX_VALUE: Final = 1 << 63
LIMIT_NOT_REACHED: Final = "limit-not-reached"
"""The cgroup's limit was not reached in this round, although its peak may have been."""
PARENT_LIMIT: Final = "parent-limit"
"""The limit is that of an ancestor of the agent's cgroup, which may hold other jobs."""


class ChangeKind(str, Enum):
    """The type of a change. A GPU's ``subject`` is its index in nvidia-smi, or else its PCI address."""

    GPU_RESET = "gpu-reset"
    GPU_REBOOT = "gpu-reboot"
    """The driver asks for this recovery action, also through Xid 154."""
    GPU_DRAIN = "gpu-drain"
    """The recovery action is "Drain and Reset": the GPU still works, and should be reset once it is idle."""
    GPU_LOST = "gpu-lost"
    GPU_REMAP_FAILED = "gpu-remap-failed"
    GPU_ECC = "gpu-ecc"
    """``value`` is the number of new uncorrected errors."""
    GPU_SLOWDOWN = "gpu-slowdown"
    GPU_QUERY_TIMEOUT = "gpu-query-timeout"
    XID = "xid"
    """``value`` is the code."""
    LINK_DOWN = "link-down"
    LINK_FLAPPED = "link-flapped"
    """``subject`` is an interface, such as ``eth1``. ``value`` counts the times that it went down."""
    PORT_DOWN = "infiniband-down"
    PORT_FLAPPED = "infiniband-flapped"
    """``subject`` is an InfiniBand port, such as ``mlx5_0:1``."""
    OOM_KILL = "oom-kill"
    """``value`` counts the processes that were killed. ``subject`` can be ``LIMIT_NOT_REACHED`` or ``PARENT_LIMIT``."""
    DISK_FULL = "disk-full"
    INODES_FULL = "inodes-full"
    """``subject`` is the mount point."""
    NFS_TIMEOUT = "nfs-timeout"
    """``subject`` is the server."""
    IO_ERROR = "io-error"
    """``subject`` is the block device."""


COUNTED: Final = (ChangeKind.GPU_ECC, ChangeKind.LINK_FLAPPED, ChangeKind.PORT_FLAPPED, ChangeKind.OOM_KILL)
"""The changes that are read from a counter, which does not say when they occurred."""


@dataclass(frozen=True, slots=True)
class Change:
    kind: ChangeKind
    subject: str = ""
    value: int = 0
    peak_bytes: int = 0
    limit_bytes: int = 0
    """The cgroup's peak memory use and its limit, or 0 if unknown."""
    may_be_unrelated: bool = False
    """Whether the job may not use this GPU or link, the fault is old, or the OOM counter covers other jobs."""
    is_old: bool = field(default=False, compare=False)
    """Whether the GPU or link already had this fault when the round began."""
    uuid: str = field(default="", compare=False)
    """A GPU's UUID, if known. Unlike its index, this is the same inside and outside a container or device cgroup."""
    age_secs: int | None = field(default=None, compare=False)
    """The time since the kernel last logged it. For the ``COUNTED`` kinds, it is the time since the round began."""

    @classmethod
    def from_json(cls, body: Fields) -> Change:
        value, peak, limit = (body.get_int(key, 0, MAX_VALUE) for key in ("value", "peak_bytes", "limit_bytes"))
        subject = make_printable(body.get_str("subject"), MAX_SUBJECT_CHARS)
        flags = body.get_bool("may_be_unrelated"), body.get_bool("is_old")
        uuid = make_printable(body.get_optional("uuid", body.get_str) or "", MAX_SUBJECT_CHARS)
        age = body.get_optional("age_secs", lambda key: body.get_int(key, 0, MAX_U32))
        try:
            kind = ChangeKind(body.get_str("kind"))
        except ValueError:
            raise body.make_error("kind", "a kind of change") from None
        return cls(kind, subject, value, peak, limit, *flags, uuid, age)


@dataclass(frozen=True, slots=True)
class HostChanges:
    changes: tuple[Change, ...] = ()
    unread: tuple[str, ...] = ()
    """The sources that could not be read in time, such as ``kernel log``."""

    def to_json(self) -> dict[str, object]:
        return {"changes": list(map(asdict, self.changes[:MAX_CHANGES])), "unread": self.unread}

    @classmethod
    def from_json(cls, body: Fields) -> HostChanges:
        changes = map(Change.from_json, body.get_objects("changes")[:MAX_CHANGES])
        unread = (make_printable(name, MAX_SUBJECT_CHARS) for name in body.get_strs("unread")[:MAX_CHANGES])
        return cls(tuple(changes), tuple(unread))
