"""Run simulated jobs, and print the seed of each that violates a guarantee. A single run also prints its trace."""

import argparse
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

from tests.simulation.playing import play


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
