"""Each job, or each run of a separate controller, has a private subdirectory of ``--log-dir``."""

import re
import stat
from pathlib import Path

from tests.loopback.agents import SH
from tests.loopback.process import until
from tests.support.failover import ENVIRON, FailoverTestCase
from tests.support.ports import free_port

ECHO = (*SH, 'echo "rank $RANK"')
FAIL_ONCE = (*SH, 'echo "rank $RANK"; [ "$RANK$TORCHELASTIC_RESTART_COUNT" != 10 ]')


def list_printed(command):
    return [Path(path) for path in re.findall("is saved in (.*)", command.err)]


def read_job_id(command):
    return re.search("job ID: (.*)", command.err)[1]


class LogDirTests(FailoverTestCase):
    def setUp(self):
        self.logs = self.create_temp_dir()
        self.option = f"--log-dir={self.logs}"
        self.environ = {"HOME": str(self.create_temp_dir()), **ENVIRON}

    def start_job(self, *argv, **environ):
        return self.command(*argv, environ=self.environ | environ)

    def test_hosts_and_rounds_of_a_job_share_one_private_directory(self):
        options = ("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--max-restarts=1", "--restart-backoff=0")
        nodes = [self.start_job("launch", *options, self.option, "--no-python", *FAIL_ONCE) for _ in range(2)]
        self.assertEqual([node.wait() for node in nodes], [0, 0], nodes[0].err + nodes[1].err)

        (directory,) = self.logs.iterdir()
        self.assertIn(f"job ID: {directory.name}\n", nodes[0].err + nodes[1].err)
        self.assertEqual(list(map(list_printed, nodes)), [[directory]] * 2)
        names = ["rank.000.out", "rank.000.round-1.out", "rank.001.out", "rank.001.round-1.out"]
        self.assertEqual(sorted(path.name for path in directory.glob("*.out")), names)
        self.assertIn("succeeded", (directory / "report.txt").read_text())
        self.assertEqual(stat.S_IMODE(directory.stat().st_mode), 0o700)
        self.assertEqual({stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}, {0o600})

    def test_jobs_touch_only_their_own_directories(self):
        given = [self.logs / name for name in ("report.txt", "rank.000.out")]
        for path in given:
            path.write_text("kept")
        self.assertEqual(self.start_job("launch", self.option, "missing.py").wait(), 2)
        jobs = (
            self.start_job("launch", "--rdzv-id=abc", self.option, "--no-python", *ECHO),
            self.start_job("run", "-n", "2", "--hosts=2", self.option, "--", *ECHO),
        )

        for job in jobs:
            self.assertEqual(job.wait(), 0, job.err)
            directory = self.logs / read_job_id(job)
            self.assertEqual(list_printed(job), [directory])
            self.assertEqual((directory / "rank.000.out").read_text(), "rank 0\n")
        self.assertEqual([path.read_text() for path in given], ["kept"] * 2)
        self.assertEqual(len(list(self.logs.iterdir())), 4)

    def test_host_and_report_avoid_a_symlink_with_the_jobs_name(self):
        argv = ("launch", "--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}", self.option, "--no-python", *ECHO)
        first = self.start_job(*argv)
        first.wait_for_log("job ID")
        target = self.create_temp_dir()
        (self.logs / read_job_id(first)).symlink_to(target)
        second = self.start_job(*argv)
        self.assertEqual((first.wait(), second.wait()), (0, 0))

        for rank, node in enumerate((first, second)):
            (directory,) = list_printed(node)
            self.assertEqual((directory / f"rank.00{rank}.out").read_text(), f"rank {rank}\n")
            self.assertEqual((directory / "report.txt").exists(), node is first)
        self.assertEqual(list(target.iterdir()), [])

    def test_redirects_use_a_temporary_directory(self):
        job = self.start_job("launch", "--redirects=3", "--no-python", *ECHO, TMPDIR=str(self.logs))
        self.assertEqual(job.wait(), 0, job.err)
        (directory,) = list_printed(job)
        self.assertTrue(directory.is_relative_to(self.logs))
        self.assertEqual((directory / "rank.000.out").read_text(), "rank 0\n")

    def test_job_continues_with_a_warning_if_no_directory_can_be_created(self):
        argv = ("launch", "--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--no-python")
        parent = self.logs / "logs"
        first = self.start_job(*argv, f"--log-dir={parent}", *ECHO)
        first.wait_for_log("job ID")
        parent.rmdir()
        parent.touch()
        second = self.start_job(*argv, *ECHO)
        self.assertEqual((first.wait(), second.wait()), (0, 0))
        self.assertRegex(first.err, f"(?s)cannot create a directory in {parent} .*cannot write the report in {parent} ")
        self.assertEqual(list_printed(first), [])

    def test_persistent_agent_has_a_directory_for_each_run(self):
        controller = self.start("--target-ranks=1", "--after-run=rearm")
        program = (*SH, 'echo "$TORCHELASTIC_RUN_ID"')
        agent = self.join(controller.port, "a", "--persist", self.option, program=program)
        until(lambda: len(list_printed(agent)) > 1, "the second run")
        for directory in list_printed(agent)[:2]:
            self.assertEqual(self.wait_for_file(directory / "rank.000.out"), f"{directory.name}\n")

    def test_directory_stays_the_same_after_failover(self):
        state = self.create_temp_dir()
        port = free_port()
        options = ("--target-ranks=1", "--resume-timeout=60", "--max-restarts=1", "--restart-backoff=0")
        controller = self.start_controller(state, port, *options)
        text = (
            '[ $TORCHELASTIC_RESTART_COUNT = 1 ] && exit; echo up; until [ -e "$0/fail" ]; do sleep 0.1; done; exit 3'
        )
        argv = ("--master-addr=rank0", "--run-id=abc", self.option)
        agent = self.join(port, "a", *argv, program=(*SH, text, str(state)), environ=ENVIRON)
        agent.wait_for_output(b"up")
        self.kill(controller)
        self.start_controller(state, port, *options)
        (state / "fail").touch()
        self.assertEqual(agent.wait(), 0, agent.err)

        (directory,) = self.logs.iterdir()
        self.assertEqual(list_printed(agent), [directory])
        self.assertNotEqual(directory.name, "abc")
        self.assertEqual(len(list(directory.glob("*.out"))), 2)

    def test_runs_of_flodls_controller_have_separate_directories(self):
        launcher = self.start_launcher()
        for word in ("first", "second"):
            agent = self.join(launcher.port, "a", self.option, program=("echo", word))
            link = launcher.accept_host()
            link.run()
            link.read_remaining()
            self.assertEqual(agent.wait(), 0, agent.err)
            (directory,) = list_printed(agent)
            self.assertEqual((directory / "rank.000.out").read_text(), f"{word}\n")
