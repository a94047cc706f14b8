"""The results that a rank's interpreters send, and what the agent concludes from them."""

import sys
from types import SimpleNamespace
from unittest import TestCase
from unittest.mock import Mock, patch

from twisted.internet.task import Clock

from flodl_tw.agent.rank_site import flodl_result
from flodl_tw.agent.rank_site.flodl_result import CRASHED, MAY_HAVE_TRAINED, NOT_DISTRIBUTED
from flodl_tw.agent.round.error_reporter import HIDDEN_CRASH, ErrorReporter
from flodl_tw.agent.workers.monitor import RankMonitor
from flodl_tw.core.wire.rank_errors import RankError

WRAPPER_PID = 7
SILENT = ""
ERROR = RankError("KeyError", "'split'")


class ProgramTestCase(TestCase):
    def setUp(self):
        self.child = Mock(session=WRAPPER_PID, stderr_tail=b"")
        self.monitor = RankMonitor(Clock(), Mock(), {})
        self.monitor.add(0, self.child)

    def start(self, pid=8, kind="rank"):
        probe = self.monitor._create_link()
        probe.pid = pid
        probe.lineReceived(f"{kind}\t0".encode())
        return probe

    def run_programs(self, *results, **options):
        for result in results:
            probe = self.start(**options)
            if result:
                probe.lineReceived(f"result\t{result}".encode())
            probe.connectionLost()


class VerdictTests(ProgramTestCase):
    def test_rank_has_failed_only_if_each_distributed_program_crashed(self):
        for results, expected in (
            ((), False),
            ((NOT_DISTRIBUTED,), False),
            ((CRASHED,), True),
            ((NOT_DISTRIBUTED, CRASHED, CRASHED, NOT_DISTRIBUTED), True),
            ((CRASHED, MAY_HAVE_TRAINED), False),
            ((MAY_HAVE_TRAINED, NOT_DISTRIBUTED, CRASHED), False),
            ((CRASHED, SILENT), False),
            ((SILENT, CRASHED), False),
        ):
            self.setUp()
            self.run_programs(*results)
            self.assertEqual(self.monitor.have_programs_crashed(0), expected, results)

    def test_program_without_a_wrapper_chooses_its_own_status(self):
        self.run_programs(CRASHED, pid=WRAPPER_PID)
        self.assertFalse(self.monitor.have_programs_crashed(0))

    def test_loader_workers_do_not_count(self):
        self.run_programs(CRASHED)
        self.run_programs(MAY_HAVE_TRAINED, SILENT, kind="worker")
        self.assertTrue(self.monitor.have_programs_crashed(0))

    def test_exit_handler_does_not_replace_a_crash(self):
        probe = self.start()
        for result in (CRASHED, MAY_HAVE_TRAINED):
            probe.lineReceived(f"result\t{result}".encode())
        self.assertTrue(self.monitor.have_programs_crashed(0))

    def test_background_program_counts_once_it_has_a_process_group(self):
        background = self.start(pid=9)
        self.run_programs(CRASHED)
        self.assertTrue(self.monitor.have_programs_crashed(0))
        background.lineReceived(b"counters\t\t0/0\t0")
        self.assertFalse(self.monitor.have_programs_crashed(0))

    def test_retry_is_no_helper_of_a_crashed_program_that_is_still_exiting(self):
        self.start().lineReceived(f"result\t{CRASHED}".encode())
        self.run_programs(SILENT)
        self.assertFalse(self.monitor.have_programs_crashed(0))

    def test_unread_retry_is_read_before_the_decision(self):
        self.run_programs(CRASHED)

        def accept():
            probe = self.monitor._create_link()
            probe.transport = Mock(doRead=lambda: probe.lineReceived(b"rank\t0"))

        self.monitor._port = Mock(doRead=accept)
        self.assertFalse(self.monitor.have_programs_crashed(0))

    def test_ended_programs_are_not_kept(self):
        self.run_programs(*[NOT_DISTRIBUTED] * 100)
        self.assertEqual((len(self.monitor._links), len(self.monitor._programs[0]._programs)), (1, 1))


class ReportTests(ProgramTestCase):
    def setUp(self):
        super().setUp()
        self.files = Mock(read_crash=lambda rank: ERROR, read_traceback=lambda rank: None)
        self.errors = []
        self.reporter = ErrorReporter(
            Clock(),
            self.files,
            {},
            lambda child, error: self.errors.append(error),
            lambda rank: 8,
            Mock(),
            self.monitor.have_programs_crashed,
        )
        self.reporter.add(self.child, 0, {}, has_probe=False)
        self.run_programs(CRASHED)

    def test_report_says_that_the_wrapper_exited_with_0(self):
        self.assertTrue(self.reporter.report_hidden_crash(self.child))
        self.assertEqual(self.errors, [ERROR.with_remark(HIDDEN_CRASH)])

    def test_status_stands_if_the_exception_cannot_be_read(self):
        self.files.read_crash = lambda rank: None
        self.assertFalse(self.reporter.report_hidden_crash(self.child))

    def test_old_crash_is_reported_if_a_peer_fails_while_the_wrapper_cleans_up(self):
        self.reporter.report_suspected()
        self.assertEqual(self.errors, [ERROR])

    def test_old_crash_is_not_reported_during_a_retry(self):
        self.start()
        self.reporter.report_suspected()
        self.assertEqual(self.errors, [])


class ExitResultTests(TestCase):
    def find_result(self, modules, child_secs=0.0):
        names = ("torch.distributed.distributed_c10d", "multiprocessing.popen_forkserver")
        with patch.dict(sys.modules), patch.object(flodl_result, "read_child_cpu_secs", lambda: 5 + child_secs):
            for name in names:
                sys.modules.pop(name, None)
            sys.modules.update(modules)
            return flodl_result.find_exit_result(5)

    def test_importing_torch_does_not_make_a_program_distributed(self):
        for backend, expected in ((None, NOT_DISTRIBUTED), ("undefined", NOT_DISTRIBUTED), ("gloo", MAY_HAVE_TRAINED)):
            modules = {"torch.distributed.distributed_c10d": SimpleNamespace(_backend=backend)}
            self.assertEqual(self.find_result(modules), expected)

    def test_children_may_have_trained(self):
        self.assertEqual(self.find_result({}, child_secs=0.02), NOT_DISTRIBUTED)
        self.assertEqual(self.find_result({}, child_secs=1), MAY_HAVE_TRAINED)
        self.assertEqual(self.find_result({"multiprocessing.popen_forkserver": Mock()}), MAY_HAVE_TRAINED)
