"""Jobs without ``--stop-grace``: a planned stop, a save that outlasts 30 s, and faults before and during it."""

import random

from flodl_tw.web import actions
from tests.simulation import faults, preemptions
from tests.simulation.grace_rules import BASE_SECS

DEFAULT_GRACE_SHARE = 0.25
"""The share of the jobs in which hosts lack ``--stop-grace``."""
SAVE_SECS = ((1, 40), (24, 50), (1, 100), (1, 100), (1, 40, 118), (1, 140), (1, 1, 1, 1, 598))
"""A job's hosts draw from one of these. Only the fence holds the next world if all other hosts have saved quickly."""
PERIODS = (None, None, None, None, 0, 10, 70)
"""The values of the operator's ``--stop-grace``."""


def draw_default_grace(plan, seed, share):
    """Remove ``--stop-grace`` from a share of the plans. This has its own generator, so the others stay the same."""
    rng = random.Random(f"grace {seed}")
    if rng.random() >= share:
        return
    plan.has_default_grace = True
    plan.grace = BASE_SECS
    plan.save_secs = rng.choice(SAVE_SECS)
    plan.on_term = rng.choices(("saves", "shares", "ignores"), (8, 5, 1))[0]
    plan.work_secs = max(plan.work_secs, 15)
    if rng.random() < 0.25:
        plan.own_graces = {rng.randrange(len(plan.sizes)): rng.choice((6, 30, 60))}


def _draw_period(job):
    secs = job.rng.choice(PERIODS)
    return {} if secs is None else {"stop_grace": secs}


def restart(job, node):
    faults.send_request(job, actions.restart_run, **_draw_period(job))


def abort(job, node):
    faults.send_request(job, actions.abort_run, **_draw_period(job))


def shorten(job, node):
    action = actions.abort_run if job.ending else actions.restart_run
    faults.send_request(job, action, stop_grace=job.rng.choice((0, 10, 70)))


def exclude(job, node):
    job.outages.excluded.add(node.name)
    if faults.send_request(job, actions.exclude_host, host=node.name):
        job.later(job.rng.choice((0.1, 2, 15)), job.add_node, f"{node.name}+", node.size, None)


def grow(job, node):
    """Add a host, which restarts a world that has room for it."""
    job.add_node(f"new-{len(job.hosts)}", job.plan.options["rank-multiple"], None)
    job.run_for(4)


def signal_job(job, node):
    for each in job.hosts[:]:
        if each.is_present:
            job.inject(faults.signal_agent, each)


def freeze_for_long(job, node):
    """Freeze an agent until its guardian has had to end a granted period."""
    faults.freeze_agent(job, node, job.rng.choice((70, 170)))


def lose_host_and_controller(job, node):
    """Make the next controller fence a host that it knows only from the run record."""
    if node is not job.launcher:
        job.inject(job.rng.choice((faults.kill_agent, faults.freeze_agent)), node)
    job.inject(faults.crash_controller, node)


STOP_WEIGHTS = {restart: 6, faults.signal_agent: 5, exclude: 2, abort: 2, faults.signal_all_processes: 2, signal_job: 1}
LOSS_WEIGHTS = {faults.kill_agent: 3, faults.cut_power: 3, faults.reset_link: 2, faults.crash_rank: 2}


def _weigh_stops(job):
    plan = job.plan
    can_grow = plan.nnodes[1] > len(plan.sizes) if plan.nnodes else "max-ranks" in plan.options
    return STOP_WEIGHTS | {grow: 12 * can_grow}


def _weigh_faults(job):
    weights = faults.WEIGHTS | {faults.cut_power: 8, shorten: 12, abort: 4, freeze_for_long: 4}
    if job.plan.has_failover:
        weights[lose_host_and_controller] = 20
    if job.plan.has_outages:
        weights |= {fault: 3 * weight for fault, weight in faults.OUTAGE_WEIGHTS.items()}
    return weights


def _wait_for_fault(job):
    """Aim at the frames that begin a stop, or at a time at which only a longer period keeps the ranks alive."""
    if job.rng.random() < 0.4:
        job.run_until(lambda: job.rng.random() < 0.1, 1)
    else:
        job.run_for(job.rng.choice((0.5, 8, 28, 36, 36, 90)))


def inject_faults(job):
    rng = job.rng
    for _ in range(rng.choice((1, 1, 2))):
        work_left = job.work_left
        job.run_until(lambda work_left=work_left: job.work_left < work_left or job.ending)
        job.run_for(rng.uniform(0, 4))
        if rng.random() < 0.3:
            # A planned stop that follows a loss must not prolong the wait for the lost host.
            job.inject_any(LOSS_WEIGHTS | (faults.OUTAGE_WEIGHTS if job.plan.has_outages else {}))
            job.run_for(rng.choice((0, 3, 15, 15)))
            if rng.random() < 0.5:
                continue
        if job.plan.has_failover and rng.random() < 0.25:
            job.inject_any({faults.hang_disk: 1})
        job.inject_any(preemptions.WEIGHTS if job.plan.has_preemptions and rng.random() < 0.5 else _weigh_stops(job))
        for _ in range(rng.choice((0, 1, 1, 2))):
            _wait_for_fault(job)
            saving = [node for node in job.hosts if node.alive and node.stop_secs > BASE_SECS]
            job.inject_any(_weigh_faults(job), saving if rng.random() < 0.7 else ())
