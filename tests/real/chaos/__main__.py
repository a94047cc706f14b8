"""Run seeded jobs with real processes and faults. A seed fixes the plan, but not the timing of the processes."""

import argparse
import itertools
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing
from functools import partial

from tests.real.chaos.faults import Injector
from tests.real.chaos.job import Job, start_fork_server
from tests.real.chaos.network import find_skip_reason
from tests.real.chaos.oracle import find_violations, find_violations_so_far
from tests.real.chaos.plan import draw_plan

ISOLATE = ("unshare", "-rn", "sh", "-c", 'ip link set lo up && CHAOS_ISOLATED=1 exec "$@"', "sh")


def enter_network_namespace():
    """Run this command again in a private network namespace, because ``launch`` listens on all interfaces."""
    if os.environ.get("CHAOS_ISOLATED"):
        return
    if not shutil.which("unshare") or subprocess.run([*ISOLATE, "true"]).returncode:
        sys.exit("cannot create a network namespace; install unshare and ip, and enable user namespaces")
    os.execvp(ISOLATE[0], [*ISOLATE, sys.executable, "-m", "tests.real.chaos", *sys.argv[1:]])


def has_fault(seed, kind):
    _, _, faults = draw_plan(seed)
    return any(fault.kind == kind for fault in faults)


def run_seed(seed):
    """Run one job, and return its counts and its report. Keep its directory if it violates a rule."""
    options, behavior, faults = draw_plan(seed, has_outages=not find_skip_reason())
    directory = tempfile.mkdtemp(prefix=f"chaos-{seed}-")
    with closing(Job(directory, options, behavior)) as job:
        injector = Injector(job)
        try:
            job.start()
            injector.run(faults)
            found = find_violations_so_far(job) if injector.is_cut_short else find_violations(job, injector.can_fail)
            violations = injector.violations + found
        except Exception:
            violations = [f"harness error: {traceback.format_exc()}"]
    counts = Counter({f"fault {kind}": count for kind, count in injector.injected.items()})
    counts.update({f"violations, {line.partition(':')[0]}" for line in violations})
    counts.update(injector.outcomes)
    counts["outages that paused ranks"] = int(any("pausing the ranks" in node.log for node in job.nodes))
    counts["jobs finished"] = int(job.is_work_done)
    counts["ranks started"] = len(job.read_records())
    counts["ranks started warm"] = len(job.read_records("forked"))
    if not violations:
        shutil.rmtree(directory, ignore_errors=True)
        return counts, None
    lines = (f"seed {seed} failed; logs are in {directory}", *violations, options, behavior, *faults)
    return counts, "\n  ".join(map(str, lines))


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.real.chaos", description=__doc__)
    parser.add_argument("--runs", type=int, default=200, help="number of consecutive seeds (default: 200)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="first seed (default: random)")
    parser.add_argument("--jobs", type=int, default=6, help="runs in parallel (default: 6)")
    only = partial(parser.add_mutually_exclusive_group().add_argument, dest="only", action="store_const")
    only("--only-outages", const="outage", help="skip the seeds whose jobs have no outage")
    only("--only-preemptions", const="preempt", help="skip the seeds whose jobs have no preemption")
    only("--only-long-stops", const="long-stop", help="skip the seeds whose jobs have --stop-grace")
    args = parser.parse_args()
    if min(args.runs, args.jobs) < 1:
        parser.error("--runs and --jobs must be at least 1")
    enter_network_namespace()
    reason = find_skip_reason()
    warning = f"cannot inject outages, preemptions or long stops, so no job has one: {reason}" if reason else ""
    if warning and args.only:
        sys.exit(warning)
    if warning:
        print(f"WARNING: {warning}", flush=True)
    start_fork_server()
    candidates = (seed for seed in itertools.count(args.seed) if not args.only or has_fault(seed, args.only))
    seeds = list(itertools.islice(candidates, args.runs))
    print(f"seeds {seeds[0]} to {seeds[-1]}", flush=True)
    totals, failures, started_at = Counter(), 0, time.monotonic()
    pool = ThreadPoolExecutor(args.jobs)
    try:
        for future in as_completed(pool.submit(run_seed, seed) for seed in seeds):
            counts, report = future.result()
            totals.update(counts)
            if report:
                failures += 1
                print(report, flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    for name, count in sorted(totals.items()):
        print(f"{count:6} {name}")
    print(f"{failures} of {args.runs} runs failed in {time.monotonic() - started_at:.0f} s")
    if warning:
        print(f"WARNING: {warning}")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
