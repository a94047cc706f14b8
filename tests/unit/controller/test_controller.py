"""Operator start, --after-run modes and controller shutdown."""

from __future__ import annotations

import time
from typing import Any

from twisted.logger import LogLevel

from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.messages import Abort, Accept, RankExited, encode_join
from flodl_tw.testing import ClockedController, FakeDial, SimulatedClient, make_hello
from tests.support.in_memory import HYBRID, MANUAL, TOKEN, InMemoryTestCase, join_hosts, window

START = b"POST /start HTTP/1.1\r\nHost: localhost:29500\r\n\r\n"


def kinds(peer: FakeDial) -> list[str]:
    """Return the type names of the messages received since the last call."""
    return [type(message).__name__ for message in peer.messages()]


class OperatorStartTests(InMemoryTestCase):
    def test_start_with_quorum_forms_the_world_immediately(self) -> None:
        for mode in (MANUAL, HYBRID):
            harness = ClockedController(window(start_mode=mode))
            (peer,) = join_hosts(harness, 1)
            harness.turn()
            self.assertEqual(harness.state()["phase"], "staging")
            self.assertTrue(harness.http(START).startswith(b"HTTP/1.1 200 "))
            self.assertEqual(kinds(peer), ["WorldFormed"])
            state = harness.state()
            self.assertEqual((state["phase"], state["start_armed"]), ("training", True))

    def test_start_request_survives_losing_quorum(self) -> None:
        harness = ClockedController(window(min_rank_start=2, start_mode=MANUAL))
        peers = join_hosts(harness, 2)
        harness.turn()
        harness.controller.run.arm("127.0.0.1")
        peers[0].reset()
        harness.turn()
        state = harness.state()
        self.assertEqual((state["phase"], state["start_armed"], state["joined_ranks"]), ("waiting", True, 1))
        harness.clock.advance(100)
        self.assertEqual(harness.state()["phase"], "waiting")
        harness.dial().join(host="again")
        harness.turn()
        state = harness.state()
        self.assertEqual((state["phase"], state["start_armed"]), ("training", True))

    def test_log_describes_the_window_for_each_start_mode(self) -> None:
        for mode, fragment in ((MANUAL, "held"), (HYBRID, "open for 5 min")):
            self.clear_log()
            ClockedController(window(start_mode=mode))
            self.line("join window", fragment, "maximum join timeout of 10 min", mode.value)

    def test_armed_without_a_quorum_until_the_cap_fails_and_stays_armed(self) -> None:
        harness = ClockedController(window(min_rank_start=2, start_mode=MANUAL))
        peers = join_hosts(harness, 2)
        harness.controller.run.arm("127.0.0.1")
        peers[0].reset()
        harness.clock.advance(600)
        state = harness.state()
        self.assertEqual((state["phase"], state["start_armed"]), ("failed", True))

    def test_start_after_formation_is_ignored(self) -> None:
        harness = ClockedController(window(target_ranks=1, start_mode=HYBRID))
        join_hosts(harness, 1)
        harness.turn()
        harness.controller.run.arm("127.0.0.1")
        self.assertFalse(harness.state()["start_armed"])

    def test_join_right_after_start_is_refused(self) -> None:
        harness = ClockedController(window(start_mode=MANUAL))
        join_hosts(harness, 1)
        harness.turn()
        harness.controller.run.arm("127.0.0.1")
        self.assertTrue(harness.dial().join(host="late").reason.startswith("window-closed: "))


class AfterRunTests(InMemoryTestCase):
    def ends(self, harness: ClockedController) -> list[str]:
        """Return a list that receives the current run's result."""
        ended: list[str] = []
        harness.server.when_over().addCallback(lambda end: ended.append(end.phase.value))
        return ended

    def play(
        self, harness: ClockedController, *, code: int = 0, host: str = "a", token: bytes | None = None
    ) -> FakeDial:
        peer = harness.dial(token=token)
        self.assertIsInstance(peer.join(host=host), Accept)
        harness.turn()
        self.assertEqual(kinds(peer), ["WorldFormed"])
        peer.send(peer.talk.encode_exit(0, code))
        peer.hang_up()
        harness.turn()
        return peer

    def test_finished_run_keeps_its_status_and_notifies_waiters_once(self) -> None:
        for code, outcome in ((0, "done"), (3, "failed")):
            for after_run in (AfterRun.EXIT, AfterRun.HOLD):
                harness = ClockedController(window(target_ranks=1), after_run=after_run)
                ends = self.ends(harness), self.ends(harness)
                self.play(harness, code=code)
                state = harness.state()
                harness.clock.advance(10_000)
                harness.http(START)
                self.assertEqual(ends, ([outcome], [outcome]))
                self.assertEqual(self.ends(harness), [outcome])
                self.assertEqual(harness.state(), state)
                self.assertEqual((state["phase"], state["joined_hosts"]), (outcome, 1))
                self.assertTrue(harness.dial().join(host="late").reason.startswith("window-closed: "))

    def test_when_over_waits_for_the_last_connection(self) -> None:
        harness = ClockedController(window(target_ranks=2), after_run=AfterRun.EXIT)
        ended = self.ends(harness)
        slow = harness.dial(reads=False)
        slow.join(host="slow")
        other = harness.dial()
        other.join(host="other")
        harness.turn()
        other.reset()
        harness.turn()
        self.assertEqual((harness.state()["phase"], ended), ("failed", []))
        harness.clock.advance(2)
        harness.turn()
        self.assertEqual(ended, ["failed"])

    def test_empty_window_timeout_fires_when_over(self) -> None:
        harness = ClockedController(window(), after_run=AfterRun.EXIT)
        ended = self.ends(harness)
        harness.clock.advance(600)
        self.assertEqual(ended, ["failed"])
        self.assert_idle(harness)

    def test_rearm_opens_a_window_when_the_last_connection_closes(self) -> None:
        harness = ClockedController(window(min_rank_start=2, start_mode=MANUAL), after_run=AfterRun.REARM)
        peers = join_hosts(harness, 2)
        harness.dial().join(host=" ")
        harness.clock.advance(50)
        harness.http(START)
        self.assertEqual((harness.state()["phase"], harness.controller.run.window.refused), ("training", 1))
        for rank, peer in enumerate(peers):
            peer.messages()
            peer.send(peer.talk.encode_exit(rank))
        peers[0].hang_up()
        harness.turn()
        self.assertEqual(harness.state()["phase"], "training")
        peers[1].half_close()
        harness.clock.advance(0)
        self.assertEqual(
            harness.state(),
            {
                "phase": "waiting",
                "joined_ranks": 0,
                "joined_hosts": 0,
                "min_rank_start": 2,
                "target_ranks": None,
                "window_remaining_secs": 300,
                "cap_remaining_secs": 600,
                "start_mode": "manual",
                "start_armed": False,
                "members": [],
            },
        )
        self.assertEqual(harness.controller.run.window.refused, 0)

    def test_rearm_resets_deadlines(self) -> None:
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM)
        self.play(harness)
        harness.clock.advance(200)
        self.play(harness)
        harness.clock.advance(599.999)
        self.assertEqual(harness.state()["phase"], "waiting")
        self.assertEqual(harness.state()["cap_remaining_secs"], 0)
        harness.clock.advance(0.001)
        # The run failed, and the next window is open.
        self.assertEqual(harness.state()["cap_remaining_secs"], 600)
        self.line("closed empty", "quorum not met: 0 of 1")

    def test_each_run_has_a_fresh_salt_under_open_admission_and_the_token_otherwise(self) -> None:
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM)
        salts = [self.play(harness).talk.salt for _ in range(3)]
        self.assertEqual(len({*salts, harness.controller.run.session_salt}), 4)
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM, token=TOKEN)
        worlds = []
        for _ in range(3):
            peer = self.play(harness, token=TOKEN)
            self.assertEqual(harness.controller.run.session_salt, TOKEN)
            worlds.append(peer.talk.envelope["salt"])
        self.assertEqual(len({*worlds, TOKEN.hex()}), 4)

    def test_late_frames_do_not_affect_the_next_run(self) -> None:
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM, token=TOKEN)
        old = harness.dial(token=TOKEN, reads=False)
        old.join(host="a")
        harness.turn()
        old.messages()
        old.send(old.talk.encode_exit(0))
        old.half_close()  # The connection outlives its run.
        harness.turn()
        self.assertEqual(harness.state()["phase"], "waiting")
        new = harness.dial(token=TOKEN)
        self.assertIsInstance(new.join(host="a"), Accept)
        harness.turn()
        self.assertEqual(kinds(new), ["WorldFormed"])
        run = harness.controller.run
        before = harness.state()
        self.clear_log()
        for late in (old.talk.encode_exit(0, 9), old.talk.hello(make_hello("a"))[4:], b"rubbish"):
            old.send(late)
        old.reset()
        harness.turn()
        self.assertIs(harness.controller.run, run)
        self.assertEqual(harness.state(), before)
        self.assertEqual((before["phase"], new.messages(), new.closed), ("training", [], False))
        self.assertEqual(self.lines(), [])

    def test_signed_exit_frame_is_not_accepted_as_a_hello(self) -> None:
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM, token=TOKEN)
        self.play(harness, token=TOKEN)
        late = harness.dial(token=TOKEN)
        late.send(SimulatedClient(token=TOKEN).hello(make_hello())[:4] + encode_join(TOKEN, 4, RankExited(0, 9)))
        (response,) = late.messages()
        self.assertTrue(response.reason.startswith("not-a-hello: "), response)

    def test_hello_split_across_a_rearm_joins_the_new_run(self) -> None:
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM)
        early = harness.dial("10.0.0.9")
        complete = early.talk.hello(make_hello("early"))
        early.send(complete[:20])
        self.play(harness)
        early.send(complete[20:])
        self.assertEqual(early.messages()[0].ranks, (0,))
        self.assertEqual(early.talk.salt, harness.controller.run.session_salt)
        harness.turn()
        self.assertEqual(kinds(early), ["WorldFormed"])

    def test_hello_during_abort_is_refused(self) -> None:
        harness = ClockedController(window(target_ranks=2), after_run=AfterRun.REARM)
        slow, other = harness.dial(reads=False), harness.dial()
        slow.join(host="slow")
        other.join(host="other")
        harness.turn()
        other.reset()
        harness.turn()
        response = harness.dial().join(host="other")
        self.assertTrue(response.reason.startswith("window-closed: "), response)
        self.assertIn("failed", response.reason)
        harness.clock.advance(2)
        harness.turn()
        self.assertIsInstance(harness.dial().join(host="other"), Accept)

    def test_rearm_does_not_leak_timers(self) -> None:
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM)
        for _ in range(20):
            self.play(harness)
        self.assertEqual(len(harness.front), 0)
        harness.clock.advance(20)
        self.assertEqual(len(harness.clock.getDelayedCalls()), 1)


class FailureLogLevelTests(InMemoryTestCase):
    EMPTY_WINDOW = "closed empty: "

    def test_stopping_an_empty_window_logs_at_info(self) -> None:
        ClockedController(window()).controller.stop()
        self.line(self.EMPTY_WINDOW + "the controller was stopped", level=LogLevel.info)
        self.assertEqual(self.lines(LogLevel.warn), [])

    def test_rearming_an_empty_window_logs_at_info(self) -> None:
        harness = ClockedController(window(), after_run=AfterRun.REARM)
        harness.clock.advance(600)
        harness.turn()
        self.line(self.EMPTY_WINDOW + "quorum not met: 0 of 1 rank joined", level=LogLevel.info)
        self.assertEqual(self.lines(LogLevel.warn), [])

    def test_aborting_an_empty_window_logs_at_info(self) -> None:
        ClockedController(window()).controller.run.abort("tried", "127.0.0.1")
        self.line("the run was aborted by the operator: tried", level=LogLevel.info)

    def test_failure_affecting_hosts_or_exit_status_logs_an_error(self) -> None:
        def joined(harness: ClockedController) -> None:
            harness.dial().join()
            harness.controller.stop()

        def left(harness: ClockedController) -> None:
            peer = harness.dial()
            peer.join()
            peer.hang_up()
            harness.clock.advance(600)

        def refused(harness: ClockedController) -> None:
            harness.dial().join(devices=0)
            harness.clock.advance(600)

        def awaited(harness: ClockedController) -> None:
            harness.clock.advance(600)

        for scenario, after_run in (
            (joined, AfterRun.EXIT),
            (left, AfterRun.REARM),
            (refused, AfterRun.REARM),
            (awaited, AfterRun.EXIT),
        ):
            with self.subTest(scenario.__name__):
                self.clear_log()
                scenario(ClockedController(window(min_rank_start=2), after_run=after_run))
                self.line("the run has failed: ", level=LogLevel.error)


class RearmedClockTests(InMemoryTestCase):
    def test_immediate_rearm_reschedules_the_window_deadline(self) -> None:
        harness = ClockedController(
            window(join_timeout=20, max_join_timeout=400, max_rejects=1), after_run=AfterRun.REARM
        )
        harness.clock.advance(30)
        for host in "ab":
            harness.dial().join(host=host, devices=0)
        harness.turn()
        self.assertEqual(harness.state()["window_remaining_secs"], 20)
        harness.dial().join()
        harness.clock.advance(20)
        harness.turn()
        self.assertEqual(harness.state()["phase"], "training")


class ClockTests(InMemoryTestCase):
    def test_wall_clock_jump_does_not_move_deadlines(self) -> None:
        for step in (-86_400.0, 86_400.0):
            harness = ClockedController(window(min_rank_start=2))
            join_hosts(harness, 1)
            harness.clock.advance(100)
            before = harness.state()
            wall = time.time()
            self.patch(time, "time", lambda moment=wall + step: moment)
            harness.turn()
            self.assertEqual(harness.state(), before)
            self.assertEqual(before["window_remaining_secs"], 200)
            harness.clock.advance(499.5)
            self.assertEqual(harness.state()["phase"], "waiting")
            harness.clock.advance(0.5)
            self.assertEqual(harness.state()["phase"], "failed")

    def test_float_rounding_does_not_cause_a_timer_loop(self) -> None:
        harness = ClockedController(window(join_timeout=60, max_join_timeout=60), after_run=AfterRun.REARM)
        harness.clock.advance(16.1)
        harness.controller.run.abort("enough", "127.0.0.1")
        harness.turn()
        run, evaluations = harness.controller.run, 0
        evaluate = run.evaluate

        def watched() -> None:
            nonlocal evaluations
            evaluations += 1
            # Fail instead of looping forever.
            assert evaluations < 10
            evaluate()

        self.patch(run, "evaluate", watched)
        # 16.1 + 60 - 16.1 is less than 60.
        harness.clock.advance(60)
        harness.clock.advance(0.001)
        self.assertEqual((run.phase.value, evaluations), ("failed", 2))

    def test_idle_window_is_evaluated_only_at_its_deadlines(self) -> None:
        harness = ClockedController(window())
        moments: list[float] = []
        evaluate = harness.controller.run.evaluate

        def watched() -> None:
            moments.append(harness.clock.seconds())
            evaluate()

        self.patch(harness.controller.run, "evaluate", watched)
        for _ in range(1400):
            harness.clock.advance(0.5)
        self.assertEqual(moments, [300, 600])


class StopTests(InMemoryTestCase):
    def test_stop_sends_a_pending_abort(self) -> None:
        harness = ClockedController(window(target_ranks=2))
        peers = join_hosts(harness, 2)
        harness.turn()
        for peer in peers:
            peer.messages()
        peers[0].send(peers[0].talk.encode_exit(0, 1))
        harness.controller.stop()
        for peer in peers:
            (abort,) = peer.messages()
            self.assertIn("exited with code 1", abort.reason)

    def stop(self, harness: ClockedController) -> None:
        harness.controller.stop()
        harness.turn()

    def test_every_joined_host_gets_an_abort(self) -> None:
        for settings in (window(min_rank_start=9), window(target_ranks=2)):
            harness = ClockedController(settings)
            peers = join_hosts(harness, 2)
            harness.turn()
            for peer in peers:
                peer.messages()
            self.stop(harness)
            for peer in peers:
                (abort,) = peer.messages()
                self.assertIsInstance(abort, Abort)
                self.assertIn("stopped", abort.reason)
                self.assertTrue(peer.closed)

    def test_stop_just_before_formation_sends_no_world(self) -> None:
        harness = ClockedController(window(target_ranks=2))
        peers = join_hosts(harness, 2)
        self.stop(harness)
        self.assertEqual([kinds(peer) for peer in peers], [["Abort"], ["Abort"]])

    def test_stop_during_abort_sends_no_second_abort(self) -> None:
        harness = ClockedController(window(target_ranks=2))
        slow, other = harness.dial(reads=False), harness.dial()
        slow.join(host="slow")
        other.join(host="other")
        harness.turn()
        slow.messages()
        other.reset()
        harness.turn()
        self.assertEqual(kinds(slow), ["Abort"])
        self.clear_log()
        self.stop(harness)
        self.assertEqual(kinds(slow), [])
        self.assertEqual(self.lines(LogLevel.error), [])

    def test_stop_cancels_all_timers(self) -> None:
        for hosts in (0, 2):
            harness = ClockedController(window(min_rank_start=9))
            join_hosts(harness, hosts)
            harness.server.stopService()
            harness.turn()
            self.assert_idle(harness)

    def test_stopped_controller_opens_no_further_run(self) -> None:
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM)
        (peer,) = join_hosts(harness, 1)
        harness.turn()
        run = harness.controller.run
        self.stop(harness)
        self.assertTrue(peer.closed)
        harness.clock.advance(1000)
        self.assertIs(harness.controller.run, run)
        self.assertEqual(harness.state()["phase"], "failed")

    def test_stop_does_not_change_a_finished_run(self) -> None:
        states: list[dict[str, Any]] = []
        harness = ClockedController(window(target_ranks=1), after_run=AfterRun.HOLD)
        (peer,) = join_hosts(harness, 1)
        harness.turn()
        peer.send(peer.talk.encode_exit(0))
        peer.hang_up()
        harness.turn()
        states.append(harness.state())
        self.stop(harness)
        states.append(harness.state())
        self.assertEqual(states[0]["phase"], "done")
        self.assertEqual(states[0], states[1])
