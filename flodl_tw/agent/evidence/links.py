"""Finds the network interfaces of the job's backend that have gone down."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from flodl_tw.agent.evidence.backend_addresses import predict_gloo, predict_nccl
from flodl_tw.agent.evidence.files import read_number, read_text
from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.core.wire.host_changes import Change, ChangeKind
from flodl_tw.core.wire.startup import GLOO, NCCL
from flodl_tw.net.interfaces import find_listening_addresses, list_interfaces

# These are the states of RFC 2863, as in Linux's operstates.rst. A missing interface has an empty one.
DOWN_STATES: Final = ("", "notpresent", "down", "lowerlayerdown", "testing", "dormant")


class LinkState(NamedTuple):
    is_up: bool
    downs: int | None
    """The number of times that the link has gone down."""

    def count_downs(self, before: LinkState) -> int:
        # A driver may reset its counters.
        return 0 if self.downs is None or before.downs is None else max(0, self.downs - before.downs)


@dataclass(frozen=True, slots=True)
class LinkBaseline:
    states: Mapping[str, LinkState]
    owners: Mapping[str, str]
    """The interface of each address."""
    members: Mapping[str, Collection[str]]
    """The interfaces under each one, such as the members of a bond."""
    predicted: Mapping[str, str]
    """The interface of each backend, unless the program chooses another."""
    previous: Mapping[str, str]
    """The interface of each backend in the previous round, which may have ended without a request for changes."""
    listening: set[str] = field(default_factory=set)
    """The interfaces on which the ranks have been seen to listen in this round."""

    def find_backends(self, name: str) -> set[str]:
        """Return the backends that are predicted to use an interface."""
        return {backend for backend, interface in self.predicted.items() if interface == name}


@dataclass(frozen=True, slots=True)
class Links:
    directory: Path = Path("/sys/class/net")
    _down: dict[str, set[str]] = field(default_factory=dict)
    """The interfaces that went down while the job used them, and the backends that selected each at that time."""
    _selected: dict[str, str] = field(default_factory=dict)
    """The predicted interface of each backend, if it was up when the latest round began."""

    def read(self, job: LocalJob) -> LinkBaseline | None:
        """Begin a round, and return the state of its links. A job on a single host has none."""
        self._forget_recovered()
        previous = dict(self._selected)
        self._selected.clear()
        if not job.has_peers:
            return None

        interfaces = list_interfaces()
        # An alias, such as eth0:1, is not a device.
        owners = {interface.address: interface.name.partition(":")[0] for interface in interfaces}
        members = {name: set(self._list_members(name)) for name in owners.values()}
        states = {name: self._read_state(name) for name in set(members).union(*members.values())}

        endpoints = {GLOO: predict_gloo(interfaces, job.environ), NCCL: predict_nccl(interfaces, job.environ)}
        predicted = {backend: owners.get(endpoint.address, "") for backend, endpoint in endpoints.items()}
        self._selected.update({backend: name for backend, name in predicted.items() if name and states[name].is_up})
        return LinkBaseline(states, owners, members, predicted, previous)

    def find_changes(self, before: LinkBaseline | None, job: LocalJob) -> Iterator[Change]:
        """Yield the links that have been down since an earlier round, and then those that have failed in this one."""
        if before is None:
            return

        # Gloo and NCCL listen on the interface that they use, even if the program has chosen it.
        addresses = find_listening_addresses(job.pids) & before.owners.keys()
        before.listening.update({before.owners[address] for address in addresses} - {"lo"})

        failed = {name for backend, name in before.predicted.items() if job.has_failed_in(backend)}
        used = (before.listening or failed) | {before.owners.get(job.relay_address, "")}
        possibly_used: Collection[str]
        if before.listening:
            possibly_used = ()
            self._deselect_unused(before.listening)
        elif failed:
            # Once the ranks have exited, any interface may have been the one on which a backend failed.
            possibly_used = before.members
        else:
            possibly_used = before.predicted.values()

        self._record_unnoticed_faults(before, job)
        yield from self._find_old_faults(before, job, used)
        yield from self._find_new_faults(before, used, possibly_used)

    def _forget_recovered(self) -> None:
        recovered = [name for name in self._down if self._read_state(name).is_up]
        for name in recovered:
            del self._down[name]

    def _deselect_unused(self, listening: Collection[str]) -> None:
        """Forget the predictions that the ranks' listeners contradict, so that the next round does not blame them."""
        for backend, name in list(self._selected.items()):
            if name not in listening:
                del self._selected[backend]

    def _record_unnoticed_faults(self, before: LinkBaseline, job: LocalJob) -> None:
        """Remember the previous round's interfaces that were down when this round began, if it needs them too."""
        for backend, name in before.previous.items():
            if before.listening:
                is_needed = name in before.listening
            else:
                is_needed = job.has_failed_in(backend) and job.has_failed_to_connect()
            if is_needed and self._has_stayed_down(name, before):
                self._down.setdefault(name, before.find_backends(name))

    def _find_old_faults(self, before: LinkBaseline, job: LocalJob, used: Collection[str]) -> Iterator[Change]:
        """Yield the remembered interfaces that were down when this round began, and still are."""
        for name, backends in self._down.items():
            if not self._has_stayed_down(name, before):
                continue
            if before.listening:
                is_used = name in used
            else:
                is_still_selected = bool(backends) and backends == before.find_backends(name)
                is_used = name in used or is_still_selected or job.has_failed_to_connect()
            yield Change(ChangeKind.LINK_DOWN, name, may_be_unrelated=not is_used, is_old=True)

    def _find_new_faults(
        self, before: LinkBaseline, used: Collection[str], possibly_used: Collection[str]
    ) -> Iterator[Change]:
        """Yield the interfaces that have gone down or flapped in this round. Remember the used ones that are down."""
        for name in sorted(before.members.keys() & {*used, *possibly_used}):
            if change := self._compare(name, before, may_be_unrelated=name not in used):
                if change.kind is ChangeKind.LINK_DOWN and name in used:
                    self._down[name] = before.find_backends(name)
                yield change
            else:
                # A bond survives the loss of a member.
                for member in sorted(before.members[name]):
                    if member_change := self._compare(member, before, may_be_unrelated=True):
                        yield member_change

    def _has_stayed_down(self, name: str, before: LinkBaseline) -> bool:
        was_up = name in before.states and before.states[name].is_up
        return not was_up and not self._read_state(name).is_up

    def _compare(self, name: str, before: LinkBaseline, *, may_be_unrelated: bool) -> Change | None:
        now = self._read_state(name)
        downs = now.count_downs(before.states[name])
        if not before.states[name].is_up or (now.is_up and not downs):
            return None
        kind = ChangeKind.LINK_FLAPPED if now.is_up else ChangeKind.LINK_DOWN
        return Change(kind, name, downs, may_be_unrelated=may_be_unrelated)

    def _read_state(self, name: str) -> LinkState:
        # Tunnels and some drivers stay in the state "unknown" while they work.
        is_up = read_text(self.directory / name / "operstate") not in DOWN_STATES
        return LinkState(is_up, read_number(self.directory / name / "carrier_down_count"))

    def _list_members(self, name: str) -> Iterator[str]:
        for path in (self.directory / name).glob("lower_*"):
            member = path.name.removeprefix("lower_")
            yield member
            yield from self._list_members(member)
