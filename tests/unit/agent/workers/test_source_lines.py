"""Source lines of a rank's frames."""

import os
import tempfile
import time
import unittest
from pathlib import Path

from flodl_tw.agent.workers.source_lines import add_source_lines
from flodl_tw.core.frames import StackFrame


class SourceLineTests(unittest.TestCase):
    def test_lines_are_read_only_from_regular_files(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        script, pipe = directory / "train.py", directory / "pipe"
        script.write_bytes(b"\xef\xbb\xbfimport time\r\n    time.sleep(9)  # \xff\r\n")
        os.mkfifo(pipe)
        places = ((script, 1), (os.path.relpath(script), 2), (script, 0), (script, 3), (pipe, 1), ("<string>", 1))
        frames = add_source_lines(os.getpid(), [StackFrame("f", str(file), line) for file, line in places])
        self.assertEqual([frame.code for frame in frames], ["import time", "time.sleep(9)  # \ufffd", "", "", "", ""])

    def test_only_a_file_modified_since_the_start_is_marked(self):
        script = Path(self.enterContext(tempfile.TemporaryDirectory()), "train.py")
        script.write_text("step()")
        for modified_at, is_changed in ((999, False), (1001, True), (time.time() + 3600, False)):
            os.utime(script, (0, modified_at))
            (frame,) = add_source_lines(os.getpid(), [StackFrame("f", str(script), 1)], started_at=1000)
            self.assertEqual((frame.code, frame.is_changed), ("step()", is_changed))
