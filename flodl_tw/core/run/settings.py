"""Settings for runs, restarts and forwarded channels."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.membership.world import LaunchSettings
from flodl_tw.core.run.coordinator import CoordinatorSettings
from flodl_tw.core.store.wire import StoreLimits


class OnLoss(Enum):
    """The effect of a host or rank failure on the other ranks."""

    ABORT = "abort"
    CONTINUE = "continue"


class AfterRun(Enum):
    """The controller's action when a run ends."""

    EXIT = "exit"
    HOLD = "hold"
    REARM = "rearm"


@dataclass(frozen=True, slots=True)
class RoundSettings:
    """Restart and scale-up settings. Durations are already multiplied by the timeout scale."""

    max_restarts: int | None = None
    """None leaves the limit to torchrun if it manages every host, and otherwise means 0."""
    rejoin_secs: float = 30
    max_ranks: int | None = None
    """None disables scaling up."""
    grow_secs: float = 30
    spare_ranks: int = 0
    able_secs: float = 5
    """Time for a host to send CanRestart after its assignment."""
    ready_secs: float = 30
    """Time for a host to send Ready, in addition to its ranks' grace period."""
    max_backoff_secs: float = 60
    fatal_exit_codes: frozenset[int] = frozenset()
    max_preemptions: int | None = None
    """None counts announced departures toward ``max_restarts``."""
    rank_multiple: int = 1
    resume_secs: int = 0
    """Time for which ranks keep running without the controller; 0 disables failover. It is not scaled."""
    outage_secs: int = 300
    """The length of the outage that a job survives. ``RunSettings.outage_secs`` tells whether it applies."""
    early_loss_secs: int = 25
    """The time after which an unreachable host is given up on instead, if that helps the job."""
    needs_same_hosts: bool = False
    """Whether every world needs the same machines, so that none can form while one of them is cut off."""


@dataclass(frozen=True, slots=True)
class HangSettings:
    """Limits on the time without a collective or a step, in seconds. None disables a limit."""

    timeout_secs: float | None = None
    startup_secs: float | None = None
    """Replaces ``timeout_secs`` until every rank has issued a collective, and while one imports or compiles."""
    stall_secs: float = 60
    """The pause after which a stall is reported."""


@dataclass(frozen=True, slots=True)
class RunSettings:
    """Settings shared by all runs of a controller."""

    window: WindowSettings = field(default_factory=WindowSettings)
    nccl: bool = True
    dataset_sig: bytes | None = None
    model_sig: bytes | None = None
    on_loss: OnLoss = OnLoss.ABORT
    launch: LaunchSettings = field(default_factory=LaunchSettings)
    one_salt: bool = False
    """Whether ranks sign frames with the run's key instead of a per-world key, which a backend would not know."""
    store: StoreLimits | None = None
    """None disables the PyTorch store."""
    store_by_agent: bool = False
    """Whether ranks of flodl-tw agents must reach the store through their agent."""
    rounds: RoundSettings = field(default_factory=RoundSettings)
    linger_secs: float = 60
    """Time for hosts to disconnect after the last rank exits."""
    coordinator: CoordinatorSettings | None = None
    hangs: HangSettings = field(default_factory=HangSettings)
    required_run_id: str | None = None
    """The run ID that every host must report."""
    expected_hosts: int = 0
    """The number of hosts that a scheduler has started, if no others can join; otherwise 0."""
    listed_hosts: tuple[str, ...] = field(default=(), kw_only=True)
    """The names in ``--hostfile``. Like ``node_list``, they only explain a wait."""
    node_list: str = field(default="", kw_only=True)
    """Slurm's list of the nodes, if one step started all of them."""
    first_host: str | None = None
    """The controller's own host. It is admitted first, and gets rank 0 unless ``--node-rank`` prevents that.

    If it is set, the other hosts of the first world follow by name instead of in order of admission.
    """
    is_job: bool = False
    """Whether ``launch`` or ``run`` started the controller. They lack most of its options, so advice differs."""
    job_id: str = ""
    """The ID that such a command prints. Hosts name their log directory by it."""

    @property
    def outage_secs(self) -> int:
        """The outage timeout, or 0 in a mode that has its own rules for an unreachable host."""
        # Forwarded connections and flodl's coordinator time out by themselves.
        has_backends = self.coordinator is not None or self.one_salt
        has_own_rules = has_backends or self.rounds.resume_secs or self.on_loss is OnLoss.CONTINUE
        return 0 if has_own_rules else self.rounds.outage_secs


@dataclass(frozen=True, slots=True)
class ForwardSettings:
    most: int = 1 << 31
    """Maximum number of open connections per channel."""
    log: bool = False
    """Whether to log each close. Logging costs more than forwarding a short connection."""
    grace_secs: int = 0
    """Time that connections may stay open when the controller stops."""
