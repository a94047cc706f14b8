"""The launcher runs inside the container, as the guide recommends."""

from signal import SIGINT, SIGTERM

from tests.real.apptainer.cases import GRACE, ApptainerTestCase

LAUNCH = f"flodl-tw launch --standalone --nproc-per-node 2 {GRACE}"


class LauncherInsideTests(ApptainerTestCase):
    def test_stop_saves(self):
        for options, number in (("", SIGTERM), ("", SIGINT), ("--containall", SIGTERM), ("--compat", SIGTERM)):
            with self.subTest(options=options, signal=number.name):
                self.start(f'apptainer exec {options} "$IMAGE" {LAUNCH} train.py')
                self.assert_stop_saves(number, 128 + number)

    def test_crash_is_diagnosed_and_restarted(self):
        self.start(f'apptainer exec "$IMAGE" {LAUNCH} --max-restarts 1 train.py')
        self.assert_crash_is_diagnosed_and_restarted()

    def test_trainer_resumes(self):
        self.assert_trainer_resumes(f'apptainer exec "$IMAGE" {LAUNCH} --auto-resume trainer.py')
