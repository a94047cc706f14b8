"""A wrapper that keeps the stop signal from its program."""

from signal import SIGINT, SIGKILL, SIGTERM

from tests.unit.agent.workers.fake_host import MEGABYTE, FakeHostTestCase


class WrapperTests(FakeHostTestCase):
    def stop(self, *, grace=120, number=SIGTERM, **fields):
        """Stop, at the time 1, a rank that has these fields and a child."""
        self.children.grace = grace
        self.rank = self.start_rank(**fields)
        self.program = self.fork(self.rank, ignores_sigterm=True)
        self.wait(1)
        self.children.stop(number=number)

    def test_shells_processes_get_sigterm_once_and_the_deadline_stays(self):
        self.stop(name="bash")
        self.wait(40)
        self.end(self.rank, 143)
        self.wait(90)
        self.assert_time(self.program.signaled_at, 31)
        self.assertEqual(self.program.signals, [SIGTERM, SIGKILL])
        self.assert_time(self.finished_at, 121)

    def test_known_programs_workers_and_tee_are_kept_until_it_exits(self):
        self.children.get_program = lambda session: self.program.pid
        self.stop(name="bash")
        worker, tee = self.fork(self.program), self.fork(self.rank, name="tee")
        self.wait(60)
        self.assertEqual((self.program.signals, worker.signals, tee.signals), ([SIGTERM], [], []))
        self.end(self.program)
        self.end(self.rank, 143)
        self.wait(15)
        self.assertEqual(worker.signals, [SIGTERM])

    def test_short_or_explicit_period_has_no_second_signal(self):
        for grace, is_explicit in ((30, False), (120, True)):
            self.setUp()
            self.children.is_grace_explicit = is_explicit
            self.stop(name="bash", grace=grace)
            self.wait(130)
            self.assertEqual(self.program.signals, [SIGKILL])

    def test_save_postpones_the_signal(self):
        for name in ("stored", "write_offsets"):
            self.setUp()
            self.stop(name="bash")
            self.program.rates[name] = MEGABYTE
            self.wait(26)
            self.program.rates.clear()
            self.wait(20)
            self.assert_time(self.program.signaled_at, 36, 3)

    def test_traffic_postpones_the_signal_only_if_its_process_has_started_since_the_stop(self):
        self.stop(name="bash")
        self.program.rates = {"written": MEGABYTE, "read_offsets": MEGABYTE}
        self.wait(40)
        self.assert_time(self.program.signaled_at, 31)

        self.setUp()
        self.stop(name="bash")
        self.fork_saver(self.program)
        self.wait(100)
        self.assertEqual(self.program.signals, [])

    def test_other_wrappers_get_no_signal_that_they_could_forward(self):
        self.stop(wait_channel="do_wait", number=SIGINT)
        self.wait(40)
        self.assertEqual((self.rank.signals, self.program.signals), ([SIGINT], [SIGTERM]))

        self.setUp()
        self.children.get_program = lambda session: session + 1
        self.stop(name="uv", number=SIGINT)
        self.wait(40)
        self.assertEqual((self.rank.signals, self.program.signals), ([SIGINT], [SIGTERM]))

    def test_rank_that_is_the_program_keeps_its_workers_and_its_saver(self):
        self.stop(number=SIGINT)
        self.wait(25)
        self.rank.wait_channel = "do_wait"
        self.wait(75)
        self.assertEqual((self.rank.signals, self.program.signals), ([SIGINT], []))
