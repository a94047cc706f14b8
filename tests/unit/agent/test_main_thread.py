"""How the probe judges a GPU rank's main thread. The pending calls are real, and the clocks are stand-ins."""

import ctypes
import sys
import threading
from operator import methodcaller
from unittest import TestCase, skipUnless
from unittest.mock import Mock, patch

from flodl_tw.agent.rank_site import flodl_main_thread
from flodl_tw.agent.rank_site.flodl_main_thread import COMPUTING, SPINNING, MainThreadMeter


class MeterTestCase(TestCase):
    def setUp(self):
        self.time = self.enterContext(patch.object(flodl_main_thread, "time"))
        self.time.monotonic.return_value = 0
        self.time.clock_gettime.return_value = 0
        self.meter = MainThreadMeter(threading.get_ident())

    def poll(self, cpu_secs=1, secs=1):
        self.time.monotonic.return_value += secs
        self.time.clock_gettime.return_value += cpu_secs
        return self.meter.poll()


class ThresholdTests(MeterTestCase):
    def setUp(self):
        super().setUp()
        self.call = self.enterContext(patch.object(flodl_main_thread, "_PendingCall")).return_value

    def test_thread_must_use_a_tenth_of_a_core_whether_or_not_it_runs_python(self):
        for has_run, verdict in ((True, COMPUTING), (False, SPINNING)):
            self.call.renew.return_value = has_run
            self.poll()
            self.assertEqual([self.poll(0.11), self.poll(0.09), self.poll(0.4, secs=5)], [verdict, "", ""])

    def test_first_poll_of_a_pause_has_no_verdict(self):
        self.assertEqual([self.poll(), self.poll()], ["", COMPUTING])
        self.meter.reset()
        self.assertEqual([self.poll(), self.poll()], ["", COMPUTING])

    def test_full_queue_gives_no_verdict_until_a_call_has_had_its_interval(self):
        self.call.renew.side_effect = [True, OSError, True, False]
        self.assertEqual([self.poll() for _ in range(4)], ["", "", "", SPINNING])


class UnavailableTests(MeterTestCase):
    def test_no_verdict_without_ctypes(self):
        with patch.dict(sys.modules, ctypes=None):
            self.assertEqual([self.poll(), self.poll()], ["", ""])

    def test_no_verdict_without_the_threads_clock(self):
        self.time.pthread_getcpuclockid = Mock(side_effect=OSError)
        self.assertEqual([self.poll(), self.poll()], ["", ""])


@skipUnless(hasattr(ctypes.pythonapi, "Py_AddPendingCall"), "needs a Python that exports its C API")
class PendingCallTests(MeterTestCase):
    def setUp(self):
        if threading.current_thread() is not threading.main_thread():
            self.skipTest("needs the main thread")
        super().setUp()

    def poll_during_one_call(self, count):
        """Return the verdicts of a thread that polls while this one stays in a single native call."""
        verdicts = []
        start, end = threading.Lock(), threading.Lock()
        start.acquire()
        end.acquire()

        def poll():
            start.acquire()
            verdicts.extend(self.poll() for _ in range(count))
            end.release()

        thread = threading.Thread(target=poll)
        thread.start()
        # No bytecode runs between the two calls.
        list(map(methodcaller("__call__"), (start.release, end.acquire)))
        thread.join()
        return verdicts

    def test_thread_computes_only_if_it_has_returned_to_python(self):
        self.assertEqual(self.poll_during_one_call(3), ["", SPINNING, SPINNING])
        self.assertEqual(self.poll_during_one_call(2), [COMPUTING, SPINNING])

    def test_long_wait_does_not_fill_the_queue(self):
        self.assertEqual(self.poll_during_one_call(400)[1:], [SPINNING] * 399)

    def test_prototypes_of_the_program_are_not_touched(self):
        before = dict(vars(ctypes.pythonapi))
        self.poll_during_one_call(1)
        self.assertEqual(vars(ctypes.pythonapi), before)
