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


@dataclass(frozen=True, slots=True)
class Links:
    directory: Path = Path("/sys/class/net")
    _down: dict[str, set[str]] = field(default_factory=dict)
    """The interfaces that went down while the job used them, and the backends that selected each at that time."""
    _selected: dict[str, str] = field(default_factory=dict)
    """The predicted interface of each backend, if it was up when the latest round began."""

    def read(self, job: LocalJob) -> LinkBaseline | None:
        for name in [name for name in self._down if self._read_state(name).is_up]:
            del self._down[name]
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
        if before is None:
            return
        # Gloo and NCCL listen on the interface that they use, even if the program has chosen it.
        addresses = find_listening_addresses(job.pids) & before.owners.keys()
        before.listening.update({before.owners[address] for address in addresses} - {"lo"})
        failed = {name for backend, name in before.predicted.items() if job.has_failed_in(backend)}
        used = (before.listening or failed) | {before.owners.get(job.relay_address, "")}
        possible: Collection[str]
        if before.listening:
            possible = ()
        elif failed:
            # Once the ranks have exited, any interface may have been the one on which a backend failed.
            possible = before.members
        else:
            possible = before.predicted.values()
        selectors = {name: {key for key, each in before.predicted.items() if each == name} for name in before.members}
        for backend, name in list(self._selected.items()):
            if before.listening and name not in before.listening:
                del self._selected[backend]
        for backend, name in before.previous.items():
            cannot_connect = not before.listening and job.has_failed_in(backend) and job.has_failed_to_connect()
            if (cannot_connect or name in before.listening) and self._has_stayed_down(name, before):
                self._down.setdefault(name, selectors.get(name, set()))
        for name, backends in self._down.items():
            if self._has_stayed_down(name, before):
                is_selected = bool(backends) and backends == selectors.get(name)
                is_used = name in used
                if not is_used and not before.listening:
                    is_used = is_selected or job.has_failed_to_connect()
                yield Change(ChangeKind.LINK_DOWN, name, may_be_unrelated=not is_used, is_old=True)
        for name in sorted(before.members.keys() & {*used, *possible}):
            if change := self._compare(name, before, may_be_unrelated=name not in used):
                if change.kind is ChangeKind.LINK_DOWN and name in used:
                    self._down[name] = selectors[name]
                yield change
            else:
                # A bond survives the loss of a member.
                members = sorted(before.members[name])
                yield from filter(None, (self._compare(each, before, may_be_unrelated=True) for each in members))

    def _has_stayed_down(self, name: str, before: LinkBaseline) -> bool:
        return not (before.states.get(name, LinkState(False, None)).is_up or self._read_state(name).is_up)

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
            yield (member := path.name.removeprefix("lower_"))
            yield from self._list_members(member)
