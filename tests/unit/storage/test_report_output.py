"""The end of a rank's output, as it is stored in a report."""

import tempfile
from pathlib import Path

from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.negotiation import DEFAULT_OPTIONS
from flodl_tw.core.wire.requests import OutputChunk, encode_base64
from flodl_tw.storage.report_reader import read_report
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import InMemoryTestCase, window


class ReportOutputTests(InMemoryTestCase):
    def store_output(self, offset, data):
        """Fail a run whose host uploads its output from ``offset``, and return the report's lines."""
        history = Path(self.enterContext(tempfile.TemporaryDirectory()))
        harness = ClockedController(window(target_ranks=1), history=history, after_run=AfterRun.REARM)
        host = harness.dial()
        host.send(host.talk.hello(make_hello("a"), DEFAULT_OPTIONS))
        harness.turn()
        host.messages()
        host.send(host.talk.encode_exit(0, 1))
        host.send(host.talk.encode_extension(OutputChunk(0, 0, offset, encode_base64(data))))
        host.hang_up()
        harness.turn()
        return read_report(next(history.glob("*.report")), self.fail).rounds[0].output

    def test_cut_first_line_is_dropped_because_it_may_start_inside_a_secret(self):
        line = b"api_key=correct-horse-battery\n"
        offset = line.index(b"horse")
        self.assertEqual(self.store_output(offset, line[offset:] + b"step 2\n"), ("step 2",))

    def test_complete_first_line_is_kept(self):
        self.assertEqual(self.store_output(0, b"step 1\nstep 2\n"), ("step 1", "step 2"))
