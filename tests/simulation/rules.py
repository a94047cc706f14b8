"""Checks the guarantees of ``docs/restarts.md`` against what the simulated ranks and faults really did.

That page lists the exceptions that a user can meet or act on. The others follow.

Two worlds can also overlap in these cases:

- A rank that issues a collective later than its peers did pauses that much later. Until then, it waits in the
  collective.
- If another program, such as a scheduler, sends SIGCONT, paused ranks run for up to a second.
- If a round ends in the first seconds of a host's outage, the controller cannot tell whether that host's ranks take
  part in their peers' save. Ranks that do take part pause only after the save's last collective.
- An agent that is frozen or killed before an outage, or in its first seconds, cannot pause its ranks. The guardian
  then stops them with their grace period.
- Without failover, an agent that was frozen before it read its assignment starts the ranks when it wakes, and sends
  them SIGTERM at once.
- Where ``--outage-timeout`` does not apply, a proxy that closes the connection looks like an exit, and an agent that
  is killed during a stop makes the grace period start again.
- After a firewall's reset, the next world waits only for the grace period and 5 s, or until a host with the same name
  and address joins.
- Without failover, a new run waits for an earlier run's ranks only if it repeats a ``--hostfile`` command, or if their
  host was stopping them and had been reported as unreachable when that run ended.
- A late ``launch`` host without ``is_host=0`` takes the port of a restarting controller. It first listens for hosts
  that are reconnecting, but none may reach it, and it cannot recognize those that use TLS.

A world may also fail to form, or be smaller, in these cases:

- If ``--target-ranks`` equals the quorum, the first world has exactly that size. ``--max-ranks`` applies only later.
- ``launch`` stops its controller if every host, including its own, leaves between rounds.
- A launcher with other arguments arrived while the job was full, and so counts as another job's.
- A host is refused for its size, or as a duplicate before the first world.
- A ``join`` host has finished and left, and the connected hosts are too few. A ``launch`` host that has finished and
  left can be replaced, but only once the job restarts.
- A host has left during an outage, and its name stays taken until the controller learns of that.
- A host is signaled, or its connection breaks, while the reply that admits it is in flight. If the world has just
  formed, that uses a restart, even with failover or ``--max-preemptions``.

A host cannot learn the result, and so exits with a nonzero status, if the job ends or gives up on it during its outage,
if it loses its connection without failover, or if it is out of contact for ``--resume-timeout``.
"""

import re
from dataclasses import dataclass

from flodl_tw.agent.control.resumable_link import RECONNECT_SECS
from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure

PROMPT_SECS = 5
"""The time in which a host must exit, in addition to its ranks' grace period."""
PROTOCOL_ERROR = re.compile(r"protocol|(?<!wait is )expected")
"""The advice after a hang, "if this wait is expected", is not one."""


@dataclass
class Ending:
    """The state of the job when the controller decided its result."""

    at: float
    failure: RunFailure | None
    has_world: bool
    is_finished: bool
    has_budget: bool
    has_released_host: bool
    available: list
    """The rank counts of the hosts that could have trained."""
    connected: list
    """Those of them that were in the run and had not finished. The job does not wait for others to replace these."""

    @classmethod
    def capture(cls, job):
        run, options = job.current, job.plan.options
        world = job.worlds.get((run.run_id, run.rounds.number))
        if "max-preemptions" in options:
            has_budget = job.failures <= options["max-restarts"] and job.preemptions <= options["max-preemptions"]
        else:
            has_budget = job.failures + job.preemptions <= options["max-restarts"]
        available = (node for node in job.hosts if (has_budget or node.has_agent) and _is_available(job, node))
        return cls(
            job.now,
            run.state.failure,
            run.round is not None,
            world is not None and all(map(world.has_finished, world.ranks)),
            has_budget,
            not job.plan.nnodes and any(node.has_finished for node in job.hosts),
            # A host that has returned cannot train together with a replacement that has its name or node rank.
            list({node.name if node.node_rank is None else node.node_rank: node.size for node in available}.values()),
            [node.size for node in job.hosts if _is_connected(job, node) and _is_available(job, node)],
        )

    @classmethod
    def without_controller(cls, job):
        failure = RunFailure(FailureKind.STOPPED, "the launcher was killed")
        return cls(job.now, failure, False, False, False, False, [], [])


def _is_connected(job, node):
    member = job.current.ledger.member(node.name)
    return node.has_agent and node.starts and member in job.current.links and not node.has_finished


def _was_never_admitted(node):
    return node.outcome is not None and not node.starts


def _has_left_unnoticed(node):
    """Return whether the host exited during an outage, and the controller still holds its connection and its name."""
    wire = node.connection
    return not node.is_present and wire is not None and wire.cut_at is not None and not wire.is_over


def _is_available(job, node):
    """Return whether a host is healthy. One that was turned away counts, unless the job did not need it then."""
    entry = job.current.window.quarantine.get(node.name)
    if node.lost_at is not None or (entry is not None and not entry.is_guess) or node.is_frozen or node.is_partitioned:
        return False
    if node.has_agent and not job.is_in_contact(node):
        return False
    namesakes = [other for other in job.hosts if other is not node and other.name == node.name]
    if any(map(_has_left_unnoticed, namesakes)):
        return False
    if node.has_agent:
        # The controller cannot wait for the health check of a host that it has lost.
        return not (node.was_cut_off and node.checked_at > job.now - 1e-6)
    has_timed_out = "did not reply" in node.outcome.text or "cannot connect" in node.outcome.text
    if node.was_cut_off and (has_timed_out or not job.plan.has_failover):
        return False
    if node.is_early and "refused this host" in node.outcome.text:
        # Before the first world, a duplicate or a surplus host is taken for a mistake.
        return False
    others = [other for other in job.hosts if other is not node and other.starts]
    if "window-closed" in node.outcome.text and any(other.lost_at and other.has_finished for other in others):
        return False
    return all(min(other.lost_at or job.now, other.exited_at or 0) < node.started_at for other in others)


def _needs_result(node):
    return node.lost_at is None and not _was_never_admitted(node)


def is_excused(job, node):
    """Return whether an outage kept the host from learning the result, so that its exit need not agree with it."""
    if job.ending is None or not _needs_result(node):
        return False
    if node.connection is not None and node.connection.cut_at is not None:
        # Its connection has never recovered from an outage.
        return True
    if node.outage_ended_at is None:
        return False
    if job.plan.has_failover:
        # A host that is back in time joins again, unless the next world has formed without it.
        is_too_late = node.outcome is not None and "window-closed" in node.outcome.text
        return is_too_late or job.ending.at < node.outage_ended_at + RECONNECT_SECS * 2
    return job.ending.failure is None


def check_overlap(job, alive):
    """Check that the ranks that are not paused belong to one world. Only an outage's pause fences off another run."""
    if len({rank.world for rank in alive}) < 2:
        return []
    latest = next(reversed(job.worlds))
    for rank in alive:
        world = job.worlds[rank.world]
        node = world.ranks[rank]
        is_fenced = rank.world[0] == latest[0] or (job.plan.rearms and node.connection.cut_at is not None)
        if rank.world == latest or rank in world.paused or not is_fenced:
            continue
        if node.overlap_excuse is None:
            return [f"overlap: {rank.world} and {latest} ran at once"]
        job.outages.excuses.add(f"overlap, because {node.overlap_excuse}")
    return []


def check_size(job):
    """Check that a restart has formed the largest world that the connected hosts allow."""
    run = job.current
    eligible = run.window.select_eligible(member for member, _ in run.ledger.roster())
    size, hosts = run.round.world.world_size, list(run.round.members)
    # With --nnodes, a host that has a place keeps it even if a spare is larger.
    kept = [member.size for member in hosts if member in run.rounds.previous_members]
    keeps_smaller = job.plan.nnodes and any(member.size > min(kept, default=9) for member in run.ledger.spares)
    most = job.plan.count_most_ranks([member.size for member in eligible], len(hosts))
    return [f"size: {size} ranks, but {most} were possible"] if size < most and not keeps_smaller else []


def find_violations(job):
    ending = job.ending
    if ending is None:
        yield "no world: the run never ended"
        return
    if ending.failure is None and not ending.is_finished:
        yield "false success: the run is done, with work left"
    if ending.failure is not None and not _is_justified(job, ending):
        yield f"no world: the run failed needlessly ({ending.failure})"
    if job.plan.has_outages and job.current.state.restarts > job.failures + job.preemptions:
        yield f"restarts: the job used {job.current.state.restarts}, which its faults do not explain"
    faulty = {node.name for node in job.hosts if node.hardware.changes}
    for cause in (ending.failure, *(ended.reason for ended in job.current.state.ended_rounds)):
        if isinstance(cause, RunFailure) and cause.kind is FailureKind.HOST_FAULT and cause.host not in {*faulty, None}:
            yield f"blame: {cause}"
    for node in job.hosts:
        yield from _check_node(job, ending, node)
    yield from (f"protocol: {line}" for line in job.trace if PROTOCOL_ERROR.search(line))


def _is_justified(job, ending):
    kind = ending.failure.kind
    is_stopped = job.launcher is not None and (job.launcher.is_dead or job.launcher.is_signalled)
    if (kind in (FailureKind.STOPPED, FailureKind.HOST_FAULT) or ending.failure.needs_repair) and not ending.has_world:
        # A launcher stops once every host has left, and a run names the fault of a host that it could not replace.
        return is_stopped or not job.plan.can_form_world(ending.available)
    if kind is FailureKind.INTERRUPTED:
        return next(reversed(job.worlds.values())).has_forwarded_signal
    if kind is FailureKind.STOPPED:
        return is_stopped
    if kind in (FailureKind.JOIN_WINDOW, FailureKind.NO_HOSTS):
        return not job.plan.can_form_world(ending.available, is_first=not job.current.state.ended_rounds)
    if "already finished" in str(ending.failure):
        return ending.has_released_host and not job.plan.can_form_world(ending.connected)
    return kind is FailureKind.ABORTED or not ending.has_budget


def _check_node(job, ending, node):
    has_next_run = job.current.state.failure is not ending.failure
    may_succeed = (has_next_run and node.was_cut_off) or (not job.plan.nnodes and node.has_finished)
    if node.status == 0 and ending.failure is not None and not may_succeed:
        yield f"false success: {node.name} exited with 0, but the run failed"
    if node.is_present:
        yield f"status: {node.name} never exited"
    elif _needs_result(node) and not is_excused(job, node):
        if node.status and ending.failure is None:
            yield f"status: {node.name} exited with {node.status}, but the run is done"
        grace = job.graces.get_longest_secs(node)
        if node.exited_at > max(ending.at, job.calm_at, node.connection.recovered_at) + grace + PROMPT_SECS:
            yield f"status: {node.name} exited late"
