"""Plans the connection test between a world's hosts, and turns its results into a finding.

The test misses RDMA faults, faults between hosts that are not neighbors in its ring, all but the first of NCCL's
interfaces, and variables that the script sets.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from flodl_tw.core.addresses import classify
from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.root_cause import is_consequence, is_unexplained_abort
from flodl_tw.core.diagnosis.signatures import Symptom
from flodl_tw.core.formatting import join_truncated
from flodl_tw.core.wire.startup import (
    CONNECTED,
    CONTROL,
    GLOO,
    LOCAL,
    NCCL,
    NO_ROUTE,
    REFUSED,
    TIMED_OUT,
    VARIABLES,
    Listeners,
)

MAX_LISTED_HOSTS: Final = 3
FIREWALL_HINT: Final = (
    "check the firewall or security group: ranks listen on random ports, so allow all TCP ports between the hosts"
)
_CONNECTION_ERRORS: Final = {GLOO: Symptom.GLOO_CONNECT, NCCL: Symptom.NCCL_CONNECT}
_IPV4: Final = re.compile(r"(?<![0-9.])(?:[0-9]{1,3}\.){3}[0-9]{1,3}(?![0-9.])")


class Attempt(NamedTuple):
    """A connection from host ``source`` to a listener of host ``target``."""

    source: str
    target: str
    address: str
    port: int


class Finding(NamedTuple):
    """A network fault. ``misconfigured`` names the hosts whose ranks cannot start, whatever their peers do."""

    problem: str
    hint: str
    misconfigured: tuple[str, ...] = ()


def apply_finding(failure: RunFailure, finding: Finding) -> RunFailure:
    """Add the finding to a failure that a network fault can cause, and clear the host that reported it."""
    note = f"{finding.problem}; {finding.hint}"
    if note in failure.notes or failure.kind is FailureKind.HOST_FAULT or not _is_symptom(failure):
        return failure
    if failure.kind is FailureKind.HANG:
        failure = replace(failure, detail="hang: the ranks could not connect at startup", host=None, rank=None)
    is_certain = failure.is_certain and failure.host in finding.misconfigured
    return replace(failure, notes=(note, *failure.notes), is_certain=is_certain)


def _is_symptom(failure: RunFailure) -> bool:
    is_hang = failure.kind is FailureKind.HANG or is_unexplained_abort(failure)
    return is_hang or is_consequence(failure) or bool(find_failed_backend(failure))


def find_failed_backend(failure: RunFailure) -> str:
    """Return the backend that may have failed to connect, or an empty string for any other failure."""
    return next((name for name, symptom in _CONNECTION_ERRORS.items() if symptom in failure.symptoms), "")


def plan_attempts(hosts: Mapping[str, Listeners]) -> list[Attempt]:
    """Arrange the machines in a ring, in which each connects to the listeners of the next one."""
    machines = {listeners.network: host for host, listeners in hosts.items()}
    if len(machines) < 2:
        return []
    *others, last = machines.values()
    sources = dict(zip(machines, (last, *others), strict=True))
    attempts = (
        Attempt(sources[listeners.network], host, endpoint.address, endpoint.port)
        for host, listeners in hosts.items()
        for endpoint in listeners.endpoints.values()
        if endpoint.address
    )
    return list(dict.fromkeys(attempts))


def find_missing_interface(hosts: Mapping[str, Listeners], backend: str) -> Finding | None:
    """Return a finding if the backend's interface variable matches nothing on some host."""
    names = [host for host, each in hosts.items() if backend in each.endpoints and not each.endpoints[backend].address]
    if not names:
        return None
    host = names[0]
    setting = f"{VARIABLES[backend]}={hosts[host].endpoints[backend].setting}"
    problem = f"{setting} matches no interface with an address on host {host!r}{_format_others(names)}"
    return Finding(problem, _suggest_interface(host, hosts[host], [backend]), tuple(names))


def find_unreachable(hosts: Mapping[str, Listeners], results: Mapping[Attempt, str], error: str = "") -> Finding | None:
    """Return a finding if a backend's address is unreachable. ``error`` is the rank's error, if one has failed."""
    failed = [
        attempt
        for attempt, result in results.items()
        if result in (LOCAL, TIMED_OUT, REFUSED, NO_ROUTE) and _list_backends(hosts[attempt.target], attempt.address)
    ]

    # If the error names only other addresses, the program has chosen its own interface.
    named = _IPV4.findall(error)
    first = next((attempt for attempt in failed if not named or attempt.address in named), None)
    if first is None:
        return None

    others = _format_others([first.target, *(attempt.target for attempt in failed)])
    return _explain_attempt(first, hosts[first.target], results, others)


def _explain_attempt(attempt: Attempt, listeners: Listeners, results: Mapping[Attempt, str], others: str) -> Finding:
    """Return the finding for a failed attempt to reach ``listeners``. ``others`` is a clause about further hosts."""
    source, target, address, port = attempt
    result = results[attempt]
    backends = _list_backends(listeners, address)
    backend = backends[0]
    endpoint = listeners.endpoints[backend]
    control = listeners.endpoints.get(CONTROL)

    problem = f"host {source!r} cannot connect to host {target!r} at {address} on {endpoint.interface}"
    if result != LOCAL:
        problem += f" (port {port}: {result})"
        if control is not None and control.address == address:
            # The control address is known to be routable, so there is no better interface to suggest.
            return Finding(problem + others, FIREWALL_HINT)
    elif not classify(address).loopback:
        problem += " (both hosts have that address)"

    hint = _suggest_interface(target, listeners, backends)
    if endpoint.setting:
        problem += f", which {VARIABLES[backend]}={endpoint.setting} selects"
    elif backend == GLOO:
        problem += ", which Gloo chooses by resolving the machine's name"
        hint += ", or correct that name in /etc/hosts"
    else:
        problem += ", which NCCL chooses by default"
    if others:
        hint += ", and likewise on the others"

    control_result = None if control is None else results.get(Attempt(source, target, control.address, control.port))
    return Finding(problem + others, _add_firewall_hint(hint, result, control_result))


def _add_firewall_hint(interface_hint: str, result: str, control_result: str | None) -> str:
    """Add the firewall to a hint if it may be at fault. ``control_result`` is None if that address was not tested."""
    if control_result == CONNECTED:
        return interface_hint
    if result == LOCAL:
        # The source has this address itself, so only a failure at the control address suggests a firewall.
        return f"{interface_hint}; also {FIREWALL_HINT}" if control_result else interface_hint
    return f"{FIREWALL_HINT}; if it persists, {interface_hint}"


def _list_backends(listeners: Listeners, address: str) -> list[str]:
    return [name for name, endpoint in listeners.endpoints.items() if name != CONTROL and endpoint.address == address]


def _suggest_interface(host: str, listeners: Listeners, backends: list[str]) -> str:
    variables = [VARIABLES[backend] for backend in backends]
    if control := listeners.endpoints.get(CONTROL):
        return f"set {' and '.join(f'{name}={control.interface}' for name in variables)} on {host!r}"
    return f"set {' and '.join(variables)} on {host!r} to an interface that the other hosts can reach"


def _format_others(hosts: list[str]) -> str:
    _, *others = map(repr, dict.fromkeys(hosts))
    return f"; the test also failed for {join_truncated(others, MAX_LISTED_HOSTS)}" if others else ""
