"""Crashes at every write and send, and seeded sequences of faults. ``ClusterTestCase`` checks the invariants."""

from __future__ import annotations

import os
import random
from signal import SIGTERM

from tests.unit.controller.failover.cluster import FENCE, LEASE, STEP, ClusterTestCase

SEEDS = int(os.environ.get("FAILOVER_SEEDS", "20"))


class MachineTests(ClusterTestCase):
    def play_run(self, crash_at: int) -> None:
        """Form a world, fail a rank, restart and finish, with one crash."""
        self.reset_cluster()
        self.crash_at = crash_at
        self.start_controller(resume_timeout=60)
        a, b = self.add_host("a"), self.add_host("b")
        while None in (a.status, b.status):
            self.assertLess(self.now, 30, crash_at)
            self.advance(STEP)
            if not self.process.is_alive:
                self.start_controller()
            if a.rounds == b.rounds == [0] and len(a.alive) == 2:
                a.exit(1)
            elif a.rounds == b.rounds == [0, 1]:
                a.exit(0, 0)
                b.exit(0, 0)
            if self.record.run is not None:
                self.assertEqual(self.record.run.state.restarts, self.record.run.state.round_number, crash_at)
        self.advance(STEP)
        self.assertEqual([(host.status, host.rounds) for host in self.hosts], [(0, [0, 1])] * 2, crash_at)
        results = [(result.run_id, result.phase.value) for result in self.record.results]
        self.assertEqual((results, self.record.sessions), ([(a.ranks[0].world[0], "done")], ()), crash_at)

    def test_crash_before_and_after_every_write_and_send(self) -> None:
        self.play_run(0)
        self.assertGreater(self.crash_points, 50)
        for crash_at in range(1, self.crash_points + 1):
            self.play_run(crash_at)

    def inject_fault(self, rng: random.Random) -> None:
        host = rng.choice([host for host in self.hosts if host.outcome is None])
        match rng.randrange(10):
            case 0 | 1:
                self.crash_at = self.crash_points + rng.randint(1, 20)
            case 2:
                self.reset_link(host)
            case 3 | 4:
                host.stop_secs = rng.choice((0, 1, 1000))
                host.exit(1)
            case 5:
                host.is_frozen = True
            case 6:
                host.is_partitioned = True
            case 7:
                self.is_disk_hung = True
            case 8 if not host.is_frozen:
                host.agent.handle_signal(SIGTERM)
                self.add_host(f"host-{len(self.hosts)}", persist=True)
            case 9 if self.process.is_alive and rng.random() < 0.3:
                self.current.abort("test", "here")

    def repair(self) -> None:
        self.is_disk_hung = False
        for host in self.hosts:
            host.is_frozen = host.is_partitioned = False
        if not self.process.is_alive:
            self.start_controller()

    def play_seed(self, seed: int) -> None:
        rng = random.Random(seed)
        self.reset_cluster()
        self.start_controller(max_restarts=1000, spare_ranks=8, after_run="rearm")
        for name in "abc":
            self.add_host(name, persist=True)
        for _ in range(30):
            self.advance(rng.choice((0, STEP, STEP, STEP, 1, 1, 2, 3, LEASE)))
            if rng.random() < 0.4:
                self.repair()
            self.inject_fault(rng)
        self.crash_at = 0
        self.repair()
        self.advance(FENCE)
        for name in list(self.current.window.quarantine):
            self.current.include(name, "here")
        deadline = self.now + 120
        while sum(len(host.alive) for host in self.hosts) != 4 or self.current.phase.value != "training":
            self.assertLess(self.now, deadline, "training did not recover")
            self.advance(1)
        self.assertEqual(self.current.state.restarts, self.current.rounds.number)
        lines = [line for host in self.hosts for line in host.lines.output]
        lines += [event.payload.text for event in self.events]
        self.assertEqual([line for line in lines if "protocol" in line or "expected" in line], [])
        # No rank finishes here: an exit with 0 is the response to SIGTERM.
        self.assertEqual([event for event in self.events if getattr(event.payload, "code", None) == 0], [])

    def test_seeded_faults(self) -> None:
        for seed in range(SEEDS):
            try:
                self.play_seed(seed)
            except Exception as error:
                raise AssertionError(f"seed {seed}") from error
