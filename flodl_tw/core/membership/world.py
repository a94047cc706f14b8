"""The formed world, and the rank assignment (envelope) and relay settings that each host receives.

The membership digest is a short hash of the run, the round and each host's ranks. The controller and the agents both
log it, so that their logs can be matched.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from flodl_tw.core.addresses import classify
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.membership.roster import RosterLayout
from flodl_tw.core.wire.negotiation import NO_OPTIONS

FRAME_CEILING: Final = 1 << 30
"""The default maximum size of a relayed frame, in bytes."""
DIGEST_LENGTH: Final = 8


@dataclass(frozen=True, slots=True)
class WorkerFields:
    """Per-host settings. ``gpu_ram_share`` is in (0, 1]; only flodl-tw agents apply ``environ``."""

    nccl_socket_ifname: str = ""
    path: str = ""
    arch: str | None = None
    data_path: str | None = None
    gpu_ram_share: float | None = None
    environ: Mapping[str, str] = field(default_factory=dict)

    def as_json(self) -> dict[str, object]:
        """Return the fields for the envelope's ``worker`` object, omitting None values."""
        names = [name for name in self.__slots__ if name != "environ"]
        return {name: value for name in names if (value := getattr(self, name)) is not None}


@dataclass(frozen=True, slots=True)
class RelaySettings:
    """Settings for flodl's relay, the process on each host that connects its ranks to the coordinator."""

    data_channel: bool = False
    frame_ceiling: int = FRAME_CEILING


@dataclass(frozen=True, slots=True)
class LaunchSettings:
    """Settings that the hosts need to start their ranks.

    ``roster`` holds the settings of each host in the cluster file, and ``walk_in`` the defaults for other hosts.
    """

    roster: Mapping[str, WorkerFields] = field(default_factory=dict)
    walk_in: WorkerFields = field(default_factory=WorkerFields)
    relay: RelaySettings | None = None
    rank_resources: bool = False
    """Whether flodl ranks send resource samples to the coordinator."""
    has_coordinator: bool = False
    """Whether the result depends on a coordinator, so that agents wait for it after their ranks exit."""
    layout: RosterLayout = field(default_factory=RosterLayout)


@dataclass(frozen=True, slots=True)
class World:
    """The members of one round with their final ranks.

    ``salt`` (16 bytes) authenticates the ranks' frames, whereas ``run_id`` is public.
    ``store`` is true if the controller serves the PyTorch store.
    """

    assignments: tuple[tuple[Member, range], ...]
    salt: bytes = field(repr=False)
    launch: LaunchSettings = field(default_factory=LaunchSettings)
    run_id: str = ""
    store: bool = False
    store_by_agent: bool = False
    """Whether agents tunnel their ranks' store connections."""
    round: int = 0
    max_restarts: int | None = 0
    """None means unlimited."""
    rounds: bool = False
    """Whether another round may follow."""
    receipt: str = ""
    """The membership digest."""
    world_size: int = field(init=False)
    rank0_address: str = field(init=False)
    """The address at which other hosts reach rank 0. It is loopback only if all hosts are local."""
    _group_ranks: Mapping[Member, int] = field(init=False, repr=False, compare=False)
    _shared_json: dict[str | None, tuple[str, str]] = field(init=False, repr=False, compare=False, default_factory=dict)
    """The results of ``_encode_shared`` by roster entry, with None for all other hosts."""
    unique_id: str = ""
    """The job's ID, or else the controller's random ID of the run if the hosts chose ``run_id`` and may reuse it."""
    is_elastic: bool = False
    """Whether the user has asked for a range of sizes."""
    _trainer_facts: Mapping[str, object] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "world_size", sum(len(ranks) for _, ranks in self.assignments))
        object.__setattr__(self, "_group_ranks", {member: index for index, (member, _) in enumerate(self.assignments)})
        object.__setattr__(self, "rank0_address", self._rank0_address())
        object.__setattr__(self, "_trainer_facts", self._describe_trainers())

    def _describe_trainers(self) -> dict[str, object]:
        """Return the facts on which all ranks must agree to correct transformers' Trainer, without the empty ones."""
        options = [member.offer.options for member, _ in self.assignments]
        first = options[0] if options else NO_OPTIONS
        facts = {
            "has_probes": all(each.is_extended and not each.has_no_probe for each in options),
            "is_elastic": self.is_elastic,
            "slurm_job": first.slurm_job,
            "requeues": first.requeues,
        }
        return {name: value for name, value in facts.items() if value}

    def _rank0_address(self) -> str:
        offers = [member.offer for member, _ in self.assignments]
        if offers and classify(offers[0].address).loopback:
            # Rank 0 is on the controller's machine, so use the address that remote hosts connected to.
            addresses = (offer.dialed for offer in offers if not classify(offer.address).loopback)
            return next(addresses, offers[0].address)
        return offers[0].address if offers else ""

    def envelope_hex(self, member: Member, ranks: range, dial_host: str, port: int) -> str:
        """Return the host's WorldFormed envelope as lower-case hex of UTF-8 JSON.

        ``dial_host`` and ``port`` are the address that the host connected to, which its ranks reuse.
        """
        hello = member.offer.hello
        launch = self.launch
        name = launch.layout.resolve(hello.host)
        entry = name if name in launch.roster else None
        if entry not in self._shared_json:
            self._shared_json[entry] = self._encode_shared(launch.roster.get(name, launch.walk_in))
        worker, extensions = self._shared_json[entry]
        resources = ',"rank_resources":true' if launch.rank_resources else ""
        # Encoding the whole object for each host takes more than twice as long.
        envelope = (
            f'{{"controller":{{"host":{encode_json(dial_host)},"port":{port}}},'
            f'"world_size":{self.world_size},"num_workers":{len(self.assignments)},'
            f'"worker":{{"host":{encode_json(hello.host)},"ranks":[{",".join(map(str, ranks))}],'
            f'"local_devices":[{",".join(map(str, hello.local_devices))}],{worker}}},'
            f'"salt":"{self.salt.hex()}",'
            f'"flodl_tw":{{"group_rank":{self._group_ranks[member]},{extensions}}}{resources}}}'
        )
        return envelope.encode().hex()

    def _encode_shared(self, fields: WorkerFields) -> tuple[str, str]:
        """Encode the parts of a rank assignment that hosts with the same ``fields`` share.

        Return JSON fragments, without braces, for the envelope's ``worker`` and ``flodl_tw`` objects.
        """
        # Extensions for flodl-tw agents. Other agents ignore unknown keys.
        extensions = {
            "group_world_size": len(self.assignments),
            "run_id": self.run_id,
            "store": self.store,
            "store_by_agent": self.store_by_agent,
            "rank0_address": self.rank0_address,
            "environ": dict(fields.environ),
            "round": self.round,
            "max_restarts": self.max_restarts,
            "rounds": self.rounds,
            "receipt": self.receipt,
            **({"unique_id": self.unique_id} if self.unique_id else {}),
            **({"coordinator": True} if self.launch.has_coordinator else {}),
            **self._trainer_facts,
        }
        return encode_json(fields.as_json())[1:-1], encode_json(extensions)[1:-1]

    def relay_spec_hex(self, member: Member, ranks: range, dial_host: str, port: int) -> str | None:
        """Return the hex-encoded settings of the host's flodl relay process, or None if it needs none."""
        relay = self.launch.relay
        if relay is None:
            return None
        spec = {
            "host": member.host,
            "controller_host": dial_host,
            "controller_port": port,
            "ranks": list(ranks),
            "salt_hex": self.salt.hex(),
            "world_size": self.world_size,
            "data_channel": relay.data_channel,
            "frame_ceiling_bytes": relay.frame_ceiling,
        }
        return encode_json(spec).encode().hex()


def compute_digest(run_id: str, number: int, assignments: Iterable[tuple[Member, range]]) -> str:
    hosts = "".join(f"{member.host}\n{ranks.start} {len(ranks)}\n" for member, ranks in assignments)
    return hashlib.sha256(f"{run_id}\n{number}\n{hosts}".encode()).hexdigest()[:DIGEST_LENGTH]
