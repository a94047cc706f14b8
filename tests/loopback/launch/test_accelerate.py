"""``launch accelerate launch``, with stand-ins for accelerate and torchrun."""

import json
import shlex
import signal
import sys

from tests.loopback.agents import TOKEN, AgentTestCase
from tests.loopback.process import LOOPBACK, alive, until
from tests.support.machine import hide_gpus
from tests.support.ports import free_port

SECRET = "only-for-the-ranks"
FILES = {
    "site/torch/__init__.py": "",
    "site/torch/distributed/run.py": """
import argparse
def get_args_parser():
    parser = argparse.ArgumentParser()
    for name in ("nproc_per_node", "master_port", "module"):
        parser.add_argument(f"--{name}")
    parser.add_argument("training_script")
    parser.add_argument("training_script_args", nargs=argparse.REMAINDER)
    return parser
""",
    "site/accelerate/__init__.py": "",
    "site/accelerate/utils/launch.py": "",
    "site/accelerate/commands/launch.py": """
import os
from torch.distributed import run
def multi_gpu_launcher(args):
    os.environ["ADDED"] = "-".join(["only", "for", "the", "ranks"])
    run.run(args)
def simple_launcher(args):
    print("the script ran")
deepspeed_launcher = future_launcher = simple_launcher
""",
    "site/accelerate/commands/accelerate_cli.py": """
import os, subprocess, sys, time
from accelerate.commands import launch
def main():
    assert "FLODL_JOIN_TOKEN" not in os.environ
    args = launch.run.get_args_parser().parse_args(["--nproc_per_node=2", *sys.argv[2:]])
    args.num_machines = 1
    exec(os.environ.get("ACTION", "launch.multi_gpu_launcher(args)"))
""",
    "accelerate/zero3.yaml": "",
    "train.py": """
import os, sys
if os.environ["TORCHELASTIC_RESTART_COUNT"] < os.environ["TORCHELASTIC_MAX_RESTARTS"]:
    sys.exit(3)
os.write(1, f"{len(os.environ['ADDED'])} {sys.argv[1:]}\\n".encode())
""",
    "wait.py": "import time; print('training'); time.sleep(600)",
}


class AccelerateTests(AgentTestCase):
    def setUp(self):
        super().setUp()
        self.directory = self.create_temp_dir()
        for name, text in FILES.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)
        self.environ = {"HOME": str(self.directory), "PYTHONPATH": str(self.directory / "site")}

    def launch(self, options="", arguments="train.py", **environ):
        words = (*options.split(), "accelerate", "launch", *arguments.split())
        return self.command("launch", *words, environ=self.environ | environ, cwd=self.directory)

    def write_program(self, name, line):
        path = self.directory / name
        path.write_text(f"#!/bin/sh\n{line}\n")
        path.chmod(0o700)
        return str(path)

    def test_restarted_ranks_get_the_variables_which_are_neither_printed_nor_stored(self):
        options = "--max-restarts 1 --restart-backoff 0 --log-dir logs"
        node = self.launch(options, "train.py --lr 1", FLODL_JOIN_TOKEN=TOKEN, LOGLEVEL="DEBUG")
        self.assertEqual(node.wait(), 0, node.err)
        self.assertEqual(node.out.decode().splitlines(), [f"{len(SECRET)} ['--lr', '1']"] * 2)
        self.assertEqual(len(node.lines("accelerate launch: 1 host, 2 ranks per host, running train.py")), 1)

        stored = b"".join(path.read_bytes() for path in self.directory.rglob("*") if path.is_file())
        self.assertNotIn(SECRET.encode(), stored + node.err.encode())

        jobs = self.command("jobs", environ=self.environ)
        self.assertEqual(jobs.wait(), 0)
        self.assertIn(b" train.py --lr 1", jobs.out)

    def test_module_with_our_number_of_ranks(self):
        node = self.launch("--log-format json", "--module=True train", PET_NPROC_PER_NODE="1")
        self.assertEqual((node.wait(), node.out.count(b"[]")), (0, 1), node.err)
        texts = [json.loads(line)["text"] for line in node.err.splitlines()]
        self.assertIn("accelerate launch: 1 host, 1 rank per host, running train", texts)

    def test_second_job_with_the_same_port_does_not_become_a_spare(self):
        arguments = f"--master_port={free_port()} wait.py"
        nodes = [self.launch("--max-restarts 1", arguments) for _ in range(2)]
        for node in nodes:
            node.wait_for_output(b"training")
        self.assertEqual(len({node.wait_for_log("job ID").split()[-1] for node in nodes}), 2)

    def test_refusals_have_one_line_and_never_run_the_script(self):
        pdsh = "args.num_machines = 2; args.deepspeed_multinode_launcher = None; launch.deepspeed_launcher(args)"
        for options, action, pattern in (
            ("", "launch.simple_launcher(args)", "flodl-tw launch SCRIPT .* without accelerate's file"),
            ("", "args.mpirun_hostfile = 'hosts'; launch.simple_launcher(args)", "mpirun"),
            ("", pdsh, "pdsh .* --deepspeed_multinode_launcher standard"),
            ("", "launch.future_launcher(args)", "future_launcher instead of torchrun"),
            ("", r"raise ValueError('bad\n{file}\x1b')", r"ValueError: bad \{file\}\\x1b; check"),
            ("", "import missing_package", "missing_package.*; install"),
            ("", "sys.exit(0)", "described no job"),
            (f"--rdzv-endpoint {LOOPBACK}:{free_port()} --node-rank 1", "open('missing.yaml')", "missing.yaml"),
            ("--hostfile hosts", "", "--hostfile 'hosts': .* on every host"),
        ):
            node = self.launch(options, ACTION=action)
            self.assertEqual((node.wait(), node.out, node.err.count("\n")), (2, b"", 1), node.err)
            self.assertRegex(node.err, pattern)

    def test_missing_accelerate(self):
        python = self.write_program("python", f'exec {shlex.quote(sys.executable)} -IS "$@"')
        node = self.launch(PYTHON_EXEC=python)
        self.assertEqual((node.wait(), len(node.lines("accelerate is not installed"))), (2, 1), node.err)

    def test_other_hosts_learn_of_an_error(self):
        options = f"--nnodes 2 --rdzv-endpoint {LOOPBACK}:{free_port()}"
        first = self.command("launch", *options.split(), "--no-python", "true")
        first.wait_for_log("started the controller")
        self.assertEqual(self.launch(options, ACTION="open('missing.yaml')").wait(), 2)
        first.wait_for_log("missing.yaml")

    def test_signal_leaves_no_child(self):
        action = "print(os.getpid(), subprocess.Popen(['sleep', '600']).pid, flush=True); time.sleep(600)"
        for number in (signal.SIGINT, signal.SIGTERM):
            node = self.launch(ACTION=action)
            node.wait_for_output(b"\n")
            child, grandchild = map(int, node.out.split())
            node.send_signal(number)
            self.assertEqual((node.wait(), node.err, alive(child)), (-number, "", False))
            until(lambda pid=grandchild: not alive(pid), "the exit of the child's own child")

    def test_command_lines_that_ran_before_keep_their_meaning(self):
        directory = self.directory / "accelerate"
        self.write_program("accelerate/accelerate", 'echo "$@"')
        node = self.launch(PET_NO_PYTHON="1", PATH=hide_gpus(str(directory)))
        self.assertEqual((node.wait(), node.out), (0, b"launch train.py\n"), node.err)

        (directory / "__main__.py").write_text("import sys; print(*sys.argv[1:])")
        node = self.launch()
        self.assertEqual((node.wait(), node.out), (0, b"launch train.py\n"), node.err)
