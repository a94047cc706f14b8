"""Reads Xids, NFS timeouts and I/O errors from the kernel log.

Only parsed fields leave this module, because the log names other users' processes.
"""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.core.wire.host_changes import ChangeKind

RECORD_BYTES: Final = 8192
MAX_READS: Final = 100_000
MAX_EVENTS: Final = 1024
XID_FELL_OFF_BUS: Final = 79
XID_RECOVERY_ACTION: Final = 154
_RECORD: Final = re.compile(r"[0-7],[0-9]+,(?P<microseconds>[0-9]{1,20}),[^;]*;(?P<text>.*)")
"""A higher priority has another facility than the kernel's, so a process has written the record."""
_ADDRESS: Final = re.compile(r"([0-9a-f]{4,8}):([0-9a-f]{2}):([0-9a-f]{2})\b", re.IGNORECASE)
_XID: Final = re.compile(r"NVRM: Xid \((?P<device>[^)]*)\): (?P<code>[0-9]{1,5})\b(?:, pid='?(?P<pid>[0-9]{1,9}))?")
_ACTION: Final = re.compile(r" to 0x([0-9a-f]{1,8})\b", re.IGNORECASE)
# These are the values of NVML's nvmlDeviceGpuRecoveryAction_t, checked against its change log for driver 615. That Xid
# 154 uses the same numbers for 6 and 7 is inferred. Their names in the log differ between drivers.
_ACTIONS: Final = {
    0: None,
    1: ChangeKind.GPU_RESET,
    2: ChangeKind.GPU_REBOOT,
    3: None,
    4: ChangeKind.GPU_DRAIN,
    5: None,
    6: ChangeKind.GPU_RESET,
    7: ChangeKind.GPU_REBOOT,
}
"""None marks an action that asks for neither a reset nor a reboot."""
_OTHERS: Final = (
    (ChangeKind.NFS_TIMEOUT, re.compile(r"nfs: server ([\w.:-]+) not responding")),
    (ChangeKind.IO_ERROR, re.compile(r"(?:\w+: |Buffer )?(?:I/O|critical \w+) error(?:,| on) dev(?:ice)? ([\w-]+)")),
)


class KernelEvent(NamedTuple):
    kind: ChangeKind
    subject: str
    """A GPU's PCI address, an NFS server or a block device."""
    code: int = 0
    pid: int = 0
    age_secs: int | None = None


def find_pci_address(text: str) -> str:
    """Return the first PCI address, as ``0000:9b:00``. nvidia-smi and the kernel spell it differently."""
    found = _ADDRESS.search(text)
    if found is None:
        return ""
    domain, bus, device = found.groups()
    return f"{int(domain, 16):04x}:{bus}:{device}".lower()


def parse_record(line: str) -> KernelEvent | None:
    record = _RECORD.match(line)
    if record is None:
        return None
    text = record["text"]

    if text.startswith("NVRM") and (event := _parse_nvidia_message(text)):
        return event
    for kind, pattern in _OTHERS:
        if found := pattern.match(text):
            return KernelEvent(kind, found[1])
    return None


def _parse_nvidia_message(text: str) -> KernelEvent | None:
    """Return the event of an Xid, or of a GPU that has fallen off the bus. Both need the GPU's address."""
    if xid := _XID.match(text):
        address = find_pci_address(xid["device"])
        if address:
            return _parse_xid(text, address, code=int(xid["code"]), pid=int(xid["pid"] or 0))

    if "fallen off the bus" in text:
        address = find_pci_address(text)
        if address:
            return KernelEvent(ChangeKind.XID, address, XID_FELL_OFF_BUS)
    return None


def _parse_xid(text: str, address: str, *, code: int, pid: int) -> KernelEvent | None:
    """Return the Xid, unless it announces a known recovery action. Then return that action's event, if it has one."""
    if code == XID_RECOVERY_ACTION and (found := _ACTION.search(text)):
        action = int(found[1], 16)
        if action in _ACTIONS:
            kind = _ACTIONS[action]
            return KernelEvent(kind, address, pid=pid) if kind else None
    return KernelEvent(ChangeKind.XID, address, code, pid)


class KernelLog:
    def __init__(self, path: str = "/dev/kmsg", get_time: Callable[[], float] = time.monotonic) -> None:
        self._get_time = get_time
        self._path = path
        self._descriptor: int | None = None
        self._events: Counter[KernelEvent] = Counter()
        self._logged_at: dict[KernelEvent, float] = {}

    def read(self, job: LocalJob) -> Counter[KernelEvent]:
        """Count the events since the first call. Raise OSError if the log is missing or may not be read."""
        if self._descriptor is None:
            if os.path.samefile(self._path, os.devnull):
                raise FileNotFoundError(f"the container has replaced {self._path} with {os.devnull}")
            self._descriptor = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
            with suppress(OSError):
                os.lseek(self._descriptor, 0, os.SEEK_END)

        self._read_records(self._descriptor)

        # Bound the memory by forgetting the events that first occurred longest ago.
        self._events = Counter(dict(list(self._events.items())[-MAX_EVENTS:]))
        self._logged_at = {event: self._logged_at[event] for event in self._events}
        return self._events.copy()

    def find_changes(self, before: Counter[KernelEvent] | None, job: LocalJob) -> list[KernelEvent]:
        now = self.read(job)
        return [] if before is None else [event._replace(age_secs=self._get_age(event)) for event in now - before]

    def _read_records(self, descriptor: int) -> None:
        """Add the unread records. ``/dev/kmsg`` returns one per read, and then fails with EAGAIN."""
        rest = b""
        with suppress(BlockingIOError):
            for _ in range(MAX_READS):
                # EPIPE means that the kernel has overwritten unread records.
                with suppress(BrokenPipeError):
                    if not (data := os.read(descriptor, RECORD_BYTES)):
                        break
                    *lines, rest = (rest[:RECORD_BYTES] + data).split(b"\n")
                    for line in lines:
                        self._add_record(line.decode("ascii", "replace"))

    def _add_record(self, line: str) -> None:
        if (event := parse_record(line)) and (record := _RECORD.match(line)):
            self._events[event] += 1
            self._logged_at[event] = int(record["microseconds"]) / 1e6

    def _get_age(self, event: KernelEvent) -> int | None:
        logged_at = self._logged_at.get(event)
        return None if logged_at is None else max(0, round(self._get_time() - logged_at))
