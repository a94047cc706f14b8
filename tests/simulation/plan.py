"""Draws a job's options, hosts and rank behaviour."""

from dataclasses import dataclass, field
from itertools import combinations

from tests.unit.controller.failover.cluster import LEASE

JOIN_SECS = 80
NEVER = 1e6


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
    reply_secs: tuple = (0,)
    """The times that a host may take to report the changes in its hardware."""
    work_secs: float = 6

    @property
    def has_failover(self):
        return bool(self.options.get("resume-timeout"))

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
