"""The cost of the step file in rank 0 and in the controller.

The writer of --auto-resume follows steps that copy memory for 40 ms, so that the processor's caches are cold. Its mean
time is compared with the step's. An in-memory controller then receives rank 0's reports in a large world and in one of
two hosts, and must send nothing in response.
"""

from __future__ import annotations

import os
import tempfile
import time
from types import SimpleNamespace

from benchmarks.figures import OURS
from benchmarks.shared import BenchmarkParser, Comparison
from flodl_tw.agent.rank_site.flodl_resume.steps import VARIABLE, StepWriter
from flodl_tw.agent.round.step_reporter import read_step_file
from flodl_tw.core.wire.steps import StepReport
from flodl_tw.testing import ClockedController
from tests.support.in_memory import join_hosts, window

STEP_SECS = 0.04
STEP_BYTES = 16 << 20
BASELINE = "baseline"


def measure_writer(steps: int) -> tuple[float, float]:
    """Return the mean seconds of a write and of a step."""
    handler = SimpleNamespace(on_step_end=lambda args, state, control: control)
    state = SimpleNamespace(global_step=0, max_steps=steps)
    source = bytearray(os.urandom(STEP_BYTES))
    target = bytearray(STEP_BYTES)
    write_secs = 0.0
    step_secs = 0.0
    with tempfile.TemporaryDirectory() as directory:
        os.environ[VARIABLE] = os.path.join(directory, "step.json")
        with StepWriter().watch(SimpleNamespace(callback_handler=handler, state=state)):
            for _ in range(steps):
                started = time.perf_counter()
                while (trained := time.perf_counter()) < started + STEP_SECS:
                    target[:] = source
                state.global_step += 1
                handler.on_step_end(None, state, None)
                write_secs += time.perf_counter() - trained
                step_secs += trained - started
        assert read_step_file(os.environ[VARIABLE]).values == (steps, 0, steps, None)
    return write_secs / steps, step_secs / steps


def measure_controller(hosts: int, reports: int) -> float:
    """Return the controller's CPU seconds for one report."""
    harness = ClockedController(window(target_ranks=hosts))
    peers = join_hosts(harness, hosts)
    while harness.controller.run.phase.value != "training":
        harness.turn()
    for peer in peers:
        peer.messages()
    frames = [peers[0].talk.encode_extension(StepReport(0, 0, step, 0, reports, 0, 1, 1)) for step in range(reports)]
    started = time.process_time()
    for frame in frames:
        peers[0].send(frame)
        harness.turn()
    secs = time.process_time() - started
    steps = harness.controller.build_report().steps
    assert steps is not None
    assert steps.step == reports - 1
    assert not any(peer.messages() for peer in peers)
    return secs / reports


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--runs 1 --steps 5 --hosts 8 --reports 100")
    parser.add_argument("--runs", type=int, default=5, help="repetitions of each measurement")
    parser.add_argument("--steps", type=int, default=250, help="steps in each run")
    parser.add_argument("--hosts", type=int, default=2048, help="hosts in the large world")
    parser.add_argument("--reports", type=int, default=20_000, help="reports in each run")
    options = parser.parse_options()
    table = Comparison()
    for _ in range(options.runs):
        for contender, secs in zip((OURS, BASELINE), measure_writer(options.steps), strict=True):
            table.add("A write, against its step", "ms", contender, 1000 * secs)
        for contender, hosts in ((OURS, options.hosts), (BASELINE, 2)):
            secs = measure_controller(hosts, options.reports)
            table.add(f"A report with {options.hosts:,} hosts, against 2", "ms", contender, 1000 * secs)
    table.print()


if __name__ == "__main__":
    main()
