"""The precedence among the options of ``launch``, accelerate's values and Slurm's defaults."""

from unittest import TestCase

from flodl_tw.agent.console import Console
from flodl_tw.config.command_options import NODE_RANK
from flodl_tw.config.launch_options import NPROC_PER_NODE
from flodl_tw.core.errors import SettingError
from flodl_tw.launch.accelerate.options import select_defaults
from flodl_tw.launch.accelerate.query import Answer
from flodl_tw.launch.agent_settings import read_options, read_own_options
from flodl_tw.launch.rendezvous import read_rendezvous
from flodl_tw.launch.slurm import read_step

ONE_HOST = Answer(["train.py"], {"nproc-per-node": "1", "master-port": "1", "standalone": "True"}, {}, 1, "")
PLAIN = Answer(["train.py"], {"nproc-per-node": "1"}, {}, 1, "", is_plain=True)


def describe_two_hosts(address):
    options = {"nproc-per-node": "1", "node-rank": "0", "rdzv-endpoint": f"{address}:1", "rdzv-backend": "c10d"}
    return Answer(["train.py"], options, {}, 2, address or "")


def describe_step(tasks):
    values = {"JOB_ID": 7, "STEP_ID": 0, "STEP_NODELIST": "node[1-3]", "GPUS_ON_NODE": 8, "PROCID": tasks - 1}
    values |= {"STEP_NUM_NODES": tasks, "STEP_NUM_TASKS": tasks}
    return {f"SLURM_{name}": str(value) for name, value in values.items()}


class PrecedenceTests(TestCase):
    def read(self, answer, args=(), **environ):
        """Return the endpoint, the numbers of hosts, the node rank and the ranks per host."""
        own = read_own_options(dict(args), environ)
        defaults = select_defaults(own, answer, read_step(own))
        options, _ = read_options(dict(args), environ, Console({}), defaults)
        self.job = read_rendezvous(options, self.fail)
        return self.job.endpoint, self.job.nnodes, options[NODE_RANK], options[NPROC_PER_NODE]

    def test_accelerate_comes_before_slurm(self):
        for environ in ({}, describe_step(2), describe_step(3)):
            self.assertEqual(self.read(describe_two_hosts("head"), **environ), (("head", 1), (2, 2), 0, "1"))

    def test_options_and_their_variables_come_first(self):
        answer = describe_two_hosts("head")
        expected = (("head", 2), (1, 2), 1, "4")
        args = {"master-port": "2", "nnodes": "1:2", "node-rank": "1", "nproc-per-node": "4"}
        self.assertEqual(self.read(answer, args), expected)
        for prefix in ("PET_", "FLODL_TW_"):
            environ = {prefix + name.upper().replace("-", "_"): text for name, text in args.items()}
            self.assertEqual(self.read(answer, **environ), expected)

    def test_accelerate_comes_before_only_the_auto_that_kubeflow_sets(self):
        for args, environ, ranks in (
            ({}, {"PET_NPROC_PER_NODE": "auto"}, "1"),
            ({}, {"PET_NPROC_PER_NODE": "gpu"}, "gpu"),
            ({}, {"FLODL_TW_NPROC_PER_NODE": "auto"}, "auto"),
            ({"nproc-per-node": "auto"}, {}, "auto"),
            ({"nproc-per-node": "4"}, {"PET_NPROC_PER_NODE": "auto"}, "4"),
        ):
            self.assertEqual(self.read(describe_two_hosts("head"), args, **environ)[-1], ranks)

    def test_our_endpoint_replaces_the_whole_rendezvous(self):
        for args in ({"rdzv-endpoint": "ours:29500"}, {"master-addr": "ours"}):
            self.assertEqual(self.read(describe_two_hosts("head"), args), (("ours", 29500), (2, 2), None, "1"))
            self.assertFalse(self.job.can_drop_node_rank)
        self.assertEqual(self.read(ONE_HOST, {"rdzv-endpoint": "ours:2"})[0], ("ours", 2))
        self.assertIsNone(self.read(ONE_HOST, {"standalone": True})[0])

    def test_choice_of_the_store_is_no_endpoint(self):
        self.assertEqual(self.read(describe_two_hosts("head"), FLODL_TW_MASTER_ADDR="rank0")[0], ("head", 1))

    def test_slurm_replaces_a_rendezvous_without_an_address(self):
        self.assertEqual(self.read(describe_two_hosts(None), **describe_step(2)), (("node1", 20007), (2, 2), 1, "1"))
        self.assertEqual(self.read(ONE_HOST, **describe_step(1)), (None, (1, 1), None, "1"))

    def test_two_hosts_need_an_address(self):
        with self.assertRaisesRegex(SettingError, "no main_process_ip; .*--rdzv-endpoint"):
            self.read(describe_two_hosts(None))

    def test_other_number_of_hosts_is_refused(self):
        for answer, args, environ in (
            (describe_two_hosts("head"), {"nnodes": "2:3"}, {}),
            (ONE_HOST, {}, {"PET_NNODES": "3"}),
            (ONE_HOST, {}, describe_step(3)),
        ):
            with self.assertRaisesRegex(SettingError, "--num_machines 3 and --num_processes"):
                self.read(answer, args, **environ)

    def test_tasks_may_run_separate_jobs_on_request(self):
        for args in ({"nnodes": "1"}, {"standalone": True}):
            self.assertEqual(self.read(ONE_HOST, args, **describe_step(2)), (None, (1, 1), None, "1"))

    def test_plain_process_is_alone_on_a_node_with_several_gpus(self):
        self.assertEqual(self.read(PLAIN, **describe_step(1)), (None, (1, 1), None, "1"))

    def test_plain_process_is_refused_in_several_tasks(self):
        for args in ({}, {"nnodes": "1:1"}, {"nnodes": "2:2"}):
            with self.assertRaisesRegex(SettingError, "srun started 2 tasks; .*--multi_gpu --num_machines 2"):
                self.read(PLAIN, args, **describe_step(2))
