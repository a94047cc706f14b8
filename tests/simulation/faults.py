"""The faults that a schedule draws from. Each records the restarts that it may cost."""

import json
import math
from signal import SIGHUP, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2

from flodl_tw.core.wire.host_changes import Change, ChangeKind
from flodl_tw.web import actions
from flodl_tw.web.auth import HttpError
from tests.simulation.rules import Ending
from tests.unit.controller.failover.cluster import LEASE

HARMLESS_SECS = 5
"""Delays that add up to no more than this must cost nothing."""
DISK_SECS = 2


def crash_rank(job, node):
    if node.alive:
        job.outages.faults[node.name] += 1
        rank = job.rng.choice(node.alive)
        job.worlds[rank.world].end(rank, 0, 3, b"ValueError: the loss is nan")
        job.failures += 1


def crash_rank_twice(job, node):
    """Give the controller a reason to quarantine the host."""
    crash_rank(job, node)
    job.later(job.rng.choice((2, 7)), crash_rank, job, node)


def signal_agent(job, node, delay=0):
    job.later(delay, node.signals.append, SIGTERM)
    record_departure(job, node)


def record_departure(job, node):
    node.is_signalled = True
    node.signalled_at = min(node.signalled_at, job.now)
    job.preemptions += 1
    # An agent can announce its departure only once it is admitted.
    job.failures += not node.starts and job.joined_at.get(node.name, job.now) >= job.now
    record_loss(job, node)


def signal_all_processes(job, node):
    """Signal the ranks and the agent in either order, as a scheduler does."""
    node.terminate(math.inf)
    signal_agent(job, node, job.rng.choice((0, 0.1)))


def forward_signal(job, node):
    """Send a signal that the agent passes to its ranks. Without ranks, SIGHUP and SIGQUIT stop the agent."""
    node.signals.append(job.rng.choice((SIGUSR1, SIGUSR2, SIGHUP, SIGQUIT)))


def kill_agent(job, node):
    if node is job.launcher:
        job.crash()
        job.ending = job.ending or Ending.without_controller(job)
    node.is_dead = True
    _update_deadline(node)
    node.run_guardian(node.deadlines.get_grace(job.now))
    job.failures += 1
    record_loss(job, node)


def cut_power(job, node):
    node.is_off = True
    for rank in node.alive:
        job.worlds[rank.world].end(rank, 0, -9)
    job.count_cuts([node], 1, has_data=job.plan.has_outages)
    kill_agent(job, node)


def break_hardware(job, node):
    """Give the host a fault that it can prove. One with a bad GPU fails its next check."""
    if node.alive:
        choices = Change(ChangeKind.GPU_RESET, "0"), Change(ChangeKind.LINK_DOWN, "eth1")
        node.hardware.changes.append(job.rng.choice(choices))
        crash_rank(job, node)


def fail_health_check(job, node):
    node.is_unhealthy = True
    crash_rank(job, node)


def fail_spares_check(job, node):
    """Make a waiting spare unhealthy, and give the job a reason to use it."""
    if spares := [other for other in job.hosts if other.starts and not other.ranks]:
        job.rng.choice(spares).is_unhealthy = True
    job.rng.choice((signal_agent, kill_agent, crash_rank_twice))(job, node)


def reset_link(job, node):
    node.was_disturbed = True
    job.reset_link(node)
    if job.plan.has_failover:
        _add_delay(job, 1, [node])
        if not job.is_recorded(node):
            job.failures += 1
            node.was_cut_off = True
    else:
        job.failures += 1
        record_loss(job, node)


def _update_deadline(node):
    if node.children is not None:
        node.children.update_deadline()


def set_frozen(node, is_frozen):
    node.is_frozen = is_frozen
    _update_deadline(node)


def freeze_agent(job, node, secs=None):
    if not node.is_frozen:
        secs = secs or job.rng.choice((0.05, 0.5, 3, LEASE + 1, 29, 45))
        set_frozen(node, True)
        for each in job.hosts if node is job.launcher else [node]:
            each.was_frozen |= secs > HARMLESS_SECS
        job.later(secs, set_frozen, node, False)
        _add_delay(job, secs, job.hosts if node is job.launcher else [node])


def delay_packets(job, node):
    """Hold back the host's traffic. Only failover promises anything about a partition that outlasts TCP's timeout."""
    if job.plan.has_outages:
        cut_off(job, [node], job.rng.choice((0.05, 0.5, 3)), has_data=False)
    elif not node.is_partitioned:
        secs = job.rng.choice((0.05, 0.5, 3, *((LEASE + 1, 30) if job.plan.has_failover else ())))
        node.is_partitioned = True
        job.later(secs, setattr, node, "is_partitioned", False)
        _add_delay(job, secs, [node])


def cut_off(job, nodes, secs, *, has_data):
    """Drop the packets between the hosts and the controller and, with ``has_data``, those of their ranks too.

    None stands for a separate controller. ``OutageRules`` decides later whether the outage may cost a restart.
    """
    names = ", ".join("the controller" if node is None else node.name for node in nodes)
    job.note(f"network: {names} cut off for {secs:.1f} s{'' if has_data else ', control only'}")
    job.count_cuts(nodes, 1, has_data=has_data)
    job.later(secs, lambda: job.count_cuts(nodes, -1, has_data=has_data))


def _draw_outage(job, nodes):
    timeout = job.plan.outage_secs or 25
    secs = job.rng.choice((13, 17, 17, 21, 25, 25, timeout, timeout, timeout + 8, timeout + 60))
    secs -= job.rng.choice((0.01, job.rng.uniform(-2, 2)))
    cut_off(job, nodes, secs, has_data=job.rng.random() < 0.5)
    return secs


def cut_off_host(job, node):
    _draw_outage(job, [node])


def cut_off_hosts(job, node):
    _draw_outage(job, [other for other in job.hosts if other is node or job.rng.random() < 0.6])


def cut_off_spare(job, node):
    """Cut off a waiting spare, and usually give the job a reason to use it."""
    spares = [other for other in job.hosts if other.starts and not other.ranks]
    _draw_outage(job, [job.rng.choice(spares or [node])])
    if spares and job.rng.random() < 0.7:
        fault = job.rng.choice((signal_agent, kill_agent, cut_off_host))
        job.later(job.rng.choice((0, 3, 12)), lambda: node.is_present and job.inject(fault, node))


def cut_off_controller(job, node):
    _draw_outage(job, [job.launcher])


def cut_off_repeatedly(job, node):
    secs = _draw_outage(job, [node])
    job.later(secs + job.rng.choice((0.5, 2, 10, 30)), _draw_outage, job, [node])


def cut_off_and_replace(job, node):
    """Start a replacement during the outage, as a scheduler does that takes the host for dead."""
    _draw_outage(job, [node])
    if node is not job.launcher:
        name = job.rng.choice((node.name, f"{node.name}+"))
        job.later(job.rng.choice((2, 12, 30)), job.add_node, name, node.size, node.node_rank)


def crash_controller(job, node):
    if job.plan.has_failover and job.is_listening:
        secs = job.rng.choice((0.1, 0.1, 3, LEASE + 1))
        job.crash()
        job.later(secs, job.start_controller)
        _add_delay(job, secs + 1, job.hosts)
        for each in job.hosts:
            each.was_cut_off |= not job.is_recorded(each)


def hang_disk(job, node):
    """Delay the writes of the run record, so that the controller can crash with a decision that it has not saved."""
    if not job.is_disk_hung:
        job.is_disk_hung = True
        job.later(DISK_SECS, setattr, job, "is_disk_hung", False)
        _add_delay(job, DISK_SECS, job.hosts)


def send_request(job, action, **fields):
    """Send an operator's request, and return the reply, or None if there is none or it is a refusal."""
    if not job.is_listening or job.is_controller_frozen:
        return None
    try:
        reply = action(job.current, "here", json.dumps({"reason": "test", **fields}).encode())
    except HttpError:
        return None
    job.note(f"operator: {action.__name__} {fields}: {reply}")
    job.graces.record_request(reply, fields.get("stop_grace"))
    return reply


def request_restart(job, node):
    send_request(job, actions.restart_run)


def abort_run(job, node):
    send_request(job, actions.abort_run)


def _add_delay(job, secs, nodes):
    job.delay_secs += secs
    job.calm_at = max(job.calm_at, job.now + secs)
    if job.delay_secs > HARMLESS_SECS:
        job.failures += 1
        for node in nodes:
            node.was_cut_off = True


def record_loss(job, node):
    """Record that the host will not return, and usually start a replacement."""
    if node.lost_at is None:
        node.lost_at = job.now
        if job.rng.random() < 0.8:
            name = job.rng.choice((node.name, f"{node.name}+"))
            job.later(job.rng.choice((0.1, 0.1, 2, 15)), job.add_node, name, node.size, node.node_rank)


WEIGHTS = {
    **dict.fromkeys((crash_rank, signal_agent, signal_all_processes, kill_agent, crash_controller), 8),
    **dict.fromkeys((freeze_agent, delay_packets, reset_link, forward_signal, fail_spares_check), 6),
    **dict.fromkeys((crash_rank_twice, cut_power, fail_health_check, break_hardware, request_restart), 3),
    abort_run: 1,
}
OUTAGE_WEIGHTS = {
    cut_off_host: 8,
    **dict.fromkeys((cut_off_hosts, cut_off_spare, cut_off_controller), 3),
    **dict.fromkeys((cut_off_repeatedly, cut_off_and_replace), 2),
}
