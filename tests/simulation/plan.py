"""Draws a job's options, hosts and rank behaviour."""

import math
import random
from collections.abc import Container
from dataclasses import dataclass, field
from itertools import combinations

from tests.unit.controller.failover.cluster import GRACE, LEASE

JOIN_SECS = 80
NEVER = 1e6
OUTAGE_SHARE = 0.7
"""The share of the jobs without failover that have outages."""
PREEMPTION_SHARE = 0.4
"""The share of those that also have preemptions with a slow save."""


@dataclass
class Plan:
    sizes: list
    """The rank counts of the hosts that start together."""
    options: dict
    """The controller's options."""
    spares: list = field(default_factory=list)
    nnodes: tuple | None = None
    """Set if the hosts use ``launch`` instead of ``join``."""
    has_node_ranks: bool = False
    health_secs: float = 0
    """The duration of the health check between rounds."""
    on_term: str = "dies"
    on_peer_loss: str = "waits"
    on_forwarded: str = "continues"
    """The ranks' reaction to a forwarded signal, such as SIGUSR1."""
    has_launcher: bool = False
    """Whether the controller runs in the first node's ``launch`` process."""
    slurm_step: str = ""
    """The ``JOB.STEP`` that has started the hosts."""
    reply_secs: tuple = (0,)
    """The times that a host may take to report the changes in its hardware."""
    work_secs: float = 6
    has_outages: bool = False
    """Whether the hosts are on a network that can fail, and send a progress report every second."""
    has_probes: bool = True
    """Whether those reports show the ranks' collectives."""
    old_hosts: Container = ()
    """The hosts, numbered by their start, whose agents lack ``--outage-timeout``."""
    peer_timeout_secs: float = math.inf
    """The time after which ranks fail if they cannot reach each other."""
    has_preemptions: bool = False
    grace: float = GRACE
    has_default_grace: bool = False
    """Whether the hosts lack ``--stop-grace``, except those in ``own_graces``. ``grace`` must then be 30."""
    own_graces: dict = field(default_factory=dict)
    """The ``--stop-grace`` of those hosts, which are numbered by their start."""
    save_secs: tuple = ()
    """The times that a host's save may take. By default, each fits in ``grace``."""

    def get_grace(self, index):
        """Return a host's ``--stop-grace``, or None."""
        return self.own_graces.get(index) if self.has_default_grace else self.grace

    @property
    def has_failover(self):
        return bool(self.options.get("resume-timeout"))

    @property
    def outage_secs(self):
        return 0 if self.has_failover else self.options.get("outage-timeout", 300)

    @property
    def rearms(self):
        return self.options.get("after-run") == "rearm"

    @property
    def can_replace_hosts(self):
        return bool(self.options["max-restarts"] or self.options.get("max-preemptions") or self.rearms)

    def can_form_world(self, sizes, *, is_first=False):
        """Return whether some of the hosts with these rank counts make up a world that the options allow."""
        choices = (choice for count in range(1, len(sizes) + 1) for choice in combinations(sizes, count))
        if is_first and not self.nnodes and self.options["min-rank-start"] == self.options["target-ranks"]:
            # --max-ranks applies only once a world is running.
            choices = (choice for choice in choices if sum(choice) <= self.options["target-ranks"])
        return any(map(self._is_allowed, choices))

    def count_most_ranks(self, sizes, host_count):
        """Return the size of the largest allowed world. With ``--nnodes``, it must have ``host_count`` hosts."""
        counts = [host_count] if self.nnodes else range(1, len(sizes) + 1)
        choices = (choice for count in counts for choice in combinations(sizes, count))
        return max(map(sum, filter(self._is_allowed, choices)), default=0)

    def _is_allowed(self, sizes):
        if sum(sizes) % self.options.get("rank-multiple", 1):
            return False
        if self.nnodes:
            return self.nnodes[0] <= len(sizes) <= self.nnodes[1]
        limit = self.options.get("max-ranks", self.options["target-ranks"])
        return self.options["min-rank-start"] <= sum(sizes) <= limit


def draw_plan(rng):
    choices = rng.choice(((1,), (2,), (1, 2), (1, 2, 3)))
    sizes = rng.choices(choices, k=rng.choice((1, 2, 2, 2, 3)))
    total = sum(sizes)
    multiple = rng.choice([number for number in (1, 1, 2, 3) if not total % number])
    plan = Plan(
        sizes,
        {
            "max-restarts": rng.choice((0, 1, 5, 5)),
            "rank-multiple": multiple,
            "resume-timeout": rng.choice((0, LEASE)),
            "restart-backoff": rng.choice((0, 4)),
            **dict.fromkeys(("rejoin-timeout", "grow-after"), 2),
            **dict.fromkeys(("join-timeout", "max-join-timeout"), JOIN_SECS),
        },
        spares=rng.choices(rng.choice((choices, choices, (1, 2, 3))), k=rng.choice((0, 0, 1, 2))),
        has_node_ranks=rng.random() < 0.3,
        health_secs=rng.choices((0, 1, 40), (12, 6, 2))[0],
        on_term=rng.choice(("dies", "saves", "shares", "shares", "ignores")),
        on_peer_loss=rng.choice(("raises", "waits")),
        reply_secs=rng.choice(((0,), (0,), (0, 0.5, 4), (0, 6, NEVER))),
        on_forwarded=rng.choice(("continues", "dies", "saves")),
        old_hosts=range(99),
    )
    if rng.random() < 0.4:
        plan.options["max-preemptions"] = rng.choice((1, 5))
    if plan.spares:
        plan.options["max-restarts"] = plan.options["max-restarts"] or 1
        plan.options["spare-ranks"] = sum(plan.spares)
    if rng.random() < 0.35:
        plan.nnodes = rng.choice((1, len(sizes))), len(sizes) + (rng.random() < 0.3)
        # Failover needs a separate controller.
        plan.has_launcher = not plan.has_failover and rng.random() < 0.8
    else:
        plan.options |= {"min-rank-start": rng.choice((total, total, multiple)), "target-ranks": total}
        if rng.random() < 0.25:
            plan.options["max-ranks"] = total + multiple * rng.randint(1, 2)
    return plan


def draw_job(seed, outage_share=OUTAGE_SHARE):
    """Return a seed's plan and its generator. Outages have their own generator, so they change no other schedule."""
    rng = random.Random(seed)
    plan = draw_plan(rng)
    outage_rng = random.Random(f"outages {seed}")
    if not plan.has_failover and outage_rng.random() < outage_share:
        _add_outages(plan, outage_rng)
        if outage_rng.random() < PREEMPTION_SHARE:
            _add_preemptions(plan, outage_rng)
    return plan, rng


def _add_outages(plan, rng):
    plan.has_outages = True
    plan.options["outage-timeout"] = rng.choices((0, 30, 70), (1, 5, 4))[0]
    plan.has_probes = rng.random() < 0.75
    plan.old_hosts = rng.sample(range(5), rng.choices((0, 1, 3), (16, 3, 1))[0])
    plan.peer_timeout_secs = rng.choice((math.inf, math.inf, 30))
    plan.work_secs = rng.choice((6, 6, 15, 45))
    if plan.has_probes and rng.random() < 0.3:
        plan.options["hang-timeout"] = rng.choice((10, 40))


def _add_preemptions(plan, rng):
    """Give the ranks a save that outlasts the time after which they would pause."""
    plan.has_preemptions = True
    plan.grace = rng.choice((30, 60))
    plan.on_term = rng.choice(("saves", "shares", "ignores"))
    plan.work_secs = max(plan.work_secs, 15)
