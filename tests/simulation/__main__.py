"""Run simulated jobs, and print the seed of each that violates a guarantee. A single run also prints its trace."""

import argparse
import sys
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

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


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--jobs", type=int, help="the number of processes")
    options = parser.parse_args()
    seeds, totals = range(options.seed, options.seed + options.runs), Counter(violations=0)
    with ProcessPoolExecutor(options.jobs) as pool:
        for seed, (violations, counts, trace) in zip(seeds, pool.map(play, seeds, chunksize=20), strict=True):
            totals.update(counts, violations=bool(violations))
            if options.runs == 1:
                print(trace)
            if violations:
                print(f"seed {seed}: {'; '.join(violations)}", flush=True)
    print(f"{options.runs} schedules:", ", ".join(f"{count} {name}" for name, count in totals.items()))
    return bool(totals["violations"])


if __name__ == "__main__":
    sys.exit(main())
