"""The controller's work per host after a fault must not grow with the world.

Each test runs a simulated job at two sizes and counts the calls to every function. It compares the functions one by
one, because at these sizes a quadratic rule is still a small part of the total. A burst reveals work that is
repeated for each message, and a scenario without one reveals work that is repeated in each reactor turn.

To measure CPU time in a large job, use ``python -m benchmarks.scale``.
"""

from __future__ import annotations

import sys
import tempfile
import unittest
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from unittest import mock

from flodl_tw.controller import failover
from flodl_tw.controller.host_examiner import REPLY_SECS
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.rank_set import RankSet
from flodl_tw.core.wire.rank_errors import RankError
from tests.support.large_job.errors import Backend
from tests.support.large_job.host import Host
from tests.support.large_job.memory import run_in_memory
from tests.support.large_job.meters import CallMeter
from tests.support.large_job.scenarios import FAULTS, RAISED, Culprits, Fault, Scenario

SMALL, LARGE = 4, 16
MAX_GROWTH = 1.5
"""The calls per host of a quadratic function grow by a factor of ``LARGE / SMALL``."""
MAX_EXTRA_CALLS = 4
"""Per host and function, for paths that depend on the order in which the hosts report."""
KEY_CACHE = "_keyed_hmac"
"""Its cache holds the keys of the small world only. It runs at most once for each frame, and those are counted."""


def clear_caches() -> None:
    """Clear every ``functools`` cache in ``core``, so that the counts do not depend on earlier jobs."""
    for name, module in list(sys.modules.items()):
        if name.startswith("flodl_tw.core."):
            for value in vars(module).values():
                if hasattr(value, "cache_clear"):
                    value.cache_clear()


class ScalingTests(unittest.TestCase):
    def count_calls_per_host(self, name: str, hosts: int) -> dict[str, float]:
        clear_caches()
        meter = CallMeter()
        with tempfile.TemporaryDirectory() as directory:
            result = run_in_memory(Scenario.parse(name), hosts, Path(directory), meter)
        self.assertEqual(result.problems, (), f"with {hosts} hosts")
        return {function: count / hosts for function, count in meter.count_package_calls().items()}

    def assert_linear(self, name: str) -> None:
        small, large = (self.count_calls_per_host(name, hosts) for hosts in (SMALL, LARGE))
        grown = [
            f"{small.get(function, 0):8.1f} {calls:8.1f}  {function}"
            for function, calls in sorted(large.items(), key=lambda item: -item[1])
            if calls > MAX_GROWTH * small.get(function, 0) + MAX_EXTRA_CALLS and not function.endswith(KEY_CACHE)
        ]
        if grown:
            self.fail("\n".join([f"calls per host in {name}, with {SMALL} and {LARGE} hosts:", *grown]))

    def assert_linear_if_all_raise(self, error: RankError) -> None:
        def inject(hosts: Sequence[Host], backend: Backend) -> Culprits:
            for host in hosts:
                host.fail_ranks(lambda rank: error, 0)
            return Culprits(frozenset(host.name for host in hosts))

        with mock.patch.dict(FAULTS, custom=Fault("", inject, RAISED)):
            self.assert_linear("custom+burst")

    def test_one_rank_raises(self) -> None:
        self.assert_linear("raise")

    def test_one_rank_is_killed(self) -> None:
        self.assert_linear("killed+burst")

    def test_all_ranks_raise(self) -> None:
        self.assert_linear("all-raise+burst")

    def test_hang_timeout(self) -> None:
        self.assert_linear("hang+burst")

    def test_collective_timeout(self) -> None:
        self.assert_linear("timeout+nccl+burst")

    def test_silent_rack_with_waiting_peers(self) -> None:
        self.assert_linear("rack+burst")

    def test_silent_rack_with_failing_peers(self) -> None:
        self.assert_linear("rack-errors+burst")

    def test_gpu_fault(self) -> None:
        self.assert_linear("gpu+nccl+burst")

    def test_all_ranks_detect_a_mismatch(self) -> None:
        self.assert_linear_if_all_raise(
            RankError("RuntimeError", "Detected mismatch between collectives", StackFrame.parse("a.py:1 in f"))
        )

    def test_all_ranks_fail_to_save_a_checkpoint(self) -> None:
        self.assert_linear_if_all_raise(
            RankError(
                "CheckpointException on ranks 8-15",
                "disk full",
                StackFrame("f", "a.py", 1),
                failed_ranks=RankSet.from_ranks(range(8, 16)),
            )
        )

    def test_restart_beside_idle_spares(self) -> None:
        with mock.patch.dict(FAULTS, custom=replace(FAULTS["raise"], has_spares=True)):
            self.assert_linear("custom")

    def test_final_failure(self) -> None:
        self.assert_linear("final")

    def test_restart_with_resume_timeout(self) -> None:
        # A small world saves without a pause.
        with mock.patch.object(failover, "HOSTS_PER_PAUSE", 1):
            self.assert_linear("raise+resume")

    def test_restart_while_clients_poll(self) -> None:
        self.assert_linear("raise+poll+burst")

    def test_busy_controller_names_a_gpu_fault(self) -> None:
        meter = CallMeter(turn_secs=REPLY_SECS + 1)
        with tempfile.TemporaryDirectory() as directory:
            result = run_in_memory(Scenario.parse("gpu+burst"), SMALL, Path(directory), meter)
        self.assertEqual(result.problems, ())
