"""What becomes of the processes that ranks leave running."""

from signal import SIGINT, SIGKILL, SIGSEGV, SIGTERM
from unittest.mock import Mock

from flodl_tw.agent.workers import write_watcher
from flodl_tw.agent.workers.leftovers import describe_leftovers
from tests.unit.agent.workers.fake_host import MEGABYTE, FakeHostTestCase


class SuccessTests(FakeHostTestCase):
    def setUp(self):
        super().setUp()
        self.children.keeps_leftovers = self.children.is_success_final = True
        self.children.on_unfinished_writes = Mock()
        self.rank = self.start_rank()

    def test_rank_that_leaves_nothing_ends_at_once(self):
        self.end(self.rank)
        self.wait(0)
        self.assertEqual((self.finished_at, self.logged), (0, []))

    def test_idle_process_is_named_and_gets_no_signal(self):
        self.children.grace = 1
        server = self.fork(self.rank, name="vllm")
        self.end(self.rank)
        self.wait(20)
        self.assert_time(self.finished_at, 10)
        self.assertEqual(server.signals, [])
        self.assertEqual(self.logged, ["no longer waiting for 1 process that the ranks left running (vllm): PID 102"])

    def test_process_that_exits_in_time_is_not_mentioned(self):
        worker = self.fork(self.rank)
        self.end(self.rank)
        self.wait(5)
        self.end(worker)
        self.wait(1)
        self.assert_time(self.finished_at, 5)
        self.assertEqual(self.logged, [])

    def test_every_kind_of_writing_is_awaited(self):
        for name in ("written", "stored", "write_offsets", "read_offsets"):
            for is_detached in (False, True):
                self.setUp()
                saver = self.fork(self.rank, is_detached=is_detached)
                self.end(self.rank)
                self.wait(8)
                saver.rates[name] = MEGABYTE
                self.wait(42)
                saver.rates.clear()
                self.wait(15)
                self.assert_time(self.finished_at, 59, 3)
                self.assertEqual((saver.signals, len(self.logged)), ([], 2))

    def test_monitors_and_computation_are_not_writing(self):
        monitor = self.fork(self.rank, rates={"written": MEGABYTE, "read": MEGABYTE, "stored": 4096, "cpu_secs": 1})
        self.end(self.rank)
        for _ in range(150):
            self.children.bytes_received = monitor.totals.get("written", 0)
            self.wait(0.1)
        self.assert_time(self.finished_at, 10)

    def test_flush_and_blocked_read_of_proc_continue_a_save(self):
        saver = self.fork(self.rank, is_flushing=True)
        self.end(self.rank)
        self.wait(20)
        saver.is_flushing = False
        self.patch(write_watcher, "read_counters", Mock(side_effect=TimeoutError))
        self.wait(20)
        self.assertIsNone(self.finished_at)

    def test_endless_writer_is_left_after_ten_minutes(self):
        saver = self.fork_saver(self.rank)
        self.end(self.rank)
        self.wait(610)
        self.assert_time(self.finished_at, 600)
        self.assertEqual(saver.signals, [])
        self.children.on_unfinished_writes.assert_called_once_with(False)

    def test_process_that_may_not_stay_is_stopped_after_the_wait(self):
        self.children.keeps_leftovers = False
        saver, service = self.fork_saver(self.rank), self.fork(self.rank, is_detached=True)
        self.end(self.rank)
        self.wait(610)
        self.assert_time(saver.signaled_at, 600)
        self.assertEqual((saver.signals, service.signals), ([SIGTERM], []))
        self.children.on_unfinished_writes.assert_called_once_with(True)

    def test_process_is_stopped_if_another_host_then_fails(self):
        self.children.is_success_final = False
        server = self.fork(self.rank)
        self.end(self.rank)
        self.wait(100)
        self.assertEqual((self.finished_at, server.signals), (None, []))
        self.children.stop()
        self.wait(3)
        self.assert_time(self.finished_at, 100, 2)
        self.assertEqual(server.signals, [SIGTERM])

    def test_wait_for_the_result_does_not_count_toward_the_limit(self):
        self.children.is_success_final = False
        self.fork_saver(self.rank)
        self.end(self.rank)
        self.wait(610)
        self.children.is_success_final = True
        self.wait(20)
        self.assertIsNone(self.finished_at)

    def test_stop_of_the_relay_does_not_affect_the_leftovers(self):
        relay, saver = self.start_rank(ignores_sigterm=False), self.fork_saver(self.rank)
        self.end(self.rank)
        self.children.stop(self.child_of[relay.pid])
        self.wait(60)
        self.assertEqual((relay.signals, saver.signals, self.finished_at), ([SIGTERM], [], None))

    def test_second_interrupt_ends_the_wait(self):
        saver = self.fork_saver(self.rank)
        self.end(self.rank)
        self.wait(5)
        self.children.stop(number=SIGINT, is_forwarded=True)
        self.wait(15)
        self.children.stop(number=SIGTERM, is_forwarded=True)
        self.wait(1)
        self.assert_time(saver.signaled_at, 20)

    def test_names_are_escaped_and_limited(self):
        names = ["\x1b[2J\n", *(f"worker-{number}" for number in range(20))]
        line = describe_leftovers([7, *(self.fork(self.rank, name=name).pid for name in names)])
        self.assertTrue(line.isprintable(), line)
        self.assertRegex(line, r"^22 processes .* and 13 more\)$")


class FailureTests(FakeHostTestCase):
    def setUp(self):
        super().setUp()
        self.rank = self.start_rank()

    def stop(self, *, is_last_round):
        self.children.has_round_failed = True
        self.children.can_outlast_grace = is_last_round
        self.children.stop()

    def test_detached_process_is_not_awaited(self):
        self.fork_saver(self.rank, is_detached=True)
        self.end(self.rank, 1)
        self.wait(0)
        self.assertEqual(self.finished_at, 0)

    def test_idle_helper_adds_less_than_two_seconds(self):
        helper = self.fork(self.rank, name="sleep", totals={"written": 100 * MEGABYTE})
        self.end(self.rank, 1)
        self.wait(3)
        self.assertLess(self.finished_at, 1.8)
        self.assertEqual(helper.signals, [SIGTERM])
        self.assertEqual(self.logged, ["terminating 1 process that the ranks left running (sleep)"])

    def test_crash_that_a_wrapper_hides_is_a_failure_too(self):
        self.children.exited = lambda child, code: setattr(child, "has_hidden_crash", True)
        self.fork(self.rank)
        self.end(self.rank, 0)
        self.wait(3)
        self.assertLess(self.finished_at, 1.8)

    def test_saver_that_is_still_importing_gets_ten_seconds(self):
        saver = self.fork(self.rank, rates={"cpu_secs": 1})
        self.end(self.rank, 1)
        self.wait(15)
        self.assert_time(saver.signaled_at, 10)

    def test_saver_is_killed_at_the_deadline_if_a_round_follows(self):
        saver = self.fork_saver(self.rank)
        self.end(self.rank, -SIGSEGV)
        self.stop(is_last_round=False)
        self.wait(40)
        self.assertEqual(saver.signals[0], SIGKILL)
        self.assert_time(saver.signaled_at, 30, 0.2)

    def test_only_the_saver_outlasts_the_last_rounds_grace_period(self):
        stuck, saver = self.start_rank(), self.fork_saver(self.rank, ignores_sigterm=True)
        self.end(self.rank, 1)
        self.stop(is_last_round=True)
        self.wait(30.2)
        self.assertEqual((stuck.signals[-1], saver.signals), (SIGKILL, []))
        self.wait(610)
        self.assert_time(saver.signaled_at, 600)
        self.assertEqual(saver.signals, [SIGTERM, SIGKILL])
        self.assert_time(self.finished_at, 630)

    def test_kill_does_not_wait_for_the_saver(self):
        saver = self.fork_saver(self.rank)
        self.end(self.rank, 1)
        self.stop(is_last_round=True)
        self.children.kill()
        self.wait(0)
        self.assertEqual(saver.signals, [SIGKILL])

    def test_saver_of_a_peer_that_raises_is_awaited_but_a_wrappers_program_is_not(self):
        peer = self.start_rank()
        wrappers = [self.start_rank(ignores_sigterm=False, name=name) for name in ("bash", "python")]
        children = [self.fork_saver(rank) for rank in (peer, *wrappers)]
        self.wait(1)
        self.end(self.rank, 1)
        self.stop(is_last_round=False)
        self.end(peer, 1)
        self.wait(20)
        self.assertEqual([child.signals for child in children], [[], [SIGTERM], [SIGTERM]])

    def test_rank_that_uploads_after_its_exception_gets_no_signal_until_it_is_idle(self):
        self.rank.rates["read"] = MEGABYTE
        self.children.spare(self.child_of[self.rank.pid], self.rank.pid)
        self.stop(is_last_round=True)
        self.wait(50)
        self.rank.rates.clear()
        self.wait(15)
        self.assert_time(self.rank.signaled_at, 59, 3)


class StopTests(FakeHostTestCase):
    def setUp(self):
        super().setUp()
        self.children.grace = 600
        self.rank = self.start_rank()

    def test_saver_that_starts_at_the_signal_is_awaited_but_an_older_loop_is_not(self):
        loop = self.fork_saver(self.rank)
        self.wait(1)
        self.children.stop()
        self.wait(1)
        saver, command = self.fork(self.rank), self.fork(loop)
        self.end(self.rank, 143)
        self.wait(8)
        saver.rates["stored"] = MEGABYTE
        self.wait(100)
        self.assertEqual((saver.signals, loop.signals, command.signals), ([], [SIGTERM], [SIGTERM]))

    def test_idle_process_that_starts_at_the_signal_gets_sigterm_but_no_other_gets_a_second(self):
        program = self.fork(self.rank, ignores_sigterm=True)
        self.wait(1)
        self.children.stop()
        helper = self.fork(self.rank)
        self.end(self.rank, -SIGTERM)
        self.wait(1)
        uploader = self.fork(program)
        self.wait(20)
        self.assert_time(helper.signaled_at, 11)
        self.assertEqual((program.signals, uploader.signals), ([SIGTERM], []))

    def test_program_of_a_wrapper_that_a_signal_has_killed_gets_sigterm_at_once(self):
        program = self.fork_saver(self.rank)
        self.end(self.rank, -SIGTERM)
        self.wait(0)
        self.assertEqual(program.signals, [SIGTERM])
