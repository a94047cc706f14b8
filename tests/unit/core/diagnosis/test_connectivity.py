"""The plan and the findings of the connection test."""

from functools import partial
from unittest import TestCase

from flodl_tw.core.diagnosis.connectivity import Finding, apply_finding, find_unreachable, plan_attempts
from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.wire.startup import CONNECTED, CONTROL, GLOO, LOCAL, NCCL, NO_ROUTE, TIMED_OUT, Endpoint, Listeners

ETH = Endpoint("eth0", "10.0.0.2", 1)
LO = Endpoint("lo", "127.0.1.1", 2)
DOCKER = Endpoint("docker0", "172.17.0.1", 3, "docker")


def find(endpoints, results, error=""):
    hosts = {"a": Listeners("1", {}), "b": Listeners("2", endpoints)}
    return find_unreachable(hosts, dict(zip(plan_attempts(hosts), results, strict=True)), error)


class ConnectivityTests(TestCase):
    def test_each_host_is_tested_once_from_another_machine(self):
        endpoints = {GLOO: ETH, NCCL: ETH, CONTROL: ETH}
        hosts = {host: Listeners(network, endpoints) for host, network in zip("abcd", "1123", strict=True)}
        self.assertEqual([each.source + each.target for each in plan_attempts(hosts)], ["da", "db", "bc", "cd"])
        self.assertEqual(plan_attempts({host: hosts[host] for host in "ab"}), [])

    def test_findings(self):
        for endpoints, results, pattern in (
            ({GLOO: ETH, CONTROL: ETH}, [TIMED_OUT], r"timed out\); check the firewall[^;]*$"),
            ({GLOO: LO, CONTROL: ETH}, [LOCAL, CONNECTED], "set GLOO_SOCKET_IFNAME=eth0 on 'b', .*/etc/hosts$"),
            ({GLOO: LO, CONTROL: ETH}, [LOCAL, TIMED_OUT], "/etc/hosts; also check the firewall"),
            ({NCCL: DOCKER}, [LOCAL], "both hosts.*=docker selects; set NCCL_SOCKET_IFNAME on 'b'"),
            ({NCCL: ETH}, [NO_ROUTE], "by default; check the firewall.*if it persists, set NCCL"),
        ):
            self.assertRegex("; ".join(find(endpoints, results)[:2]), pattern)

    def test_hint_covers_the_other_unreachable_hosts(self):
        hosts = {host: Listeners(host, {GLOO: LO}) for host in "ab"}
        finding = find_unreachable(hosts, dict.fromkeys(plan_attempts(hosts), LOCAL))
        self.assertRegex(finding.problem, "; the test also failed for 'b'$")
        self.assertRegex(finding.hint, "on 'a' .*, and likewise on the others$")

    def test_address_that_the_ranks_do_not_use_is_no_finding(self):
        self.assertIsNone(find({NCCL: DOCKER, CONTROL: ETH}, [CONNECTED, TIMED_OUT]))
        self.assertIsNone(find({GLOO: LO}, [LOCAL], "Connection refused, remote=[10.0.0.2]:4000"))

    def test_finding_explains_a_hang_but_not_a_bug(self):
        explain = partial(apply_finding, finding=Finding("blocked", "open it"))
        hang = explain(explain(RunFailure(FailureKind.HANG, "hang: rank 1", "b", 1)))
        self.assertEqual((hang.host, hang.notes), (None, ("blocked; open it",)))
        bug = RunFailure(FailureKind.RANK_EXIT, "", "b", 1, 1, "ValueError")
        self.assertIs(explain(bug), bug)
