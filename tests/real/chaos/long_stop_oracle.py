"""Checks a job without ``--stop-grace``. Rule 3 of ``oracle`` checks that the next world waits for a long save.

Save
    A save that a planned stop has begun finishes, unless its host loses power.
Next world
    Outside a planned stop, a fault delays the next world only as it does with a grace period of 30 s. During a
    departure, it does so as with two minutes.

The checks import no limit from the code under test.
"""

from collections import Counter

from tests.real.chaos.plan import LONG_SAVE_SECS

BASE_SECS = 30
DEPARTURE_SECS = 120
NOTICE_SECS = 45
"""Covers the time to notice any fault, the fence's margin and a loaded machine. It is far below a longer period."""


def find_max_wait(plan, options):
    """Return the seconds from the fault until the next world, or None if that world may wait for ten minutes."""
    if plan.cause is None:
        return BASE_SECS + NOTICE_SECS
    # Without failover, the guardian of a killed or frozen agent closes the connection once the ranks have exited.
    is_exit_seen = plan.fate is None or (plan.fate in ("kill", "freeze") and not options.resume_timeout)
    if is_exit_seen:
        return LONG_SAVE_SECS - plan.delay + NOTICE_SECS
    return DEPARTURE_SECS + NOTICE_SECS if plan.cause == "departure" else None


def check_long_stop(job, plan, trace):
    """Return the violations, and counts of what could be checked."""
    violations = []
    outcomes = Counter()
    rank = trace.rank
    if plan.cause is not None and plan.fate != "power":
        outcomes["long saves that were checked"] += 1
        if not any(each.pid == rank.pid for each in job.read_records("saved")):
            violations.append(f"save: rank {rank.rank} on {rank.node} did not finish its save of {LONG_SAVE_SECS} s")

    max_secs = find_max_wait(plan, job.options)
    if max_secs is not None:
        outcomes[f"next worlds that were checked {'after' if plan.cause else 'without'} a planned stop"] += 1
        times = [float(each.time) for each in job.read_records() if each.world != rank.world]
        secs = min(times, default=trace.ended_at) - trace.began_at
        job.log(f"next world: due after {max_secs:.1f} s, awaited for {secs:.1f} s")
        if secs > max_secs or not times:
            state = "started" if times else "had not started"
            violations.append(f"next world: it was due after {max_secs:.0f} s, but {state} after {secs:.0f} s")
    return violations, outcomes
