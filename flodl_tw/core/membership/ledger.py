"""The membership ledger and its admission rules, ``CHECKS``. A refused offer never changes the membership."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final, TypeVar, cast

from flodl_tw.core.formatting import format_count, format_fraction, join_truncated
from flodl_tw.core.membership.commands import MemberCommands
from flodl_tw.core.membership.constraints import (
    CONSTRAINTS,
    DATASET_CONSTRAINT,
    MODEL_CONSTRAINT,
    NCCL_CONSTRAINT,
    VERSION_CONSTRAINT,
    Constraint,
    Offer,
    format_setter_hint,
    format_unquoted,
    quote_value,
)
from flodl_tw.core.sanitize import MAX_TEXT_BYTES, is_too_long, quote_name
from flodl_tw.core.wire.messages import VERSIONS
from flodl_tw.core.wire.refusals import Refusal, RefusalCode

T = TypeVar("T")
MAX_DEVICES: Final = 256
MAX_LABELS: Final = 256
FIRST_STRICT_NCCL: Final = (2, 23, 4)
"""From this release on, NCCL requires identical versions."""
MAX_LISTED: Final = 4


@dataclass(frozen=True, slots=True, eq=False)
class Member:
    """An admitted host. ``Ledger.roster`` has its final ranks.

    ``accepted_from`` is its first rank at admission. ``joined_at`` is in seconds since the window opened.
    """

    offer: Offer
    accepted_from: int
    joined_at: float

    @property
    def host(self) -> str:
        return self.offer.hello.host

    @property
    def size(self) -> int:
        return len(self.offer.hello.local_devices)

    @property
    def accepted_ranks(self) -> range:
        """The ranks assigned at admission. The host reports exits by these numbers, even if its final ranks differ."""
        return range(self.accepted_from, self.accepted_from + self.size)


@dataclass(slots=True)
class Expectation:
    """A value that joining hosts must match, the member that first reported it (if any), and how many share it."""

    value: object
    setter: Member | None
    holders: int = 0
    source: str = "the operator"
    """The origin of a value that no member set."""


class Ledger:
    """The members of a run, in admission order. Spares are members whose ranks follow the world's.

    ``nccl`` enables the NCCL and RCCL constraints. If ``dataset_sig`` or ``model_sig`` (32 bytes) is None,
    the first member that reports one sets it. ``now`` arguments are in seconds since the window opened.
    """

    def __init__(
        self,
        *,
        nccl: bool = True,
        dataset_sig: bytes | None = None,
        model_sig: bytes | None = None,
        max_ranks: int | None = None,
    ) -> None:
        self.joined_ranks = 0
        self.max_ranks = max_ranks
        self.max_ranks_source = (
            "flodl-tw controller --target-ranks or the cluster file's target, which equals the quorum"
        )
        """The options that set the rank limit, for messages."""
        self.spares: dict[Member, None] = {}
        self.world_ranks = 0
        """The number of ranks, excluding spares."""
        self.moves = 0
        """Incremented whenever existing members' ranks may have changed."""
        self.node_ranks: dict[int, Member] = {}
        """The members that set ``--node-rank``."""
        self.commands = MemberCommands()
        self._members: dict[str, Member] = {}
        self._expected: dict[str, Expectation] = {}
        self._constraints = tuple(constraint for constraint in CONSTRAINTS if nccl or not constraint.nccl_only)
        for constraint, value in ((DATASET_CONSTRAINT, dataset_sig), (MODEL_CONSTRAINT, model_sig)):
            if value is not None:
                self._expected[constraint.name] = Expectation(value, None)

    @property
    def joined_hosts(self) -> int:
        return len(self._members)

    @property
    def world_hosts(self) -> int:
        return len(self._members) - len(self.spares)

    def member(self, host: str) -> Member | None:
        return self._members.get(host)

    def roster(self) -> Iterator[tuple[Member, range]]:
        """Yield each member with its ranks: contiguous from 0, one per device, spares last."""
        first = 0
        for member in chain(self.world(), self.spares):
            ranks = range(first, first + member.size)
            yield member, ranks
            first = ranks.stop

    def world(self) -> Iterator[Member]:
        """Iterate over the members that are not spares, in order."""
        return (member for member in self._members.values() if member not in self.spares)

    def check_offer(self, offer: Offer, now: float) -> Refusal | None:
        """Return why the host may not join, or None. The cost does not grow with the number of members."""
        for check in CHECKS:
            if (refusal := check(self, offer, now)) is not None:
                return refusal
        return None

    def is_compatible(self, offer: Offer) -> bool:
        """Return whether the host would be admitted if its name, its node rank and a place were free."""
        checks = (check for check in CHECKS if check not in (check_duplicate, check_node_rank, check_capacity))
        return all(check(self, offer, 0) is None for check in checks)

    def next_ranks(self, offer: Offer) -> range:
        """Return the ranks that the host would receive if it were admitted now."""
        return range(self.joined_ranks, self.joined_ranks + len(offer.hello.local_devices))

    def admit(self, offer: Offer, now: float, *, is_spare: bool = False) -> Member:
        """Add a host whose join request has passed ``check_offer``."""
        return self.add(Member(offer, self.joined_ranks, now), is_spare=is_spare)

    def add(self, member: Member, *, is_spare: bool = False) -> Member:
        offer = member.offer
        size = member.size
        self._members[offer.hello.host] = member
        if offer.options.node_rank is not None:
            self.node_ranks[offer.options.node_rank] = member
        if offer.options.command_digest:
            self.commands.add(offer.options)
        self.joined_ranks += size
        if is_spare:
            self.spares[member] = None
        else:
            self.world_ranks += size
            # The spares' ranks shift up.
            self.moves += bool(self.spares)
        for constraint in self._constraints:
            value = constraint.get_value(offer)
            if value is not None:
                expectation = self._expected.get(constraint.name)
                if expectation is None:
                    expectation = self._expected[constraint.name] = Expectation(value, member)
                expectation.holders += 1
        return member

    def remove(self, member: Member) -> None:
        """Remove a member. Stop requiring a value, such as its NCCL version, if this member was its only source."""
        if self._members.get(member.host) is not member:
            raise ValueError(f"{member.host!r} is not a member")
        del self._members[member.host]
        if member.offer.options.node_rank is not None:
            del self.node_ranks[member.offer.options.node_rank]
        if member.offer.options.command_digest:
            self.commands.remove(member.offer.options)
        self.joined_ranks -= member.size
        if member in self.spares:
            del self.spares[member]
        else:
            self.world_ranks -= member.size
        self.moves += 1
        for constraint in self._constraints:
            if constraint.get_value(member.offer) is not None:
                expectation = self._expected[constraint.name]
                expectation.holders -= 1
                if not expectation.holders and expectation.setter is not None:
                    del self._expected[constraint.name]

    def require_model(self, signature: bytes) -> list[tuple[Member, Refusal]]:
        """Require the coordinator's model signature, and return the members that have another one."""
        self._expected[MODEL_CONSTRAINT.name] = Expectation(
            signature, None, self.holders(MODEL_CONSTRAINT), "the coordinator"
        )
        check = build_constraint_check(MODEL_CONSTRAINT)
        return [(member, refusal) for member in self._members.values() if (refusal := check(self, member.offer, 0))]

    def source(self, constraint: Constraint[object]) -> str:
        """Return the label that refusal messages use for the source of a constraint's required value.

        It applies only to a value from the controller's settings or the coordinator. For one that was taken from the
        first host to report it, use ``setter``.
        """
        return self._expected[constraint.name].source

    def promote_spare(self, member: Member) -> None:
        del self.spares[member]
        self.world_ranks += member.size
        self.moves += 1

    def demote(self, member: Member) -> None:
        """Turn a member of the world into a spare."""
        self.spares[member] = None
        self.world_ranks -= member.size
        self.moves += 1

    def arrange(self, before: Iterable[Member]) -> None:
        """Order the members as in the previous world, so that few ranks move.

        A new host replaces a departed one with the same name, or else one with the same device count.
        """
        unplaced = {member.host: member for member in self.world()}
        slots = [(previous.size, unplaced.pop(previous.host, None)) for previous in before]
        substitutes: dict[int, deque[Member]] = {}
        for member in unplaced.values():
            substitutes.setdefault(member.size, deque()).append(member)
        order = {}
        for size, survivor in slots:
            substitute = substitutes[size].popleft() if survivor is None and substitutes.get(size) else None
            holder = survivor or substitute
            if holder is not None:
                order[holder.host] = holder
        # The remaining new hosts follow, and then the spares.
        self._members = order | unplaced | {member.host: member for member in self.spares}
        self.moves += 1

    def apply_node_ranks(self) -> None:
        """Move each member that has a node rank to that position. The others fill the gaps in their current order."""
        order = [member for member in self.world() if member.offer.options.node_rank is None]
        for position, member in sorted(self.node_ranks.items()):
            if member not in self.spares:
                order.insert(position, member)
        self._members = {member.host: member for member in chain(order, self.spares)}
        self.moves += 1

    def constraints(self) -> Iterator[tuple[Constraint[object], Expectation | None]]:
        """Pair each active constraint with the value that hosts must match, or None if that is not yet known."""
        return ((constraint, self._expected.get(constraint.name)) for constraint in self._constraints)

    def expected(self, constraint: Constraint[T]) -> T | None:
        """Return the value of this constraint that joining hosts must match, if any."""
        expectation = self._expected.get(constraint.name)
        return None if expectation is None else cast(T, expectation.value)

    def holders(self, constraint: Constraint[object]) -> int:
        """Return the number of members that reported a value for this constraint when they joined."""
        expectation = self._expected.get(constraint.name)
        return 0 if expectation is None else expectation.holders

    def setter(self, constraint: Constraint[object]) -> Member | None:
        """Return the member that first reported the value which joining hosts must match, such as the NCCL version.

        If that member left, return the oldest one with the same value. Return None if no member supplied the value.
        """
        expectation = self._expected.get(constraint.name)
        if expectation is None or expectation.setter is None:
            return None
        if self._members.get(expectation.setter.host) is not expectation.setter:
            holders = (member for member in self._members.values() if constraint.get_value(member.offer) is not None)
            expectation.setter = next(holders)
        return expectation.setter


def check_version(version: int) -> Refusal | None:
    """Return a refusal if the protocol version is unsupported. This check precedes all others."""
    if version in VERSIONS:
        return None
    supported = " and ".join(map(str, VERSIONS))
    problem = f"the frame has protocol version {version}, but this controller supports {supported}"
    return Refusal(RefusalCode.UNSUPPORTED_VERSION, problem, "use a flodl release that supports one of them")


Check = Callable[[Ledger, Offer, float], Refusal | None]


def check_host(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
    host = offer.hello.host
    if not host.strip():
        problem = "is blank"
        hint = "set a host name"
    elif is_too_long(host):
        problem = f"has {len(host.encode())} bytes, the limit is {MAX_TEXT_BYTES}"
        hint = "shorten it"
    elif not host.isprintable():
        # Covers control, invisible and bidirectional override characters.
        problem = "has unprintable characters"
        hint = "remove them"
    else:
        return None
    return Refusal(RefusalCode.BAD_HOST, f"the host name {quote_name(host)} {problem}", hint)


def check_labels(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
    hello = offer.hello
    if len(hello.gpus) > MAX_LABELS:
        problem = f"sent {len(hello.gpus)} GPU labels, the limit is {MAX_LABELS}"
        return Refusal(RefusalCode.BAD_LABEL, problem, "send fewer", quote_name(hello.host))
    for label in (*hello.gpus, hello.libtorch, hello.run_id or ""):
        if is_too_long(label):
            problem = (
                f"sent the label {quote_name(label)} of {len(label.encode())} bytes, the limit is {MAX_TEXT_BYTES}"
            )
            return Refusal(RefusalCode.BAD_LABEL, problem, "shorten it", quote_name(hello.host))
    return None


def check_has_devices(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
    if offer.hello.local_devices:
        return None
    problem = "offers no device"
    hint = "make at least one visible to the agent"
    return Refusal(RefusalCode.NO_DEVICES, problem, hint, quote_name(offer.hello.host))


def check_device_count(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
    count = len(offer.hello.local_devices)
    if count <= MAX_DEVICES:
        return None
    problem = f"offers {count} devices, the limit per host is {MAX_DEVICES}"
    return Refusal(RefusalCode.TOO_MANY_DEVICES, problem, "offer fewer", quote_name(offer.hello.host))


def check_repeated_device(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
    devices = offer.hello.local_devices
    if len(set(devices)) == len(devices):
        return None
    repeated = next(device for index, device in enumerate(devices) if device in devices[:index])
    problem = f"offers device {repeated} twice, but each rank needs its own"
    return Refusal(RefusalCode.REPEATED_DEVICE, problem, "list it once", quote_name(offer.hello.host))


def check_duplicate(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
    holder = ledger.member(offer.hello.host)
    if holder is None:
        return None
    age = max(0, int(now - holder.joined_at))
    problem = f"already joined from {holder.offer.address} {age} s earlier"
    hint = "stop that agent if it is stale, or rename this host (--host NAME, or torchrun's --rdzv-conf host=NAME)"
    return Refusal(RefusalCode.DUPLICATE_HOST, problem, hint, quote_name(holder.host))


def check_node_rank(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
    rank = offer.options.node_rank
    if rank is None or (holder := ledger.node_ranks.get(rank)) is None:
        return None
    problem = f"has --node-rank {rank}, which {quote_name(holder.host)} at {holder.offer.address} already has"
    return Refusal(RefusalCode.DUPLICATE_NODE_RANK, problem, "give each node its own", quote_name(offer.hello.host))


def build_constraint_check(constraint: Constraint[object]) -> Check:
    """Build a check that refuses offers whose value differs from the expected one."""

    def check(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
        offered = constraint.get_value(offer)
        if offered is None or (expected := ledger.expected(constraint)) in (offered, None):
            return None
        setter = ledger.setter(constraint)
        source = ledger.source(constraint)
        caveat = ""
        if setter is not None:
            source = f"{quote_name(setter.host)} (the first to report it)"
            if ledger.holders(constraint) == 1:
                # Stopping that host helps only if no other member shares its value.
                caveat = format_setter_hint(setter.host)
        host = quote_name(offer.hello.host)
        wanted = quote_value(expected)
        hint = constraint.hint.format(host=host, expected=wanted)
        problem = f"has {constraint.name} {quote_value(offered)}, this run has {wanted}, set by {source}"
        values = format_unquoted(offered), format_unquoted(expected)
        return Refusal(constraint.code, problem, hint + caveat, host, *values)

    return check


def check_capacity(ledger: Ledger, offer: Offer, now: float) -> Refusal | None:
    max_ranks = ledger.max_ranks
    count = len(offer.hello.local_devices)
    if max_ranks is None or ledger.joined_ranks + count <= max_ranks:
        return None
    free = max(0, max_ranks - ledger.joined_ranks)
    hint = f"offer {free} or fewer (--devices or --nproc)" if free else "wait until a host leaves"
    capacity = f"{format_fraction(free, max_ranks, 'rank')} {'is' if free == 1 else 'are'} free"
    problem = f"offers {format_count(count, 'device')}, but {capacity} ({ledger.max_ranks_source})"
    return Refusal(RefusalCode.TOO_MANY_RANKS, problem, hint, quote_name(offer.hello.host))


CHECKS: Final[tuple[Check, ...]] = (
    check_host,
    check_labels,
    check_has_devices,
    check_device_count,
    check_repeated_device,
    build_constraint_check(VERSION_CONSTRAINT),
    check_duplicate,
    *(build_constraint_check(constraint) for constraint in CONSTRAINTS if constraint is not VERSION_CONSTRAINT),
    check_node_rank,
    check_capacity,
)
"""The first failing check determines the refusal. Problems that a host cannot fix itself come last."""


def describe_patch_mismatch(ledger: Ledger) -> str | None:
    """List the world's hosts by NCCL version, rarest first, or return None if NCCL accepts the mix."""
    if ledger.expected(NCCL_CONSTRAINT) is None:
        return None
    hosts: dict[tuple[int, int, int], list[str]] = {}
    for member in ledger.world():
        version = member.offer.hello.nccl_version
        # Patch 0 comes from --nccl-version MAJOR.MINOR, and means unknown.
        if version is not None and version[2]:
            hosts.setdefault(version, []).append(repr(member.host))
    if len(hosts) < 2 or max(hosts) < FIRST_STRICT_NCCL:
        return None
    groups = sorted(hosts.items(), key=lambda group: len(group[1]))
    parts = [f"{quote_value(version)} on {join_truncated(names, MAX_LISTED)}" for version, names in groups]
    return join_truncated(parts, MAX_LISTED, "; ")
