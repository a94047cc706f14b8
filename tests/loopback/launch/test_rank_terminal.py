"""The ranks of ``flodl-tw launch`` in a terminal."""

import fcntl
import os
import struct
import subprocess
import sys
import termios
from contextlib import suppress

from tests.loopback.agents import AgentTestCase
from tests.loopback.process import WAIT, environment, until

DEBUGGED = """
import itertools, pdb, types

class Group:
    _device_types, polls = (), itertools.count()
    def _get_sequence_number_for_group(self):
        os.write(2, b"<poll %d>" % next(self.polls))
        return 1

world = types.SimpleNamespace(pg_names={Group(): "0"}, pg_group_ranks={})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
pdb.set_trace()
sys.exit(0)
"""


class RankTerminalTests(AgentTestCase):
    def start_job(self, program, *options):
        self.console, self.terminal = os.openpty()
        self.addCleanup(os.close, self.console)
        self.addCleanup(os.close, self.terminal)
        os.set_blocking(self.console, False)
        self.resize(91)
        self.screen, self.modes = b"", termios.tcgetattr(self.terminal)
        argv = [sys.executable, "-m", "flodl_tw", "launch", "--standalone", *options, "--no-python", sys.executable]
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.terminal)
        job = subprocess.Popen([*argv, "-c", "import os, sys, tty\n" + program], env=environment({}), **streams)
        self.addCleanup(job.wait)
        self.addCleanup(job.kill)
        return job

    def resize(self, columns):
        fcntl.ioctl(self.console, termios.TIOCSWINSZ, struct.pack("4H", 24, columns, 0, 0))

    def expect(self, text):
        def has_text():
            with suppress(BlockingIOError):
                self.screen += os.read(self.console, 65536)
            return text in self.screen

        until(has_text, repr(text))

    def test_only_unredirected_streams_are_terminals_and_logs_are_unchanged(self):
        logs = self.create_temp_dir()
        job = self.start_job("print(*map(os.isatty, range(3)))", "--nproc-per-node=2", "--tee=1:1", f"--log-dir={logs}")
        self.assertEqual(job.wait(WAIT), 0)
        found = [path.read_bytes() for path in sorted(logs.glob("*/*.out"))]
        self.assertEqual(found, [b"True True True\n", b"True False True\n"])

    def test_lines_keep_their_order_with_a_bar_and_stay_out_of_the_diagnosis(self):
        program = r"""
for n in range(40):
    for stream, text in ((2, b"\r   \r"), (1, b"line %d\n" % n), (2, b"\rbar %d" % n)):
        os.write(stream, text)
input()
os.write(2, b"\nno such dataset\n")
os.write(1, b"goodbye\n")
os._exit(3)
"""
        self.start_job(program)
        self.expect(b"bar 39")
        os.write(self.console, b"\n")
        self.expect(b"message on stderr: no such dataset")
        self.assertIn(b"".join(b"\r   \rline %d\r\n\rbar %d" % (n, n) for n in range(40)), self.screen)

    def test_rank_1_reads_keys_and_follows_the_window_size(self):
        program = "while os.environ['RANK'] == '1': print('width', os.get_terminal_size().columns, input())"
        self.start_job(program, "--nproc-per-node=2")
        os.write(self.console, b"first\n")
        self.expect(b"width 91 first")
        self.resize(57)
        os.write(self.console, b"second\n")
        self.expect(b" second")
        os.write(self.console, b"third\nfourth\n")
        self.expect(b"width 57 fourth")

    def test_modes_and_cursor_are_restored_after_a_kill(self):
        job = self.start_job(r"tty.setraw(0); print('\x1b[?25l'); os.kill(os.getpid(), 9)")
        self.expect(b"\x1b[?25h")
        job.wait(WAIT)
        self.assertEqual(termios.tcgetattr(self.terminal), self.modes)

    def test_exception_after_much_output_is_the_cause(self):
        self.start_job(r"sys.stderr.write('x\n' * 9000); raise ValueError('bad batch')")
        self.expect(b"  <string>:2 in <module>")
        self.expect(b"  ValueError: bad batch")

    def test_traceback_that_rich_wraps_on_stdout_is_the_cause(self):
        lines = "Traceback (most recent call last):", '  File "a.py", line 3, in \nstep', "ValueError: bad \nbatch"
        text = "".join(f"[rank0]: {line}\n" for line in lines) + "Working 10%"
        self.start_job(f"sys.stdout.write({text!r}); sys.exit(1)")
        self.expect(b"  a.py:3 in step")
        self.expect(b"  ValueError: bad batch")

    def test_rank_at_a_pdb_prompt_is_not_hung(self):
        job = self.start_job(DEBUGGED, "--hang-timeout=3")
        self.expect(b"<poll 7>")
        self.assertNotIn(b"no progress", self.screen)
        os.write(self.console, b"continue\n")
        self.assertEqual(job.wait(WAIT), 0)
