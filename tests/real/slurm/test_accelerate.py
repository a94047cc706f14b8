"""``accelerate launch`` on one node, and on two that share one file, which says ``machine_rank: 0``."""

import json

from tests.real.slurm.cases import SlurmTestCase
from tests.support.full import full_only
from tools import framework_env

COMMAND = "accelerate launch --config_file config.yaml rank.py"
CONFIG = {"distributed_type": "MULTI_GPU", "machine_rank": 0, "num_machines": 2, "num_processes": 2}
PLAIN_SCRIPT = """
import json, os, sys
with open("seen", "a") as file:
    print(json.dumps(dict(os.environ)), file=file)
sys.exit(os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0")
"""


class AccelerateTests(SlurmTestCase):
    def configure(self, **changes):
        self.cluster.environ["PYTHON_EXEC"] = str(framework_env.DIRECTORY / "bin/python")
        (self.home / "config.yaml").write_text(json.dumps(CONFIG | {"mixed_precision": "bf16"} | changes))

    def test_template_restarts_with_the_ranks_and_variables_of_the_file(self):
        self.configure(main_process_ip="node4")
        self.submit_template("-N2 --gpus-per-node=2", COMMAND)
        self.wait_for_events(2, "start")
        self.touch("crash.1")
        events = self.wait_for_events(2, "start", round=1)
        self.assertEqual([event["environ"]["ACCELERATE_MIXED_PRECISION"] for event in events], ["bf16"] * 2)
        self.assertIn("accelerate launch: 2 hosts, 1 rank per host, running rank.py", self.read("out"))
        self.assert_completes(2)

    def test_template_restarts_a_plain_process_that_sees_every_gpu(self):
        self.configure(distributed_type="NO", num_machines=1, num_processes=1)
        (self.home / "plain.py").write_text(PLAIN_SCRIPT)
        self.submit_template("-N1 --gpus-per-node=2", "accelerate launch --config_file config.yaml plain.py")
        self.assert_ends("COMPLETED", 0)
        names = ("ACCELERATE_MIXED_PRECISION", "CUDA_VISIBLE_DEVICES", "LOCAL_RANK")
        rounds = map(json.loads, self.read("seen").splitlines())
        self.assertEqual([list(map(seen.get, names)) for seen in rounds], [["bf16", "0,1", None]] * 2)

    @full_only
    def test_srun_with_and_without_an_address(self):
        for address in (None, "node1"):
            self.configure(main_process_ip=address, num_processes=4)
            self.submit("-N2 --nodelist=node1,node2", f"srun flodl-tw launch {COMMAND}")
            self.assert_completes(4)

    @full_only
    def test_template_fails_without_waiting_for_the_other_node(self):
        for changes, text in (({"num_machines": 1}, "--num_machines 2"), ({"misspelled": 1}, "misspelled")):
            self.configure(**changes)
            self.submit_template("-N2", COMMAND)
            self.assert_ends("FAILED", 2)
            self.assertIn(text, self.read("out"))

    @full_only
    def test_template_fails_if_accelerate_fails_on_one_node(self):
        self.configure()
        wrapper = self.home / "python"
        wrapper.write_text(f'#!/bin/sh\n[ $(hostname) != node2 ] && exec {self.cluster.environ["PYTHON_EXEC"]} "$@"\n')
        wrapper.chmod(0o755)
        self.cluster.environ["PYTHON_EXEC"] = str(wrapper)
        self.submit_template("-N2", COMMAND)
        self.assert_ends("FAILED", 2)
        self.assertRegex(self.read("out"), "node2.*unhealthy.*described no job")
