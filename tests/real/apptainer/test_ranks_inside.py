"""Only the ranks run inside a container, each in its own."""

import os
import shlex
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM

from flodl_tw.agent.rank_site.sitecustomize import DIRECTORY
from tests.loopback.process import until
from tests.real.apptainer.cases import GRACE, TIMEOUT, ApptainerTestCase, read_name

LAUNCH = f"flodl-tw launch --standalone --nproc-per-node 2 {GRACE}"
BIND = f"--bind {shlex.quote(DIRECTORY)}"


class RanksInsideTests(ApptainerTestCase):
    def use_wrapper(self, command):
        """Start the ranks through a script that gives this command the image, and has no ``exec`` unless it does."""
        wrapper = self.home / "python.sh"
        wrapper.write_text(f'#!/bin/bash\n{command} "$IMAGE" python "$@"\n')
        wrapper.chmod(0o755)
        self.environ["PYTHON_EXEC"] = str(wrapper)

    def test_stop_saves(self):
        for command in (
            "apptainer exec",
            "exec apptainer exec",
            "timeout 1000 apptainer exec",
            "trap 'echo stopping' TERM; apptainer exec",
            "apptainer exec --pid --contain",
            "apptainer exec --writable-tmpfs",
        ):
            with self.subTest(command):
                self.use_wrapper(command)
                self.start(f"{LAUNCH} train.py")
                self.assert_stop_saves(SIGTERM, 128 + SIGTERM)

    def test_interrupt_saves(self):
        self.use_wrapper("apptainer exec")
        self.start(f"{LAUNCH} train.py")
        self.assert_stop_saves(SIGINT, 128 + SIGINT)

    def test_hangup_saves(self):
        # With --contain, the ranks have no probe.
        for command in ("exec apptainer exec", "exec apptainer exec --pid --contain"):
            with self.subTest(command):
                self.use_wrapper(command)
                self.start(f"{LAUNCH} --max-restarts 1 train.py")
                self.assert_stop_saves(SIGHUP, 128 + SIGHUP)

    def test_ranks_save_if_the_launcher_is_killed(self):
        self.use_wrapper("apptainer exec")
        self.start(f"{LAUNCH} train.py")
        self.assert_stop_saves(SIGKILL, -SIGKILL)

    def test_crash_is_diagnosed_and_restarted(self):
        self.use_wrapper("apptainer exec")
        self.start(f"{LAUNCH} --max-restarts 1 train.py")
        self.assert_crash_is_diagnosed_and_restarted()

    def test_restart_does_not_wait_for_the_servers_of_a_killed_apptainer(self):
        # Like a DataLoader worker, this helper outlives the program, and takes a moment to exit.
        helper = "trap 'sleep 2; exit' TERM; while [ ! -e finish ]; do sleep 0.1; done"
        (self.home / "start.sh").write_text(f'({helper}) &\nexec "$@"\n')
        rank = 'apptainer exec --writable-tmpfs "$IMAGE" sh start.sh python train.py'
        self.start(f"{LAUNCH} --max-restarts 1 --no-python {rank}")
        os.kill(next(pid for pid in self.processes if read_name(pid) == "starter"), SIGKILL)
        self.wait_for_events(2, "start", round=1)
        (self.home / "finish").touch()
        self.assert_ends(0)

    def test_container_that_cannot_see_auto_resume_gets_one_warning(self):
        self.use_wrapper("apptainer exec --contain")
        self.start(f"{LAUNCH} --auto-resume trainer.py")
        until(lambda: "has not loaded --auto-resume" in self.read("out"), "the warning", TIMEOUT)
        self.wait_for_events(len(self.find_events("step")) + 4, "step")
        self.job.terminate()
        self.assert_ends(128 + SIGTERM)
        (warning,) = (line for line in self.read("out").splitlines() if "--auto-resume" in line)
        self.assertIn(DIRECTORY, warning)

    def test_trainer_resumes_if_the_directory_is_bound(self):
        self.use_wrapper(f"apptainer exec --contain {BIND}")
        self.assert_trainer_resumes(f"{LAUNCH} --auto-resume trainer.py")
