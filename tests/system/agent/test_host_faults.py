"""Jobs in which a GPU breaks, with a stand-in for nvidia-smi."""

import json
import re

from tests.loopback.process import body_of, until
from tests.support.gpu_driver import LOST, NEEDS_RESET
from tests.support.gpu_faults import RESET, GpuFaultTestCase
from tests.support.ports import free_port

PAIR = ("--min-rank-start=2", "--target-ranks=2", "--after-run=hold")


def fetch(controller, path):
    return body_of(controller.http(f"GET {path} HTTP/1.0\r\n\r\n".encode())).decode()


class LaunchTests(GpuFaultTestCase):
    def setUp(self):
        super().setUp()
        self.options = f"--nnodes=2 --rdzv-endpoint=127.0.0.1:{free_port()} --rdzv-id=7"

    def start_pair(self, options):
        alder = self.start_node("alder", f"{self.options} {options}")
        alder.wait_for_log("job ID")
        return alder, self.start_node("birch", f"{self.options} {options}")

    def check_one_round_without_a_spare(self, count):
        nodes = self.start_pair(f"--nproc-per-node={count} --max-restarts=3 --rdzv-conf=join_timeout=15")
        self.break_gpu(NEEDS_RESET, *nodes)
        for node in nodes:
            self.assertEqual((node.wait(), node.out), (1, b"round 0\n"), node.err)
            self.assertRegex(node.err, RESET)
        # birch leaves as unhealthy before the job ends, so only alder prints the summary.
        self.assertRegex(nodes[0].cause, RESET, nodes[0].err)
        report = self.invoke("alder", "report")
        self.assertEqual(report.wait(), 0, report.err)
        self.assertRegex(report.out.decode(), RESET)

    def test_job_without_a_spare_ends_after_one_round(self):
        self.check_one_round_without_a_spare("1")

    def test_job_that_counts_its_gpus_ends_after_one_round(self):
        self.check_one_round_without_a_spare("gpu")

    def test_single_node_ends_after_one_round(self):
        node = self.start_node("birch", "--nproc-per-node=1 --max-restarts=3")
        self.break_gpu(NEEDS_RESET, node)
        self.assertEqual((node.wait(), node.out), (1, b"round 0\n"), node.err)
        self.assertRegex(node.cause, RESET, node.err)

    def test_spare_node_takes_over(self):
        options = "--nnodes=1:2 --nproc-per-node=1 --max-restarts=1"
        alder, birch = self.start_pair(options)
        alder.wait_for_output(b"round 0")
        spare = self.start_node("spare", f"{self.options} {options}")
        spare.wait_for_log("spare")
        self.break_gpu(NEEDS_RESET, birch)
        self.assertEqual((alder.wait(), spare.wait()), (0, 0), alder.err)
        self.assertEqual((birch.out, spare.out), (b"round 0\n", b"round 1\n"))
        self.assertRegex(alder.err, RESET)

    def test_hang_names_the_gpu_on_every_node(self):
        nodes = self.start_pair("--nproc-per-node=gpu --hang-timeout=8")
        self.break_gpu(NEEDS_RESET, *nodes, outcome=None)
        for node in nodes:
            self.assertEqual(node.wait(), 1, node.err)
            self.assertRegex(node.cause, RESET, node.err)

    def test_fault_during_a_stall_does_not_end_the_round(self):
        nodes = self.start_pair("--nproc-per-node=gpu --max-restarts=1")
        self.break_gpu(NEEDS_RESET, *nodes, outcome=None)
        for node in nodes:
            node.wait_for_log("needs a reset")
        self.job.proceed("succeed")
        for node in nodes:
            self.assertEqual((node.wait(), node.out), (0, b"round 0\n"), node.err)

    def test_hung_nvidia_smi_does_not_hide_the_error(self):
        node = self.start_node("birch", "--nproc-per-node=1")
        node.wait_for_output(b"round 0")
        self.job.drivers["birch"].hang()
        self.job.proceed("fail")
        self.assertEqual(node.wait(), 1, node.err)
        self.assertRegex(node.cause, "(?s)^rank 0 on birch .*unspecified launch failure")


class RunTests(GpuFaultTestCase):
    def test_lost_gpu_is_the_cause(self):
        run = self.invoke("birch", "run", "--devices=all", "--", *self.job.program)
        self.break_gpu(LOST, run)
        self.assertEqual(run.wait(), 1, run.err)
        self.assertRegex(run.cause.splitlines()[0], r"GPU 0\b.* lost")


class JoinTests(GpuFaultTestCase):
    def start_agents(self, controller, *hosts):
        agents = []
        for host in hosts:
            environ = self.job.get_environ(host)
            agents.append(
                self.join(controller.port, host, "--devices", "all", program=self.job.program, environ=environ)
            )
            agents[-1].wait_for_log("joined")
        return agents

    def test_spare_takes_over_after_one_failure_and_the_host_is_quarantined(self):
        controller = self.start(*PAIR, "--spare-ranks=1", "--max-restarts=1")
        alder, birch, spare = self.start_agents(controller, "alder", "birch", "spare")
        self.break_gpu(NEEDS_RESET, alder, birch)
        self.assertEqual((alder.wait(), spare.wait()), (0, 0), alder.err)
        self.assertEqual([re.findall(rb"round (\d)", each.out) for each in (birch, spare)], [[b"0"], [b"1"]])
        (entry,) = json.loads(fetch(controller, "/run.json"))["quarantine"]
        self.assertEqual(entry["host"], "birch")
        self.assertIn("reset", entry["reason"])

    def test_fault_is_on_every_console_in_run_json_and_in_the_metrics(self):
        controller = self.start(*PAIR)
        agents = self.start_agents(controller, "alder", "birch")
        self.break_gpu(NEEDS_RESET, *agents)
        for agent in agents:
            self.assertEqual(agent.wait(), 1, agent.err)
            self.assertRegex(agent.cause, RESET, agent.err)
        until(lambda: re.search(RESET, fetch(controller, "/run.json")), "the fault in /run.json")
        counts = dict(re.findall(r'(?m)^flodl_host_faults_total{kind="(\w+)"} (\S+)', fetch(controller, "/metrics")))
        self.assertEqual({kind: float(count) for kind, count in counts.items() if float(count)}, {"gpu": 1})
