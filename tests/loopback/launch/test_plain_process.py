"""``launch accelerate launch``, if accelerate would run the script itself."""

import json

from tests.loopback.launch.accelerate_cases import AccelerateTestCase
from tests.loopback.process import LOOPBACK
from tests.support.ports import free_port

PRINTING = """
import json, os, sys
if os.environ["TORCHELASTIC_RESTART_COUNT"] < os.environ["TORCHELASTIC_MAX_RESTARTS"]:
    sys.exit(3)
print(json.dumps({"arguments": sys.argv[1:], **os.environ}))
"""
GROUP = """
import sys, types
class Group:
    _device_types = ()
    def _get_sequence_number_for_group(self):
        return 0
world = types.SimpleNamespace(pg_names={Group(): "0"}, pg_group_ranks={})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
"""
WORKING = """
import time
for step in range(50):
    print(step)
    time.sleep(0.2)
print("worked")
"""
FAILED_SAVE = """
class CheckpointException(BaseException):
    failures = {0: None}
class _DistWrapper:
    use_dist, group = False, None
    def write(self):
        raise CheckpointException("the disk is full")
_DistWrapper().write()
"""
TIMEOUTS = "--hang-timeout 3 --hang-startup-timeout 4"


class PlainProcessTests(AccelerateTestCase):
    def start(self, code, options="", arguments="script.py", **environ):
        (self.directory / "script.py").write_text(code)
        return self.launch(options, arguments, ACTION="args.num_processes = 1; launch.simple_launcher(args)", **environ)

    def read_environ(self, *words, **environ):
        node = self.start(PRINTING, *words, **environ)
        self.assertEqual(node.wait(), 0, node.err)
        return json.loads(node.out)

    def test_restarted_script_gets_its_variables_and_literal_arguments(self):
        seen = self.read_environ("--max-restarts 1 --restart-backoff 0", "--module=1 script $$ ${local_rank}")
        self.assertEqual((seen["ADDED"], seen["arguments"]), ("plain", ["$$", "${local_rank}"]))
        self.assertEqual(seen.keys() & {"RANK", "MASTER_ADDR", "CUDA_VISIBLE_DEVICES"}, set())

    def test_store_on_rank_0_adds_no_port(self):
        self.assertNotIn("MASTER_PORT", self.read_environ(FLODL_TW_MASTER_ADDR="rank0"))

    def test_crash_is_located(self):
        node = self.start(FAILED_SAVE, "--redirects 2 --log-dir logs")
        self.assertEqual(node.wait(), 1)
        self.assertRegex(node.cause, "(?s)rank 0 .*script.py:7 in write.*on rank 0: the disk is full")

    def test_silent_script_without_a_group_outlives_both_hang_timeouts(self):
        node = self.start("import time; time.sleep(10)", TIMEOUTS)
        self.assertEqual(node.wait(), 0, node.err)
        self.assertEqual(len(node.lines("--hang-timeout does not apply")), 1, node.err)

    def test_only_a_plain_process_with_a_hang_timeout_is_warned_at_the_start(self):
        for node, count in (
            (self.start("", "--hang-timeout 10m"), 1),
            (self.start("", FLODL_TW_HANG_TIMEOUT="10m"), 1),
            (self.start("", "--hang-timeout 0"), 0),
            (self.launch("--hang-timeout 10m"), 0),
        ):
            self.assertEqual((node.wait(), len(node.lines("Accelerate with one process"))), (0, count), node.err)

    def test_script_with_a_group_is_ended_only_once_it_stands_still(self):
        for environ in ({}, {"WORLD_SIZE": "8"}):
            node = self.start(GROUP + WORKING + "time.sleep(600)", TIMEOUTS, **environ)
            self.assertEqual(node.wait(), 1)
            self.assertIn(b"worked", node.out, node.err)
            self.assertIn("time.sleep(600)", node.cause)

    def test_several_ranks_are_refused(self):
        for options, environ, source in (
            ("--nproc-per-node 2", {}, "--nproc-per-node"),
            ("", {"PET_NPROC_PER_NODE": "2"}, "PET_NPROC_PER_NODE"),
            ("--nnodes 1:2", {}, "--nnodes"),
        ):
            node = self.start(PRINTING, options, **environ)
            self.assertEqual((node.wait(), node.out, node.err.count("\n")), (2, b"", 1), node.err)
            self.assertRegex(node.err, f"{source}.*--multi_gpu")

    def test_larger_world_of_a_separate_controller_is_refused(self):
        port = free_port()
        options = f"--port {port} --interface {LOOPBACK} --target-ranks 2"
        self.command("controller", *options.split(), environ=self.environ).wait_for_output(b"listening")
        self.join(port, "alder", program=("sleep", "600"))
        node = self.start(PRINTING, f"--rdzv-endpoint {LOOPBACK}:{port}")
        self.assertEqual((node.wait(), node.out), (2, b""), node.err)
        self.assertIn("a world of 2 ranks", node.err)
