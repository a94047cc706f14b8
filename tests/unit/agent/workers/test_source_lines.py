"""Source lines of a rank's frames."""

import os
import tempfile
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
