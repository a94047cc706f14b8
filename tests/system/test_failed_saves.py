"""Which ranks a launcher names after a stop, when each Python rank ends in a different way."""

import re
import shlex
import signal
import sys

from tests.loopback.agents import AgentTestCase
from tests.loopback.process import until

PROGRAM = """\
import atexit, ctypes, os, resource, signal, sys, time
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
signal.signal(signal.SIGTERM, signal.default_int_handler)
rank = int(os.environ["RANK"])
try:
    os.mkdir(f"{os.path.dirname(__file__)}/up{rank}")
    while True:
        time.sleep(0.1)
except KeyboardInterrupt:
    exec(sys.argv[1 + rank])
"""
FAILURES = {
    "open('/dev/full', 'wb', buffering=0).write(b'x')": "No space left",
    "raise ValueError('https://me:hunter2secret@store')": "ValueError",
    "try: 1 / 0\nexcept Exception: sys.exit(2)": "ZeroDivisionError",
    "ctypes.string_at(0)": "crash",
    "os.abort()": "crash",
}
ORDINARY = (
    "pass",
    "raise",
    "sys.exit(1)",
    "sys.exit('saved')",
    "raise SystemExit(130)",
    "os._exit(1)",
    "try: 1 / 0\nexcept Exception: sys.exit(143)",
    "atexit.register(os.abort)",
    "raise RuntimeError('Connection closed by peer')",
)


class FailedSaveTests(AgentTestCase):
    def check(self, script):
        home = self.create_temp_dir()
        (home / "train.py").write_text(PROGRAM)
        endings = [*FAILURES, *ORDINARY]
        line = script.format(shlex.join([sys.executable, str(home / "train.py"), *endings]))
        options = (
            "--standalone",
            f"--nproc-per-node={len(endings)}",
            f"--log-dir={home}",
            "--redirects=2",
            "--no-python",
        )
        job = self.command("launch", *options, "sh", "-c", line, environ={"HOME": str(home)})
        until(lambda: len(list(home.glob("up*"))) == len(endings), "the ranks to start")
        job.send_signal(signal.SIGTERM)
        self.assertEqual(job.wait(), 143)
        warnings = sorted(re.findall(r"rank (\d+) failed during the stop(.*)", job.err))
        self.assertEqual([int(rank) for rank, _ in warnings], list(range(len(FAILURES))), job.err)
        for (_, text), expected in zip(warnings, FAILURES.values(), strict=True):
            self.assertIn(expected, text)
            self.assertNotIn("hunter2secret", text)

    def test_python_ranks(self):
        self.check("exec {}")

    def test_wrapper_that_dies_before_its_program(self):
        self.check("{}; echo finished")

    def test_wrapper_that_hides_the_exit_code(self):
        self.check("trap 'kill $!; wait $!; exit 0' TERM; {} & wait")
