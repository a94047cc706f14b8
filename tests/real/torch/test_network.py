"""Launches jobs on two machines with faulty networks. Needs torch, iproute2 and nftables."""

import os
import sys
import unittest
from contextlib import ExitStack

from tests.support.network import SUBNET, Network
from tests.support.transcripts import read_cause
from tools.torch_env import NEWEST, OLDEST, python_with

ADDRESSES = {"a": f"{SUBNET}.2", "b": f"{SUBNET}.3"}
BOOT = 'hostname $0; mount --bind $0.hosts /etc/hosts; exec "$@"'
FIREWALL = """
nft add table inet filter
nft add chain inet filter input '{type filter hook input priority 0;}'
nft add rule inet filter input 'iifname eth0 tcp flags & (syn|ack) == syn tcp dport != 29500 drop'
"""
DOCKER = "ip link add name docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0"
TRAIN = """
import os, socket, time, torch, torch.distributed as dist
if "SLOW" in os.environ:
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    debugger = socket.create_server(("127.0.1.1", 0))
    time.sleep(12 * int(os.environ["RANK"]))
dist.init_process_group("gloo")
dist.all_reduce(kept := torch.ones(1))  # torch 2.6 can deadlock at exit on a temporary tensor.
dist.destroy_process_group()
"""
# It waits in torch.distributed without Gloo, while a server listens where Gloo would.
WAIT_WITH_SERVER = """
import socket, time, torch.distributed as dist
server = socket.create_server(("127.0.0.1", 0))
exec(compile("def init_process_group(): time.sleep(16)", dist.distributed_c10d.__file__, "exec"))
init_process_group()
"""
# NCCL cannot start without a GPU, so this program only raises its error.
NCCL_ERROR = "raise RuntimeError('NCCL error: ncclSystemError: System call failed')"


class StartupTests(unittest.TestCase):
    def setUp(self):
        if not os.environ.get("NETWORK_TESTS"):
            self.skipTest("run `make network`")
        stack = ExitStack()
        self.addCleanup(stack.close)
        self.network = stack.enter_context(Network())
        stack.callback(lambda: print(self.network.format_logs()))
        for host in ADDRESSES:
            self.network.add_host(host)

    def configure(self, script, hosts="ab"):
        for host in hosts:
            self.network.run("nsenter", f"--net=/run/netns/{host}", "sh", "-ec", script)

    def launch(self, host, *options, script=TRAIN, own_address=None, torch=NEWEST, **environ):
        """Start a node. ``own_address`` is what its name resolves to on that node."""
        python = python_with(torch) if "torch" in script else sys.executable
        self.assertIsNotNone(python, "run `make torch-env`")
        table = {"localhost": "127.0.0.1", **ADDRESSES, host: own_address or ADDRESSES[host]}
        (self.network.directory / f"{host}.hosts").write_text("".join(f"{ip} {name}\n" for name, ip in table.items()))
        (self.network.directory / f"{host}.py").write_text(script)
        boot = ("unshare", "--uts", "--mount", "sh", "-ec", BOOT, host)
        command = ("flodl-tw", "launch", "--nnodes=2", "--rdzv-backend=c10d", "--rdzv-endpoint=a:29500", *options)
        environ |= {"PYTHON_EXEC": str(python), "LOGLEVEL": "INFO"}
        return self.network.spawn(*boot, *command, f"{host}.py", host=host, environ=environ)

    def assert_fails_with(self, nodes, pattern):
        for node in nodes:
            self.assertNotEqual(node.wait(), 0)
        self.assertRegex(read_cause(nodes[0].output), pattern)

    def test_firewall_that_admits_only_the_endpoint(self):
        self.configure(FIREWALL)
        first, _ = (self.launch(host) for host in "ab")
        first.wait_for(r"cannot connect to host '.' at 10\.9\.0\.. on eth0 .*timed out.*check the firewall")

    def test_firewall_with_unnamed_gloo_threads(self):
        self.configure(FIREWALL)
        first, _ = (self.launch(host, torch=OLDEST) for host in "ab")
        first.wait_for("cannot connect to host .*check the firewall")

    def test_firewall_with_lazy_connections(self):
        self.configure(FIREWALL)
        first, _ = (self.launch(host, TORCH_GLOO_LAZY_INIT="1") for host in "ab")
        first.wait_for("cannot connect to host .*check the firewall")

    def test_name_that_resolves_to_loopback(self):
        nodes = [self.launch(host, own_address="127.0.1.1") for host in "ab"]
        self.assert_fails_with(nodes, r"at 127\.0\.1\.1 on lo.*set GLOO_SOCKET_IFNAME=eth0 .*/etc/hosts")

    def test_docker_bridge(self):
        self.configure(DOCKER)
        nodes = [self.launch(host, torch=OLDEST, GLOO_SOCKET_IFNAME="docker0") for host in "ab"]
        self.assert_fails_with(nodes, r"172\.17\.0\.1 on docker0 \(both hosts.*set GLOO_SOCKET_IFNAME=eth0")

    def test_missing_gloo_interface(self):
        nodes = [self.launch("a"), self.launch("b", GLOO_SOCKET_IFNAME="ens5")]
        self.assert_fails_with(nodes, "GLOO_SOCKET_IFNAME=ens5 matches no .* 'b'; set GLOO_SOCKET_IFNAME=eth0 on 'b'")

    def test_unroutable_nccl_interface(self):
        self.configure(DOCKER, "b")
        nodes = [self.launch("a", script=NCCL_ERROR), self.launch("b", script=NCCL_ERROR, NCCL_SOCKET_IFNAME="^eth,lo")]
        self.assert_fails_with(nodes, "to host 'b' .* on docker0 .*no route.* selects; set NCCL_SOCKET_IFNAME=eth0")

    def test_slow_start_has_no_finding(self):
        # Both settings are wrong, but the program overrides Gloo's and does not use NCCL.
        nodes = [self.launch(host, own_address="127.0.1.1", SLOW="1", NCCL_SOCKET_IFNAME="lo") for host in "ab"]
        self.assertEqual([node.wait() for node in nodes], [0, 0])
        self.assertNotRegex(nodes[0].output, "cannot connect to host|SOCKET_IFNAME|differ")

    def test_unrelated_listener_has_no_finding(self):
        nodes = [self.launch(host, script=WAIT_WITH_SERVER, own_address="127.0.0.1") for host in "ab"]
        self.assertEqual([node.wait() for node in nodes], [0, 0])
        self.assertNotIn("cannot connect to host", nodes[0].output)

    def test_different_software(self):
        script = "import time; time.sleep(600)  # torch"
        first = self.launch("a", script=script)
        self.launch("b", script=script + "\n", torch=OLDEST)
        first.wait_for(rf"differ in script contents .* and torch version \(.*{OLDEST}\S* on 'b'")

    def test_refused_nodes_are_shown_once(self):
        first = self.launch("a", script="")
        first.wait_for("joined")
        self.launch("b", "--rdzv-id=other", "--rdzv-conf=join_timeout=1", script="").wait()
        self.launch("b", script="", FLODL_JOIN_TOKEN="5a" * 16).wait()
        self.assertEqual(first.output.count("refused host 'b'"), 1)
        self.assertEqual(first.output.count(f"refused {ADDRESSES['b']}: it does not have this host's token"), 1)
