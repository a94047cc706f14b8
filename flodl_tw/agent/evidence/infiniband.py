"""Finds the InfiniBand and RoCE ports that have gone down, among those that NCCL may use."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from flodl_tw.agent.evidence.backend_addresses import read_nccl_files
from flodl_tw.agent.evidence.files import read_number, read_text
from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.agent.evidence.links import LinkState
from flodl_tw.core.wire.host_changes import Change, ChangeKind
from flodl_tw.core.wire.startup import NCCL
from flodl_tw.net.interfaces import list_open_files

# These are InfiniBand's port states, as in Linux's ib_port_state. A missing port has an empty one.
DOWN_STATES: Final = ("", "NOP", "DOWN", "INIT", "ARMED")

VERBS_DEVICE: Final = "/dev/infiniband/uverbs"


@dataclass(slots=True)
class PortBaseline:
    states: Mapping[tuple[str, str], LinkState] = field(default_factory=dict)
    """By device and port number."""
    is_used: bool = False
    """Whether the ranks have been seen to use InfiniBand in this round."""
    last_down: set[tuple[str, str]] = field(default_factory=set)
    """The ports that were down at the latest call of ``find_unneeded``."""
    unneeded: set[tuple[str, str]] = field(default_factory=set)
    """The ports without which training has continued."""


@dataclass(eq=False, slots=True)
class InfiniBand:
    directory: Path = Path("/sys/class/infiniband")
    _down: set[tuple[str, str]] = field(default_factory=set)
    """The ports that went down while the job used them. They are remembered across rounds, until they are up."""

    def read(self, job: LocalJob) -> PortBaseline | None:
        recovered = [port for port in self._down if self._is_up(*port)]
        self._down.difference_update(recovered)

        if not job.has_peers:
            return None
        paths = sorted(self.directory.glob("*/ports/*"))
        if not paths:
            return None
        environ = {**read_nccl_files(job.environ), **job.environ}
        if environ.get("NCCL_IB_DISABLE", "").strip() not in ("", "0"):
            return None

        ports = [(path.parent.parent.name, path.name) for path in paths]
        pattern = environ.get("NCCL_IB_HCA", "").strip()
        return PortBaseline({port: self._read_state(*port) for port in ports if _is_selected(*port, pattern)})

    def find_unneeded(self, before: PortBaseline) -> None:
        """Record the ports that have stayed down since the last call. Call only after training has made progress."""
        down = {port for port in before.states if not self._is_up(*port)}
        before.unneeded = down & before.last_down
        before.last_down = down

    def find_changes(self, before: PortBaseline | None, job: LocalJob) -> Iterator[Change]:
        """Yield the ports that have failed or flapped in this round, and the remembered ones that are still down."""
        if before is None:
            return

        has_device = any(path.startswith(VERBS_DEVICE) for path in list_open_files(job.pids))
        before.is_used |= has_device or job.has_failed_in(NCCL)
        # Collectives within the host can continue for a while without a port that the job does need.
        has_network_error = job.has_failed_to_connect()

        for port, old in before.states.items():
            is_used = before.is_used and (has_network_error or port not in before.unneeded)
            yield from self._compare(port, old, is_used=is_used)

    def _compare(self, port: tuple[str, str], old: LinkState, *, is_used: bool) -> Iterator[Change]:
        """Yield the port's change, if any. Remember a used port that has gone down."""
        now = self._read_state(*port)
        downs = now.count_downs(old)
        name = ":".join(port)

        if now.is_up:
            if old.is_up and downs:
                yield Change(ChangeKind.PORT_FLAPPED, name, downs, may_be_unrelated=not is_used)
        elif old.is_up:
            yield Change(ChangeKind.PORT_DOWN, name, downs, may_be_unrelated=not is_used)
            if is_used:
                self._down.add(port)
        elif port in self._down:
            # NCCL skips a port that is down when it starts.
            yield Change(ChangeKind.PORT_DOWN, name, may_be_unrelated=True, is_old=True)

    def _read_state(self, device: str, port: str) -> LinkState:
        downs = read_number(self.directory / device / "ports" / port / "counters/link_downed")
        return LinkState(self._is_up(device, port), downs)

    def _is_up(self, device: str, port: str) -> bool:
        # The file reads "4: ACTIVE", or "5: ACTIVE_DEFER" while the port recovers from an error.
        state = read_text(self.directory / device / "ports" / port / "state")
        return state.rpartition(" ")[2] not in DOWN_STATES


def _is_selected(device: str, port: str, pattern: str) -> bool:
    """Return whether ``NCCL_IB_HCA`` selects the port. An empty list selects every port.

    The pattern is a list of ``PREFIX[:PORT]``. A leading ``^`` inverts the list, and ``=`` then requires exact names.
    """
    is_inverted = pattern.startswith("^")
    pattern = pattern.removeprefix("^")
    is_exact = pattern.startswith("=")
    items = [item.strip() for item in pattern.removeprefix("=").split(",") if item.strip()]
    if not items:
        return True
    is_listed = any(_matches(device, port, item, is_exact=is_exact) for item in items)
    return is_listed != is_inverted


def _matches(device: str, port: str, item: str, *, is_exact: bool) -> bool:
    name, _, rest = item.partition(":")
    # Any further fields do not concern the choice of ports.
    number = rest.partition(":")[0]
    has_name = device == name if is_exact else device.startswith(name)
    return has_name and number in ("", port)
