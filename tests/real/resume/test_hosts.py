"""Jobs on two hosts resume, also after a spare has replaced a lost host. The hosts share a directory and loopback."""

import json

from tests.loopback.agents import TOKEN, is_stopped, kill_all, start_ticks
from tests.loopback.process import LOOPBACK, ProcessTestCase, until
from tests.real.resume.cases import (
    PROGRAMS,
    OwnChoiceTestCase,
    Result,
    ResumeTestCase,
    kill_after,
    list_steps,
    take_numbers,
)
from tests.real.torch.cases import LONG
from tests.support.full import full_only
from tests.support.ports import free_port

RANKS_PER_HOST = 2
RANKS = 2 * RANKS_PER_HOST
STEPS = 22
FAULT_STEP = 15
SAVED_STEP = 12
ARGUMENTS = {
    # With four ranks, an epoch has five steps, so the program's default would resume only at the start of one.
    "save_steps": 6,
    # Otherwise, DDP reorders its buckets after each round's first step, which changes how four gradients are rounded.
    "ddp_find_unused_parameters": True,
}
TOKEN_ENVIRON = {"FLODL_JOIN_TOKEN": TOKEN}


@full_only
class SpareTests(ResumeTestCase):
    def start_hosts(self, *words, frozen_rank):
        """Run one command on two hosts and a spare, and return them in that order.

        ``frozen_rank`` stops itself after FAULT_STEP, which holds the training there until its host is lost.
        """
        case = {"arguments": ARGUMENTS, "faults": [["step", FAULT_STEP, frozen_rank, "SIGSTOP"]]}
        environ = self.environ | TOKEN_ENVIRON | {"CASE": json.dumps(case), "HOME": str(self.directory)}
        # A forked rank would not be a child of its agent.
        program = self.program(PROGRAMS / "unaware.py", fresh=True)

        def start(name, expected_line):
            host = self.command(*words, *program, environ=environ | {"FLODL_HOST_NAME": name}, cwd=self.directory)
            host.wait_for_log(expected_line)
            return host

        first = start("a", "with ranks 0-1")
        second = start("b", "this host runs ranks 2-3")
        spare = start("c", "as a spare")
        return first, second, spare

    def lose(self, host):
        """Kill all processes of a host after FAULT_STEP."""

        def has_reached_the_fault():
            self.assertIsNone(host.process.poll(), host.err)
            has_frozen_rank = any(map(is_stopped, host.children()))
            return has_frozen_rank and str(FAULT_STEP) in (self.directory / "steps").read_text().split()

        until(has_reached_the_fault, f"step {FAULT_STEP}", LONG)
        # The agent dies first, so that it cannot report the deaths of its ranks.
        pids = [host.pid, *host.children()]
        kill_all({pid: start_ticks(pid) for pid in pids})

    def assert_resumed(self, survivor, spare):
        for host in (survivor, spare):
            self.assertEqual(host.wait(LONG), 0, host.err)
        console = survivor.err + spare.err
        steps = take_numbers(self.directory / "steps")
        self.assertEqual(steps, list_steps(1, FAULT_STEP) + list_steps(SAVED_STEP + 1, STEPS), console)
        model = (self.directory / "model-0").read_text()
        result = Result(status=0, steps=steps, evaluations=[], models=[model], console=console, cause="")
        self.assert_undisturbed(result, ranks=RANKS, arguments=ARGUMENTS)

    def test_spare_replaces_the_second_host(self):
        world = ("--nnodes=1:2", f"--nproc-per-node={RANKS_PER_HOST}", f"--rdzv-endpoint={LOOPBACK}:{free_port()}")
        words = ("launch", *world, "--max-restarts=1", "--auto-resume", "--no-python")
        first, second, spare = self.start_hosts(*words, frozen_rank=RANKS_PER_HOST)
        self.lose(second)
        self.assert_resumed(first, spare)
        self.assertIn("this host runs ranks 2-3", spare.err)

    def test_spare_replaces_the_host_of_rank_0(self):
        # The controller of `launch` would be lost with that host.
        options = (f"--target-ranks={RANKS}", f"--spare-ranks={RANKS_PER_HOST}", "--max-restarts=1")
        controller = ProcessTestCase.launch(self, *options, environ=TOKEN_ENVIRON).listening()
        words = ("join", f"{LOOPBACK}:{controller.port}", f"--nproc={RANKS_PER_HOST}", "--auto-resume", "--")
        first, second, spare = self.start_hosts(*words, frozen_rank=0)
        self.lose(first)
        self.assert_resumed(second, spare)
        self.assertIn("this host runs ranks 0-1", spare.err)


class TwoHostTests(OwnChoiceTestCase):
    """Each host has one rank, and neither has the option."""

    def run_hosts(self, first_variables, second_variables, **case):
        world = ("--nnodes=2", f"--rdzv-endpoint={LOOPBACK}:{free_port()}", "--max-restarts=3", "--restart-backoff=0")
        environ = self.environ | TOKEN_ENVIRON | {"CASE": json.dumps(case), "HOME": str(self.directory)}
        words = ("launch", *world, "--no-python", *self.program(PROGRAMS / self.script))

        first = self.command(*words, environ=environ | first_variables | {"FLODL_HOST_NAME": "a"}, cwd=self.directory)
        first.wait_for_log("with rank 0")
        second = self.command(*words, environ=environ | second_variables | {"FLODL_HOST_NAME": "b"}, cwd=self.directory)
        statuses = {host.wait(LONG) for host in (first, second)}

        steps = take_numbers(self.directory / "steps")
        models = [path.read_text() for path in self.directory.glob("model-*")]
        (status,) = statuses
        return Result(status, steps, [], models, first.err + second.err, first.cause if status else "")

    def test_hosts_in_different_slurm_jobs_agree_that_the_training_has_finished(self):
        self.requeue(0)
        self.launch(ranks=2, faults=[["trained", 0, 0, "exit"]])
        result = self.run_hosts({"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}, {"SLURM_JOB_ID": "8"})
        self.assertEqual(result.steps, [], result.console)
        self.assert_undisturbed(result, ranks=2)

    def test_refusal_ends_the_job_on_both(self):
        result = self.run_hosts({}, {}, features=["stream"], faults=kill_after(7))
        self.assertEqual((result.status, result.steps), (1, list_steps(1, 7)), result.console)
        self.assertIn("not restarting", result.cause)

    def test_no_trainer_is_wrapped_if_one_host_has_no_probe(self):
        result = self.run_hosts({}, {"FLODL_TW_NO_PROBE": "1"}, faults=[["trained", 0, 0, "exit"]])
        self.assertEqual(result.status, 0, result.console)
        self.assertEqual([path.read_text() for path in self.directory.glob("wrapped-*")], ["False"] * 2)
