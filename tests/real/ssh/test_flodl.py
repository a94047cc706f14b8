"""``launch --cluster`` with the real flodl program."""

import json
import re
import signal
import sys

import yaml

from tests.real.flodl.cases import WEIGHTS
from tests.real.flodl.cluster import ENVIRON, PORT, PROGRAM
from tests.real.ssh.cases import SshTestCase
from tests.support.full import full_only
from tests.support.network import BRIDGE_ADDRESS, wait_until
from tests.support.store_client import PING, PONG
from tests.unit.core.store.queries import HELLO

SLOW_STEPS = {"TRAIN_TEST_STEP_MS": "1000"}
PING_STORE = f"""
import contextlib, socket
with socket.create_connection(("127.0.0.1", {PORT}), 10) as store, contextlib.suppress(OSError):
    store.sendall({HELLO + PING!r})
    print("answered" if store.recv(4) == {PONG!r} else "")
"""


class ClusterFileTests(SshTestCase):
    def setUp(self):
        super().setUp()
        self.assertTrue(PROGRAM.exists(), f"{PROGRAM} is not built; run `make flodl-build`")
        (self.work / "train").symlink_to(PROGRAM)

    def launch_cluster(self, *args, env=None, backend="cpu", **workers):
        """Launch the example. ``workers`` maps each host to the keys that it adds to the cluster file."""
        defaults = {"local_devices": [0], "nccl_socket_ifname": "eth0", "path": str(self.work)}
        cluster = {
            "controller": {"host": "head", "port": PORT, "path": str(self.work)},
            "workers": [{"host": host, **defaults, **keys} for host, keys in workers.items()],
            "env": {"OMP_NUM_THREADS": ENVIRON["OMP_NUM_THREADS"], **(env or {})},
        }
        (self.work / "cluster.yml").write_text(yaml.safe_dump({"cluster": cluster}))
        return self.lab.launch("--cluster", "cluster.yml", "--backend", backend, "./train", *args)

    def boot_behind_firewall(self, name):
        """Boot a host that can reach the controller only through a tunnel."""
        self.boot(name)
        self.lab.run(*f"ip -n {name} rule add to {BRIDGE_ADDRESS} ipproto tcp dport {PORT} prohibit".split())

    def wait_for_first_steps(self, launcher):
        wait_until(lambda: not launcher.is_running or self.read_output(launcher).count("first step") == 2, "training")
        self.assertTrue(launcher.is_running)

    def read_output(self, launcher):
        return launcher.stdout.decode() + launcher.stderr

    def assert_trains(self, launcher):
        self.assertEqual(launcher.wait(), 0)
        learned = [json.loads(text) for text in re.findall(r"weights (\[.*?\])", self.read_output(launcher))]
        self.assertEqual(len(learned), 2)
        for weights in learned:
            for expected, actual in zip(WEIGHTS, weights, strict=True):
                self.assertAlmostEqual(expected, actual, delta=0.1)
        self.assert_ends(launcher, 0)

    def test_example_trains_with_each_workers_path_and_ssh_keys(self):
        self.boot("alder")
        self.lab.boot("birch", "Port=2222", "AllowUsers=tcsh-user")
        # As in flodl, new host keys are accepted.
        self.lab.trust()
        (self.lab.directory / ".ssh/config").unlink()
        other = self.lab.directory / "other path"
        other.mkdir()
        (other / "train").symlink_to(PROGRAM)
        key = str(self.lab.directory / ".ssh/lab_key")
        launcher = self.launch_cluster(
            *("--output", "model.fdl"),
            alder={"ssh": {"options": [f"IdentityFile={key}"]}},
            second={
                "path": str(other),
                "ssh": {"target": "birch", "port": 2222, "user": "tcsh-user", "identity_file": key},
            },
        )
        self.assert_trains(launcher)
        self.assertEqual([(path / "model.fdl").exists() for path in (self.work, other)], [True, True])

    def test_example_trains_through_tunnels_that_end_with_the_job(self):
        self.boot_behind_firewall("alder")
        self.boot_behind_firewall("birch")
        self.lab.configure_ssh("ControlMaster auto", "ControlPersist 600", "ControlPath /run/master-%h")
        self.assert_trains(self.launch_cluster(alder={"tunnel": True}, birch={"tunnel": True}))
        wait_until(lambda: not self.lab.run(*self.lab.on("birch"), "ss", "-Hltn", f"sport = {PORT}"), "the tunnel")

    def test_tunnel_does_not_give_its_host_loopback_rights(self):
        self.boot("alder")
        self.boot_behind_firewall("birch")
        self.assert_tunnel_has_no_rights(self.launch_cluster(env=SLOW_STEPS, alder={}, birch={"tunnel": True}))

    def test_controller_on_loopback_still_needs_the_token(self):
        self.boot("alder", "birch")
        tunneled = {"tunnel": True}
        self.assert_tunnel_has_no_rights(self.launch_cluster(env=SLOW_STEPS, alder=tunneled, birch=tunneled))

    def assert_tunnel_has_no_rights(self, launcher):
        self.wait_for_first_steps(launcher)
        # Another user of birch can reach the tunnel, but cannot read the job's directory.
        address, stranger = f"127.0.0.1:{PORT}", {"host": "birch", "environ": {"HOME": "/run"}}
        for route in ("abort", "restart", "stacks", "logs"):
            request = ("curl", "-so/dev/null", "-w%{http_code}", "--json", '{"rank": 0}', f"http://{address}/{route}")
            self.assertEqual(self.run_command(*request, **stranger), (0, "403"), route)
        # The command can see birch's processes, and would wait for those of an agent that uses the same address.
        join = ("flodl-tw", "join", f"localhost:{PORT}", "--host=stranger", "--nproc=1", "--", "true")
        self.assertNotEqual(self.run_command(*join, **stranger)[0], 0)
        status, output = self.run_command(sys.executable, "-c", PING_STORE, **stranger)
        self.assertEqual((status, output.strip()), (0, ""))
        # The job's owner keeps these rights.
        self.assertEqual(self.run_command("flodl-tw", "abort")[0], 0)
        self.assert_ends(launcher, 1)

    def test_tunnel_whose_port_is_refused_ends_the_start(self):
        self.boot("alder")
        self.lab.boot("birch", "AllowTcpForwarding=no")
        self.assert_start_fails(self.launch_cluster(alder={}, birch={"tunnel": True}), "birch")

    def test_tunnel_is_refused_with_nccl(self):
        launcher = self.launch_cluster(backend="nccl", alder={}, birch={"tunnel": True})
        self.assert_start_fails(launcher, "tunnel")

    def test_sigkill_leaves_no_coordinator_relay_or_tunnel(self):
        self.boot("alder", "birch")
        launcher = self.launch_cluster(env=SLOW_STEPS, alder={}, birch={"tunnel": True})
        self.wait_for_first_steps(launcher)
        launcher.send_signal(signal.SIGKILL)
        self.assert_ends(launcher, 137)

    @full_only
    def test_pulled_cable_leaves_no_process_behind_a_tunnel(self):
        # birch's agent is connected to its own sshd, which keeps that connection open.
        self.boot("alder", "birch")
        launcher = self.launch_cluster(env=SLOW_STEPS, alder={}, birch={"tunnel": True})
        self.wait_for_first_steps(launcher)
        self.lab.pull_cable("birch")
        self.assert_ends(launcher, 1)
