"""Departures, quarantine and fatal exit codes with real agents."""

from __future__ import annotations

import signal

from tests.loopback.agents import SH, AgentTestCase, Command

OPTIONS = ("--interface=127.0.0.1", "--min-rank-start=2", "--target-ranks=2", "--restart-backoff=0")
PRINT = 'echo "rank $RANK in round $TORCHELASTIC_RESTART_COUNT"'
HEALTHY = f"{PRINT}; exec sleep 600"
# In round 0, a SIGTERM to any rank makes all ranks exit with 0. Rank 0 saves until the file "saved" exists.
SAVES = f"""
trap 'touch stop' TERM
{PRINT}
until [ -e stop ]; do sleep 0.2; done
until [ $RANK = 1 ] || [ -e saved ]; do sleep 0.2; done
"""


class FailurePolicyTests(AgentTestCase):
    def start_host(self, port: int, name: str, script: str, log: str = "joined") -> Command:
        agent = self.join(port, name, program=(*SH, script))
        agent.wait_for_log(log)
        return agent

    def check_departure(self, successor: str, log: str, *options: str) -> None:
        port, directory = self.start(*OPTIONS, *options).port, self.create_temp_dir()
        script = f"cd {directory}; {SAVES}"
        leaving, staying = (self.start_host(port, name, script) for name in "ab")
        for agent in (leaving, staying):
            agent.wait_for_output(b"in round 0")
        new = self.start_host(port, successor, script, log)
        leaving.send_signal(signal.SIGTERM)
        staying.wait_for_log("ready for round 1")
        (directory / "saved").touch()
        new.wait_for_output(b"rank 0 in round 1")
        self.assertEqual([agent.wait() for agent in (leaving, staying, new)], [128 + signal.SIGTERM, 0, 0])

    def test_spare_replaces_a_departing_host_whose_peer_exits_first(self) -> None:
        self.check_departure("spare", "joined", "--max-restarts=5", "--spare-ranks=1")

    def test_replacement_with_the_same_name_waits(self) -> None:
        self.check_departure("a", "whether a member is leaving", "--max-preemptions=1")

    def test_failing_host_is_quarantined_until_the_operator_includes_it(self) -> None:
        port = self.start(*OPTIONS, "--max-restarts=5", "--spare-ranks=1").port
        gate = self.create_temp_dir() / "gate"
        fails = f"until [ -e {gate} ]; do sleep 0.1; done; [ $TORCHELASTIC_RESTART_COUNT -gt 2 ] || exit 1; {HEALTHY}"
        bad = self.start_host(port, "bad", fails)
        _, spare = (self.start_host(port, name, HEALTHY) for name in ("good", "spare"))
        gate.touch()
        spare.wait_for_output(b"rank 0 in round 2")
        for name, arguments, expected in (
            ("status", (), b"quarantined: bad:"),
            ("include", ("bad",), b"released 'bad'"),
            ("exclude", ("--reason", "maintenance", "good"), b"restarting without it"),
        ):
            command = self.command(name, f"127.0.0.1:{port}", *arguments)
            self.assertEqual(command.wait(), 0, command.err)
            self.assertIn(expected, command.out)
        bad.wait_for_output(b"rank 1 in round 3")

    def test_fatal_exit_code_ends_a_standalone_run(self) -> None:
        options = ("-n", "1", "--max-restarts=10", "--fatal-exit-codes=2,42")
        command = self.command("run", *options, "--", *SH, "echo started; exit 42")
        self.assertEqual((command.wait(), command.out.count(b"started")), (42, 1))

    def test_invalid_policy_is_a_usage_error(self) -> None:
        for option in ("--fatal-exit-codes=2,0", "--rank-multiple=2"):
            command = self.command("run", "-n", "3", option, "--", "true")
            self.assertEqual(command.wait(), 2)
            self.assertIn(option.partition("=")[0], command.err)
