"""The predicted interfaces of Gloo and NCCL, and the description of a host's software."""

import platform
import sys
import tempfile
from pathlib import Path
from unittest import TestCase, mock

from flodl_tw.agent.checks.software import describe_software
from flodl_tw.agent.evidence import backend_addresses
from flodl_tw.agent.evidence.backend_addresses import is_address_in_use, is_gloo_running, predict_gloo, predict_nccl
from flodl_tw.core.frames import StackFrame
from flodl_tw.net.interfaces import Interface

INTERFACES = [Interface(name, f"10.0.0.{n}") for n, name in enumerate(("lo", "docker0", "eth10", "eth1", "ib0"))]


class PredictionTests(TestCase):
    def setUp(self):
        patch = mock.patch.object(backend_addresses, "NCCL_CONF", "/dev/null")
        patch.start()
        self.addCleanup(patch.stop)

    def test_nccl_default(self):
        names = [predict_nccl(INTERFACES[:count], {}).interface for count in (1, 2, 4, 5)]
        self.assertEqual(names, ["lo", "docker0", "eth10", "ib0"])

    def test_nccl_avoids_the_bridge_of_libvirt(self):
        interfaces = [Interface("virbr0", "192.168.122.1"), Interface("bond0", "10.0.0.1")]
        self.assertEqual([predict_nccl(interfaces[:count], {}).interface for count in (1, 2)], ["virbr0", "bond0"])

    def test_nccl_variable(self):
        cases = {"eth1": "eth10", "=eth1": "eth1", "^lo,docker": "eth10", "^=lo,docker": "docker0", "ens": ""}
        for setting, name in cases.items():
            self.assertEqual(predict_nccl(INTERFACES, {"NCCL_SOCKET_IFNAME": setting}).interface, name)

    def test_nccl_file(self):
        with tempfile.TemporaryDirectory() as home:
            Path(home, ".nccl.conf").write_text("NCCL_SOCKET_IFNAME==eth1\n")
            self.assertEqual(predict_nccl(INTERFACES, {"HOME": home}).interface, "eth1")

    def test_gloo_needs_exact_names(self):
        for setting, name in {"eth1,ib0": "eth1", "eth": "", "eth1,ens5": ""}.items():
            self.assertEqual(predict_gloo(INTERFACES, {"GLOO_SOCKET_IFNAME": setting}).interface, name)


class EvidenceTests(TestCase):
    def test_rank_in_the_constructor_uses_gloo(self):
        with tempfile.NamedTemporaryFile("w", suffix=".py") as file:
            print("backend = ProcessGroupGloo(", "backend = ProcessGroupNCCL(", sep="\n", file=file, flush=True)
            found = [is_gloo_running([StackFrame("helper", file.name, line)], ()) for line in (1, 2)]
        self.assertEqual(found, [True, False])

    def test_loopback_listener_counts_only_if_the_ranks_listen_nowhere_else(self):
        interfaces = [Interface("lo", "127.0.0.1"), Interface("eth0", "10.0.0.1")]
        for address, listening, expected in (
            ("127.0.0.1", {"127.0.0.1", "0.0.0.0"}, True),
            ("127.0.0.1", {"127.0.0.1", "10.0.0.1"}, False),
            ("10.0.0.1", {"127.0.0.1", "10.0.0.1"}, True),
            ("10.0.0.1", {"127.0.0.1"}, False),
        ):
            self.assertEqual(is_address_in_use(address, listening, interfaces), expected, (address, listening))


class SoftwareTests(TestCase):
    def test_script_module_and_command(self):
        versions = {"python": platform.python_version(), "torch": "2.6.0+cpu"}
        with tempfile.TemporaryDirectory() as directory, mock.patch.object(sys, "path", [directory, *sys.path]):
            Path(directory, "torch").mkdir()
            Path(directory, "torch/version.py").write_text("__version__ = '2.6.0+cpu'\n")
            script = Path(directory, "train.py")
            script.touch()
            for arguments in (["-X", "dev", str(script)], ["-u", "-m", "train"]):
                software = describe_software([sys.executable, *arguments], {})
                self.assertEqual(software, {**versions, "script": "sha256 e3b0c442"})
            self.assertEqual(describe_software([sys.executable, "-c", str(script)], {}), versions)
        self.assertEqual(describe_software(["/bin/true"], {}), {})
