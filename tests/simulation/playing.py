"""Plays one seed. A pool's worker that is not forked can import this module, but not ``__main__``."""

import traceback

from tests.simulation import rules
from tests.simulation.job import SimulationTestCase


def play(seed):
    job = SimulationTestCase()
    job.setUp()
    try:
        violations = job.play_seed(seed)
        result = "unfinished" if job.ending is None else "failed" if job.ending.failure else "done"
        counts = {result: 1, "worlds": len(job.worlds), "faults": sum("FAULT" in line for line in job.trace)}
        counts["with an excused host"] = any(rules.is_excused(job, node) for node in job.hosts)
        counts["with outages"] = job.plan.has_outages
        counts["with preemptions"] = job.plan.has_preemptions
        counts["without --stop-grace"] = job.plan.has_default_grace
        counts |= dict.fromkeys(sorted(job.graces.checked), 1)
        counts |= dict.fromkeys(sorted(job.outages.excuses), 1)
        return violations, counts, job.describe()
    except Exception:
        return [traceback.format_exc(-3)], {}, job.describe()
    finally:
        job.stop_agents()
