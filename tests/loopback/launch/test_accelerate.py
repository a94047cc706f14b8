"""``launch accelerate launch``, with stand-ins for accelerate and torchrun."""

import json
import shlex
import signal
import sys

from tests.loopback.agents import TOKEN
from tests.loopback.launch.accelerate_cases import AccelerateTestCase
from tests.loopback.process import LOOPBACK, alive, until
from tests.support.machine import hide_gpus
from tests.support.ports import free_port

SECRET = "only-for-the-ranks"


class AccelerateTests(AccelerateTestCase):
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

    def test_nested_torchrun_runs_with_a_warning(self):
        node = self.command("launch", "--nproc-per-node=2", "-m", "torch.distributed.run", environ=self.environ)
        self.assertEqual((node.wait(), len(node.lines("is a launcher too"))), (0, 1), node.err)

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
            ("", "args.num_machines = 3; launch.simple_launcher(args)", "each of its 3 machines"),
            ("", "args.mpirun_hostfile = 'hosts'; launch.simple_launcher(args)", "mpirun"),
            ("", pdsh, "pdsh .* --deepspeed_multinode_launcher standard"),
            ("", "launch.future_launcher(args)", "future_launcher instead of torchrun"),
            ("", r"raise ValueError('bad\n{file}\x1b')", r"ValueError: bad \{file\}\\x1b; check"),
            ("", "launch.load_config_from_file(None)", "no attribute 'get'; accelerate/zero3.yaml has no keys"),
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
        first = self.command("launch", *options.split(), "--no-python", "true", environ=self.environ)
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
        self.assertEqual(len(node.lines("accelerate is a launcher too")), 1)

        (directory / "__main__.py").write_text("import sys; print(*sys.argv[1:])")
        node = self.launch()
        self.assertEqual((node.wait(), node.out), (0, b"launch train.py\n"), node.err)
