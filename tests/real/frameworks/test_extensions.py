"""Building a C++ extension after the first collective has the startup timeout instead of ``--hang-timeout``."""

import fcntl

from tests.real.frameworks.cases import ExtendedTestCase
from tests.support.full import full_only

SLOW_COMPILER = """#!/bin/sh
case " $* " in *" -c "*) sleep 8;; esac
exec g++ "$@"
"""


class ExtensionTests(ExtendedTestCase):
    def start_build(self, size, directory, options="", **environ):
        (directory / "op.cpp").write_text('extern "C" int answer() { return 42; }\n')
        options += f" --nproc-per-node {size} --hang-timeout 4 --no-python"
        return self.launch(options, *self.program("extension.py", str(directory)), **environ)

    def test_slow_build_is_not_a_hang(self):
        compiler = self.directory / "slow-g++"
        compiler.write_text(SLOW_COMPILER)
        compiler.chmod(0o700)
        # Of two ranks, one compiles and the other waits for the lock file.
        jobs = {size: self.start_build(size, self.create_temp_dir(), CXX=str(compiler)) for size in (1, 2)}
        for size, job in jobs.items():
            self.assertEqual([report["answer"] for report in self.wait_for_reports(job)], [42] * size)

    @full_only
    def test_lock_that_is_never_released_ends_at_the_startup_timeout(self):
        with (self.directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            jobs = [self.start_build(size, self.directory, "--hang-startup-timeout 8") for size in (1, 2)]
            for job in jobs:
                self.assertRegex(self.read_last_lines(job), r"(?s) for ([89]|[0-9]{2,}) s.*extension\.py:")
