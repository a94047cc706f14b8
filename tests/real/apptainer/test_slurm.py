"""The guide's Apptainer command on a real Slurm, by itself and under ``flodl-tw batch``."""

import shlex
import unittest

from tests.real.apptainer.cases import UNPRIVILEGED, needs_apptainer, prepare_home
from tests.real.apptainer.image import PROGRAMS
from tests.real.slurm.cases import SlurmTestCase
from tests.real.slurm.cluster import RELEASE

CONTAINER = 'apptainer exec --nv "$IMAGE"'
HIDDEN_STEP = "not set although srun started this command"


@needs_apptainer
class SlurmTests(SlurmTestCase):
    def configure_site(self):
        self.cluster.environ |= prepare_home(self.home, self.cluster.environ["PATH"])
        # The cluster's directory is first on PATH.
        apptainer = self.cluster.directory / "apptainer"
        apptainer.write_text(f'#!/bin/sh\nexec {UNPRIVILEGED} {shlex.quote(str(PROGRAMS))}/apptainer "$@"\n')
        apptainer.chmod(0o755)

    def start(self, options="", container=CONTAINER):
        self.submit("-N2", f"exec srun {container} flodl-tw launch {options} train.py")
        self.wait_for_events(2, "start", world_size=2)

    def start_template(self, container=CONTAINER):
        self.cluster.environ["FLODL_TW_SRUN"] = container.replace("$IMAGE", self.cluster.environ["IMAGE"])
        self.submit_template("-N2", "python train.py")
        self.wait_for_events(2, "start", world_size=2)

    def assert_scancel_saves(self):
        self.shell(f"scancel {self.job}")
        self.assert_ends("CANCELLED")
        self.assertEqual(len(self.find_events("saved")), 2)

    def test_crash_is_diagnosed_and_restarted(self):
        self.start("--max-restarts 1")
        self.touch("crash.1")
        self.wait_for_events(2, "start", round=1)
        self.assert_completes(2)
        self.assertIn("ValueError: bad batch", self.shell(f"flodl-tw report --job {self.job}"))
        self.assertNotIn(HIDDEN_STEP, self.read("out"))

    def test_template_saves_and_requeues_at_the_time_limit(self):
        self.start_template()
        self.shell(f"scontrol update job {self.job} timelimit=3")
        self.resume_after_requeue()
        resumed = self.wait_for_events(2, "start", requeues=1)
        self.assert_completes(2)
        self.assertEqual([event["step"] for event in self.find_events("saved")], [event["step"] for event in resumed])

    def test_batch_needs_no_shared_directory(self):
        container = "apptainer exec --no-home --no-mount cwd,tmp --cwd / $IMAGE"
        for status, state in ((0, "COMPLETED"), (42, "FAILED")):
            self.submit("-N2", f"exec flodl-tw batch --srun \"{container}\" -- sh -c 'exit {status}'")
            self.assert_ends(state, status)

    @unittest.skipUnless(RELEASE, "this Slurm has no cgroups")
    def test_scancel_saves_under_cgroups(self):
        for start in (self.start, self.start_template):
            start()
            self.assert_scancel_saves()

    @unittest.skipIf(RELEASE, "this Slurm does not signal the image's server")
    def test_scancel_loses_the_save_if_slurm_signals_every_process(self):
        self.start_template()
        self.shell(f"scancel {self.job}")
        self.assert_ends("CANCELLED")
        self.assertEqual(self.find_events("saved"), [])

    def test_scancel_saves_with_unsquash(self):
        self.start_template('apptainer exec --nv --unsquash "$IMAGE"')
        self.assert_scancel_saves()
        self.assertEqual(list(self.home.glob("rootfs-*")), [])

    def test_launcher_refuses_cleanenv(self):
        for srun, container, launch, refusals in (
            ("-N2", "--cleanenv", "", 2),
            ("-N1", "--cleanenv", "", 1),
            ("-N2", "", "", 0),
            ("-N1", "--cleanenv", "--standalone", 0),
            # The container's PID namespace hides slurmstepd.
            ("-N2", "--containall", "", 0),
        ):
            with self.subTest(srun=srun, container=container, launch=launch):
                command = f'apptainer exec {container} "$IMAGE" flodl-tw launch {launch} --no-python sleep 0'
                output = self.shell(f"srun {srun} {command} 2>&1; echo status $?")
                self.assertEqual(output.count(HIDDEN_STEP), refusals, output)
                self.assertIn("status 2" if refusals else "status 0", output)

    def test_launcher_warns_of_a_shell_outside_its_container(self):
        launch = f"{CONTAINER} flodl-tw launch --auto-resume --no-python sleep 0"
        for script, warnings in ((f"{launch}; exit", 1), (f"exec {launch}", 0), (f"srun {launch}; exit", 0)):
            (self.home / "out").unlink(missing_ok=True)
            self.submit("-N1", script)
            self.assert_ends("COMPLETED")
            self.assertEqual(self.read("out").count("Put exec before"), warnings, script)

    def test_interactive_shell_is_not_refused(self):
        (self.home / "typed").write_text("flodl-tw launch --no-python sleep 0 2>out; exit\n")
        shell = shlex.quote('srun --pty apptainer exec --cleanenv "$IMAGE" bash --rcfile typed; touch ended')
        # script would pass on an end of file.
        self.shell(f"until [ -e ended ]; do sleep 0.1; done | script --quiet --command {shell} /dev/null")
        self.assertIn("job ID", self.read("out"))
        self.assertNotIn(HIDDEN_STEP, self.read("out"))
