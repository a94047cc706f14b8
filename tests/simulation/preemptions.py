"""Preemptions: a notice, a slow save, and then a power failure or an outage, which can drop any frame of the stop."""

from tests.simulation import faults

MOMENTS = ("before the notice", "notice sent", "round ended", "any frame", "during the save", "during the save")
"""When contact is lost. The first three drop the notice, the controller's replies, and the replies to those."""


def preempt(job, nodes, moment, *, others=(), secs=30, outage_secs=None):
    """Signal the nodes. At ``moment``, they and ``others`` lose power, or contact for ``outage_secs``.

    ``secs`` is the time from the notice to the moment ``during the save``.
    """
    job.note(f"preemption: {', '.join(node.name for node in nodes)}; contact is lost {moment}")
    rounds = job.count("round-over")
    for node in nodes:
        job.inject(faults.signal_agent, node)
    match moment:
        case "notice sent":
            job.run_until(lambda: not nodes[0].signals, 1)
        case "round ended":
            job.run_until(lambda: job.count("round-over") > rounds, 1)
        case "any frame":
            job.run_until(lambda: job.rng.random() < 0.15, 1)
        case "during the save":
            job.run_for(secs)
    lose_contact(job, [node for node in (*nodes, *others) if node.is_present], outage_secs)


def lose_contact(job, nodes, outage_secs):
    if outage_secs is not None:
        faults.cut_off(job, nodes, outage_secs, has_data=job.rng.random() < 0.5)
        return
    for node in nodes:
        job.inject(faults.cut_power, node)


def _draw_preemption(job, nodes):
    rng = job.rng
    others = [node for node in job.hosts if node not in nodes and rng.random() < 0.25]
    outage_secs = rng.choice((None, None, 22, 40, 150))
    if rng.random() < 0.15:
        # A scheduler's SIGKILL can miss the guardian and the ranks.
        job.later(rng.choice((1, 15, 28)), lambda: nodes[0].is_present and job.inject(faults.kill_agent, nodes[0]))
    preempt(job, nodes, rng.choice(MOMENTS), others=others, secs=rng.choice((0.5, 8, 28)), outage_secs=outage_secs)


def preempt_host(job, node):
    _draw_preemption(job, [node])


def preempt_hosts(job, node):
    share = job.rng.choice((0.5, 1))
    others = (other for other in job.hosts if other.is_present and other is not node and other is not job.launcher)
    _draw_preemption(job, [node, *(other for other in others if job.rng.random() < share)])


def preempt_controllers_host(job, node):
    has_launcher = job.launcher is not None and job.launcher.is_present
    _draw_preemption(job, [job.launcher if has_launcher else node])


def cut_off_during_restart(job, node):
    """End the round with a crash, and cut off a host that has been told to stop, or is about to be."""
    rounds = job.count("round-over")
    faults.crash_rank(job, job.rng.choice(job.hosts))
    job.run_until(lambda: job.count("round-over") > rounds, 8)
    job.run_for(job.rng.choice((0, 0, 0.5, 12)))
    if node.is_present:
        lose_contact(job, [node], job.rng.choice((None, 22, 40, 150)))


WEIGHTS = {preempt_host: 3, preempt_hosts: 3, preempt_controllers_host: 2, cut_off_during_restart: 2}
