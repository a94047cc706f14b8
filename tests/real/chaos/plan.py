"""The options, rank behavior and faults of a job, and how a seed selects them."""

from dataclasses import dataclass, replace
from itertools import combinations
from random import Random

OUTAGE_SHARE = 0.2
"""The share of jobs that have an outage."""
PREEMPTION_SHARE = 0.125
"""The share of the other jobs that have a preemption."""
LONG_STOP_SHARE = 0.08
"""The share of the remaining jobs that have no ``--stop-grace``. Each takes one to three minutes."""
TIMEOUT_SCALE = 0.4
"""With this scale, ranks pause after 8 s, and the controller may give up on a host after 10 s."""
SAVE_SECS = 15
"""The length of a save that outlasts the pause."""
LATE_SECS = 13
"""A time at which such a save is still running, although a pause would have interrupted it 5 s earlier."""
LONG_SAVE_SECS = 90
"""The length of a save that outlasts any fence which allows for only 30 s."""
GRANTED_SECS = 33
"""A time at which only a longer period than 30 s keeps such a save running."""
DEPARTING_FRAMES = ("notice", "acknowledgment", "every")
SURVIVOR_FRAMES = ("round-end", "reply")


@dataclass(frozen=True)
class Behavior:
    on_sigterm: str = "die"
    """``die``, ``save`` and exit with 0, ``share`` the signal so that all ranks save, or ``ignore``."""
    on_peer_loss: str = "wait"
    """``raise`` like gloo, or ``wait`` like NCCL."""
    save_secs: float = 0
    finish_secs: float = 0
    """How much later than its peers rank 0 finishes."""


@dataclass(frozen=True)
class Options:
    command: str = "join"
    has_separate_controller: bool = True
    hosts: tuple[int, ...] = (1,)
    """The number of ranks on each host of the first world."""
    late_hosts: tuple[int, ...] = ()
    """Likewise for spares, or for the hosts that the world grows by."""
    can_grow: bool = False
    can_shrink: bool = False
    rank_multiple: int = 1
    max_restarts: int = 0
    max_preemptions: int = 0
    resume_timeout: int = 0
    health_check_secs: float = 0
    has_node_ranks: bool = False
    is_warm: bool = False
    stop_grace: int | None = 2
    join_timeout: int = 150
    first_window_secs: int = 20
    """Before scaling, how long an elastic ``join`` job waits for all the hosts of its first world."""
    has_collectives: bool = False
    """Whether the ranks report collectives. Warm ranks always do."""
    timeout_scale: float | None = None
    """``FLODL_NET_TIMEOUT_SCALE``. If it is set, each host has a machine of its own, which an outage can cut off."""
    outage_timeout: int = 50

    def measure(self, hosts):
        """Return the size of a world: in nodes for ``launch``, and in ranks for ``join``."""
        return len(hosts) if self.command == "launch" else sum(hosts)

    @property
    def min_size(self):
        return 1 if self.can_shrink else self.measure(self.hosts)

    @property
    def max_size(self):
        return self.measure(self.hosts + self.late_hosts if self.can_grow else self.hosts)

    @property
    def scaled_outage_timeout(self):
        return self.outage_timeout * self.timeout_scale

    def can_form_world(self, hosts):
        return any(
            self.min_size <= self.measure(subset) <= self.max_size and sum(subset) % self.rank_multiple == 0
            for count in range(len(hosts))
            for subset in combinations(hosts, count + 1)
        )


@dataclass(frozen=True)
class Outage:
    secs: float | None
    """None makes the outage last until the cut-off hosts have exited."""
    hits_controller: bool = False
    """Whether the controller's machine is cut off, instead of the fault's target."""
    direction: str = "both"
    """Which of that machine's packets are dropped: ``both``, ``inbound`` or ``outbound``."""
    blocks_ranks: bool = True
    """Whether the training network is down too."""
    second_kind: str | None = None
    """The kind of another fault, which follows ``second_delay`` seconds after the outage begins."""
    second_delay: float = 0
    is_second_on_target: bool = True


@dataclass(frozen=True)
class Preemption:
    """SIGTERM for the *departing* hosts of a world, and then a loss of contact. Its other hosts are *survivors*."""

    scope: str
    """``one`` host, ``several``, ``all``, or the launcher that runs the ``controller``."""
    lost_frame: str | None = None
    """One departing host loses its ``notice``, the ``acknowledgment`` or ``every`` frame. Or one survivor loses the
    ``round-end``, or its ``reply`` to that."""
    departing_fate: str | None = "power"
    """What happens to the departing hosts once the frames have been exchanged: ``power``, ``outage`` or nothing."""
    survivor_fate: str | None = None
    """Likewise for one survivor."""
    cut_delay: float = 0
    """The time from the notice until those hosts are cut off in both directions."""
    power_delay: float = 0
    """The time from the notice until their processes are killed. They are always cut off first."""
    outage_secs: float | None = None
    """None makes the outage last until the next world trains, or until the job's ranks are gone."""
    has_quick_peers: bool = False
    """Whether the hosts that stay in contact save at once. Only the controller's fence then holds the next world."""


@dataclass(frozen=True)
class LongStop:
    """In a job without ``--stop-grace``, one host's ranks need ``LONG_SAVE_SECS`` for a save, and a fault hits it."""

    cause: str | None
    """The operator's ``restart`` or ``exclude``, or the ``departure`` of that host. None leaves only the fault."""
    fate: str | None
    """``kill`` or ``freeze`` for its agent, ``power``, an ``outage``, or the ``crash`` of a peer's rank."""
    delay: float = 0
    """The time from the ranks' stop signal until the fault."""
    kills_controller: bool = False
    """Whether the controller is then killed and started again, so that only the run record has the period."""


@dataclass(frozen=True)
class Fault:
    kind: str
    phase: str
    """``training``, ``stopping`` (right after the previous fault), ``forming`` or ``finishing``."""
    delay: float
    target: int
    """Selects one of the nodes that are running at that time."""
    replacement: str
    """``early``, ``late`` (after the old node exits), or ``if-needed`` (late, unless the others can form a world)."""
    keeps_name: bool
    outage: Outage | None = None
    preemption: Preemption | None = None
    long_stop: LongStop | None = None


def draw_options(random):
    def chance(probability):
        return random.random() < probability

    command = random.choice(("join", "launch"))
    is_separate = command == "join" or chance(0.5)
    hosts = random.choice(((1,), (2,), (1, 1), (1, 1), (2, 1), (2, 2), (1, 1, 2)))
    late_hosts = random.choice(((), (), (1,), (2,), (1, 2)))
    resume_timeout = 8 if is_separate and chance(0.45) else 0
    # A single launch node refuses a rank multiple that does not divide its own size.
    allows_multiple = sum(hosts) % 2 == 0 and (command == "join" or len(hosts) > 1)
    return Options(
        command=command,
        has_separate_controller=is_separate,
        hosts=hosts,
        late_hosts=late_hosts,
        can_grow=bool(late_hosts) and chance(0.3),
        can_shrink=chance(0.3),
        rank_multiple=2 if allows_multiple and chance(0.3) else 1,
        max_restarts=random.choice((0, 1, 2, 5, 5, 5)),
        max_preemptions=random.choice((0, 0, 1, 5)),
        resume_timeout=resume_timeout,
        health_check_secs=random.choices((0, 0.2, resume_timeout + 1), (7, 2, 1))[0],
        has_node_ranks=chance(0.3),
        is_warm=chance(0.25),
    )


def add_outage(random, options, faults):
    """Return the options and the faults of the same job with an outage, which may overlap with one of the faults."""
    # Failover has its own rules.
    options = replace(options, resume_timeout=0, has_collectives=random.random() < 0.5, timeout_scale=TIMEOUT_SCALE)
    faults = [replace(fault, kind="crash") if fault.kind == "kill-controller" else fault for fault in faults]
    outage = Outage(
        secs=random.choice((3, 6, 14, 14, 18, None)),
        hits_controller=random.random() < 0.2,
        direction=random.choice(("both", "both", "inbound", "outbound")),
        blocks_ranks=random.random() < 0.6,
    )
    index = random.randrange(len(faults))
    fault = replace(faults[index], kind="outage", outage=outage)
    match random.choice(("first", "first", "overlapping", "instead")):
        case "first":
            faults.insert(0, replace(fault, phase="training"))
        case "overlapping":
            delay = random.choice([secs for secs in (1, 5, 9.5, 12) if outage.secs is None or secs < outage.secs])
            outage = replace(
                outage, second_kind=faults[index].kind, second_delay=delay, is_second_on_target=random.random() < 0.7
            )
            faults[index] = replace(fault, outage=outage)
        case "instead":
            faults[index] = fault
    return options, faults


def draw_preemption(random):
    scope = random.choice(("one", "one", "several", "all", "all", "controller"))
    frames = [None, None, None]
    # The frames of the controller's own host never leave its machine.
    frames += DEPARTING_FRAMES if scope != "controller" else ()
    frames += SURVIVOR_FRAMES if scope != "all" else ()
    lost_frame = random.choice(frames)
    has_cut_off_survivor = lost_frame in SURVIVOR_FRAMES or (scope != "all" and random.random() < 0.25)
    departing_fates = ["power", "power", "outage"]
    if has_cut_off_survivor and lost_frame not in DEPARTING_FRAMES:
        departing_fates += [None, None]
    return Preemption(
        scope=scope,
        lost_frame=lost_frame,
        departing_fate=random.choice(departing_fates),
        survivor_fate=random.choice(("power", "outage", "outage")) if has_cut_off_survivor else None,
        cut_delay=random.choice((0, 3) if lost_frame else (0, 0, 3, LATE_SECS)),
        power_delay=random.choice((0, LATE_SECS, LATE_SECS)),
        outage_secs=random.choice((LATE_SECS, None, None)),
    )


def can_preempt(options, preemption):
    """Return whether a job has the hosts that the preemption needs."""
    ordinary_hosts = len(options.hosts) - (not options.has_separate_controller)
    survivors = int(preemption.survivor_fate is not None)
    match preemption.scope:
        case "controller":
            return not options.has_separate_controller and ordinary_hosts >= 1
        case "all":
            return options.has_separate_controller and ordinary_hosts >= 2
        case "several":
            return len(options.hosts) > 2 and ordinary_hosts >= 2 + survivors
    return ordinary_hosts >= 1 + survivors


def draw_preempted_job(random, behavior, fault):
    """Return the plan of a job with a preemption. ``fault`` selects its hosts and their replacements."""
    preemption = draw_preemption(random)
    options = draw_options(random)
    while not can_preempt(options, preemption):
        options = draw_options(random)
    options = replace(
        options,
        can_grow=False,
        resume_timeout=0,
        health_check_secs=min(options.health_check_secs, 0.2),
        stop_grace=SAVE_SECS + 3,
        first_window_secs=100,
        has_collectives=random.random() < 0.5,
        timeout_scale=TIMEOUT_SCALE,
        # Waiting this long must be distinguishable from waiting for the grace period.
        outage_timeout=100,
    )
    behavior = replace(behavior, on_sigterm=random.choice(("save", "save", "share", "ignore")), save_secs=SAVE_SECS)
    faults = []
    if options.max_restarts == 1 and random.random() < 0.5:
        # Once its restart is spent, a job has no RoundEnded to send, but its ranks still pause.
        faults.append(replace(fault, kind="crash", phase="training"))
    preemption = replace(preemption, has_quick_peers=random.random() < 0.7)
    faults.append(replace(fault, kind="preempt", phase="training", preemption=preemption))
    return options, behavior, faults


def draw_long_stop(random, has_failover):
    cause = random.choice(("restart", "restart", "exclude", "departure", "departure", None, None, None))
    fate = random.choice(("kill", "freeze", "outage", "power", None if cause else "crash"))
    delay = random.choice((3, GRANTED_SECS, GRANTED_SECS)) if cause else 0
    return LongStop(cause, fate, delay, kills_controller=has_failover and cause is not None and random.random() < 0.5)


def draw_long_stop_job(random, behavior, fault):
    """Return the plan of a job without ``--stop-grace``. It has two hosts and a spare."""
    has_failover = random.random() < 0.5
    options = Options(
        hosts=(1, 1),
        late_hosts=(1,),
        max_restarts=5,
        resume_timeout=15 * has_failover,
        stop_grace=None,
        first_window_secs=100,
        timeout_scale=1 if has_failover else TIMEOUT_SCALE,
    )
    behavior = replace(behavior, on_sigterm="save", on_peer_loss="wait", save_secs=LONG_SAVE_SECS)
    long_stop = draw_long_stop(random, has_failover)
    return options, behavior, [replace(fault, kind="long-stop", phase="training", long_stop=long_stop)]


def draw_plan(seed, has_outages=True):
    """Return the options, the behavior and the faults for a seed. Preemptions and long stops need ``has_outages``."""
    random = Random(seed)
    options = draw_options(random)
    behavior = Behavior(
        on_sigterm=random.choice(("die", "save", "share", "ignore")),
        on_peer_loss=random.choice(("raise", "wait")),
        save_secs=random.choice((0, 0.3, 1)),
        finish_secs=random.choice((0, 1)),
    )
    kinds = ["crash", "crash", "terminate", "terminate-all", "kill", "kill", "freeze", "restart", "exclude"]
    if options.resume_timeout:
        kinds += ["kill-controller"] * 3
    phases = random.choices(("training", "stopping", "forming"), (2, 1, 1), k=random.randint(1, 3))
    if random.random() < 0.3:
        phases[-1] = "finishing"
    faults = [
        Fault(
            kind=random.choice(kinds),
            phase=phase,
            delay=random.choice((0, 0.05, 0.2, 0.5)),
            target=random.randrange(60),
            replacement=random.choice(("early", "late", "if-needed")),
            keeps_name=random.random() < 0.5,
        )
        for phase in phases
    ]
    # A separate generator keeps the plans of the other seeds independent of the preemptions.
    preemption_random = Random(f"preemption {seed}")
    long_stop_random = Random(f"long stop {seed}")
    if has_outages and random.random() < OUTAGE_SHARE:
        options, faults = add_outage(random, options, faults)
    elif has_outages and preemption_random.random() < PREEMPTION_SHARE:
        options, behavior, faults = draw_preempted_job(preemption_random, behavior, faults[0])
    elif has_outages and long_stop_random.random() < LONG_STOP_SHARE:
        options, behavior, faults = draw_long_stop_job(long_stop_random, behavior, faults[0])
    return options, behavior, faults
