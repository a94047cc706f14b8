"""How the coordinator's state affects a run. ``tests/real/flodl`` covers the real program."""

import json
from dataclasses import replace
from unittest.mock import patch

from flodl_tw.core.diagnosis.stderr import parse_stderr_tail
from flodl_tw.core.membership.world import LaunchSettings, RelaySettings
from flodl_tw.core.run.coordinator import CoordinatorSettings
from flodl_tw.core.run.settings import RoundSettings
from flodl_tw.core.wire.extensions import UNNEEDED, CanRestart, Ready, RoundEnded
from flodl_tw.core.wire.messages import Abort, Accept, Reject, WorldFormed
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.testing import ClockedController
from tests.support.in_memory import InMemoryTestCase, join_hosts, window

LAUNCH = LaunchSettings(relay=RelaySettings(True, 5 << 30), rank_resources=True, has_coordinator=True)


class CoordinatedRunTests(InMemoryTestCase):
    def open_window(self, restarts=0):
        settings = replace(
            window(min_rank_start=2, target_ranks=2),
            coordinator=CoordinatorSettings(("/srv/train", "private")),
            rounds=RoundSettings(max_restarts=restarts),
        )
        with patch("flodl_tw.coordinator.service.CoordinatorService"), patch("flodl_tw.server.FORWARDED_CHANNELS", {}):
            self.server = ClockedController(settings)
        self.current = self.server.controller.run

    def form(self, restarts=0):
        self.open_window(restarts)
        self.hosts = join_hosts(self.server, 2)
        self.server.turn()
        self.round = self.current.round
        self.current.coordinators.record_start(self.round, 42)

    def train(self, restarts=0):
        self.form(restarts)
        self.current.coordinators.record_ready(self.round, LAUNCH)
        self.server.turn()
        for host in self.hosts:
            self.assertIsInstance(host.messages()[-1], WorldFormed)
            host.send(host.talk.encode_extension(CanRestart()))

    def exit_cleanly(self, *ranks):
        for rank in ranks:
            host = self.hosts[rank]
            host.send(host.talk.encode_exit(rank, 0) + host.talk.encode_extension(Ready(0)))
        self.server.turn()

    def status(self):
        self.server.turn()
        return json.loads(self.server.http(b"GET /run.json HTTP/1.0\r\n\r\n").partition(b"\r\n\r\n")[2])

    def test_world_is_held_until_the_coordinator_is_ready(self):
        self.form()
        status = self.status()
        self.assertEqual((status["phase"], self.hosts[0].messages()), ("forming", []))
        expected = {"program": "train", "round": 0, "state": "starting", "pid": 42, "exit_code": None, "error": None}
        self.assertEqual(status["coordinator"], expected)
        self.current.coordinators.record_ready(self.round, LAUNCH)
        self.server.turn()
        (formed,) = self.hosts[0].messages()
        self.assertEqual(json.loads(bytes.fromhex(formed.relay_spec_hex))["frame_ceiling_bytes"], 5 << 30)
        self.assertIs(self.hosts[0].talk.envelope["rank_resources"], True)

    def test_formation_wait_includes_the_start_timeout(self):
        self.open_window()
        self.assertEqual(self.server.dial().join().formation_wait_secs, 600 + 120)

    def test_run_is_done_only_after_the_coordinator_exits(self):
        self.train()
        self.exit_cleanly(0, 1)
        self.server.clock.advance(500)
        status = self.status()
        self.assertEqual((status["phase"], status["coordinator"]["state"]), ("training", "finishing"))
        self.assertIsNotNone(status["no_round"])
        self.current.coordinator_exited(self.round, 0, None)
        self.assertEqual(self.status()["phase"], "done")
        self.assertEqual(self.hosts[0].messages(), [Abort(UNNEEDED)])

    def test_host_stays_connected_while_it_waits_for_a_background_save(self):
        self.train()
        self.exit_cleanly(0)
        saving = self.hosts[1]
        saving.send(saving.talk.encode_exit(1, 0))
        self.server.turn()
        self.current.coordinator_exited(self.round, 0, None)
        for _ in range(20):
            self.server.clock.advance(5)
            saving.send(saving.talk.heartbeat())
        saving.send(saving.talk.encode_extension(Ready(0)))
        self.assertEqual((self.status()["phase"], saving.messages()), ("done", [Abort(UNNEEDED)]))

    def test_failure_after_training_is_not_restarted(self):
        self.train(restarts=1)
        self.exit_cleanly(0, 1)
        self.current.coordinator_exited(self.round, 3, "disk full")
        self.assertEqual(self.status()["failure"], "disk full")
        self.assertEqual(self.hosts[0].messages(), [Abort("disk full")])

    def test_stopping_the_controller_while_finishing_fails_the_run(self):
        self.train()
        self.exit_cleanly(0, 1)
        for host in self.hosts:
            host.hang_up()
        self.server.controller.stop()
        self.assertEqual(self.server.state()["phase"], "failed")

    def test_clean_exit_before_a_crash_is_noticed_does_not_prevent_a_restart(self):
        self.train(restarts=1)
        self.exit_cleanly(0)
        self.current.coordinator_exited(self.round, -9, "killed", can_restart=True)
        self.server.turn()
        self.assertIsInstance(self.hosts[0].messages()[0], RoundEnded)
        self.exit_cleanly(1)
        status = self.status()
        self.assertEqual((status["phase"], status["round"], status["joined_hosts"]), ("forming", 1, 2))

    def test_late_coordinator_error_is_added_to_the_failure(self):
        self.train()
        ended = self.server.server.when_over()
        self.hosts[0].reset()
        self.server.turn()
        self.assertNoResult(ended)
        self.current.coordinator_exited(self.round, 1, "another model")
        self.server.turn()
        self.assertRegex(self.successResultOf(ended).failure, "'h0'.*another model")

    def test_ready_with_running_ranks_is_a_protocol_error(self):
        self.train()
        self.hosts[0].send(self.hosts[0].talk.encode_extension(Ready(0)))
        self.assertEqual(self.status()["phase"], "failed")

    def test_probe_evicts_and_refuses_hosts_with_another_model(self):
        self.open_window()
        self.current.window.is_probing_model = True
        early = self.server.dial()
        early.join(host="early", devices=2, model_sig=b"x" * 32)
        self.assertEqual(self.status()["phase"], "waiting")
        self.current.model_probed(b"m" * 32)
        self.assertIn("model-mismatch", early.messages()[0].reason)
        self.assertIsInstance(self.server.dial().join(host="late", model_sig=b"x" * 32), Reject)
        self.assertIsInstance(self.server.dial().join(host="right", devices=2, model_sig=b"m" * 32), Accept)
        self.assertEqual(self.status()["phase"], "forming")

    def test_failed_probe_does_not_block_the_world(self):
        self.open_window()
        self.current.window.is_probing_model = True
        self.server.dial().join(devices=2, model_sig=b"x" * 32)
        self.current.model_probed(None)
        self.assertEqual(self.status()["phase"], "forming")


class MissingCoordinatorTests(InMemoryTestCase):
    def test_only_a_flodl_failure_names_the_option(self):
        panic = (
            b"thread 'main' (7) panicked at src/main.rs:9:5:\n"
            b"connect to 127.0.0.1:29504 failed after 60 attempts\nnote: run with `RUST_BACKTRACE=1`\n"
        )
        for model_sig, error, expected in (
            (None, parse_stderr_tail(panic), True),
            (bytes(32), None, True),
            (bytes(32), RankError("ValueError", "shape"), False),
            (None, None, False),
        ):
            server = ClockedController(window(target_ranks=1))
            host = server.dial()
            host.join(model_sig=model_sig)
            server.turn()
            host.send((host.talk.encode_error_report(0, error) if error else b"") + host.talk.encode_exit(0, 1))
            self.assertEqual("--coordinator" in server.controller.run.failure, expected, error)
