"""Hosts that cannot start, and routes to them that need care. A job must never wait for such a host."""

import sys
from pathlib import Path

import flodl_tw
from flodl_tw.core.version import VERSION
from tests.real.ssh.cases import SshTestCase
from tests.support.full import full_only
from tests.support.network import wait_until

CORE = Path(flodl_tw.__file__).parent / "core"
IDLE_CLIENT = """
import signal, socket, sys
connection = socket.create_connection((sys.argv[1], 22))
print(connection.recv(100))
signal.pause()
"""


def hide(directory):
    """Return a shell command that makes a directory empty on one host."""
    return f"mount -t tmpfs none '{directory}'"


class LoginTests(SshTestCase):
    def setUp(self):
        super().setUp()
        self.boot("alder")

    def test_host_that_drops_packets(self):
        # With a fixed neighbour entry, no failed ARP request reports that the host is off.
        entry = (self.lab.addresses["birch"], "lladdr", "02:00:00:00:00:99", "dev", "br0")
        self.lab.run("ip", "neighbour", "add", *entry)
        self.assert_start_fails(self.launch("rank.py"), "birch")

    def test_every_host_that_cannot_be_reached_is_named(self):
        self.lab.boot("birch", "Port=2222")
        self.assert_start_fails(self.launch("rank.py", hosts="alder\nbirch\nmisspelled\n"), "birch", "misspelled")

    def test_unknown_host_key(self):
        self.boot("birch")
        self.lab.trust("alder")
        self.assert_start_fails(self.launch("rank.py"), "birch", "key")
        self.assertNotIn("birch", (self.lab.directory / ".ssh/known_hosts").read_text())

    def test_ssh_config_can_accept_new_host_keys(self):
        self.boot("birch")
        self.lab.trust()
        self.lab.configure_ssh("StrictHostKeyChecking accept-new")
        self.assert_completes(self.launch("rank.py"), "alder", "birch")

    def test_password_prompt(self):
        self.lab.boot("birch", "PasswordAuthentication=yes", "PubkeyAuthentication=no")
        self.assert_start_fails(self.launch("rank.py"), "birch", "key")

    def test_startup_file_that_reads_the_job(self):
        self.boot("birch")
        (self.lab.directory / ".bashrc").write_text('[ "$(hostname)" != birch ] || read -r answer\n')
        self.assert_start_fails(self.launch("rank.py"), "birch")

    def test_spare_replaces_a_host_that_cannot_be_reached(self):
        self.boot("cedar")
        launcher = self.launch("--nnodes=2", "rank.py", hosts="birch\nalder\ncedar\n")
        self.assert_completes(launcher, "alder", "cedar")
        self.assertIn("birch", launcher.stderr)


class InstallationTests(SshTestCase):
    def launch_with(self, setup, *options):
        """Launch on two hosts, of which birch has run the shell command ``setup``."""
        self.boot("alder")
        self.lab.boot("birch", setup=setup)
        return self.launch(*options, "rank.py")

    def test_missing_directory(self):
        self.assert_start_fails(self.launch_with(hide(self.work.parent)), "birch", self.work)

    def test_missing_script_uses_no_restart(self):
        self.assert_start_fails(self.launch_with(hide(self.work), "--max-restarts=3"), "birch", "rank.py")

    def test_missing_python(self):
        self.assert_start_fails(self.launch_with(hide(sys.prefix)), "birch", "--remote-python")

    def test_python_without_the_package(self):
        self.assert_start_fails(self.launch_with(hide(f"{sys.prefix}/lib")), "birch", "install")

    def test_remote_python_names_another_installation(self):
        python = self.lab.directory / "other python"
        python.write_text(f'#!/bin/sh\nhostname >>~/used\nexec "{sys.executable}" "$@"\n')
        python.chmod(0o755)
        self.assert_completes(self.launch_with("", "--remote-python", python), "alder", "birch")
        self.assertEqual(sorted((self.lab.directory / "used").read_text().split()), ["alder", "birch"])

    def test_another_version(self):
        (self.lab.directory / "version.py").write_text('VERSION = "0.99.1"\n')
        # Keep this host's bytecode out of the checkout.
        setup = f"mount --bind version.py '{CORE}/version.py'; {hide(CORE / '__pycache__')}"
        self.assert_start_fails(self.launch_with(setup), "birch", "0.99.1", VERSION)


class RouteTests(SshTestCase):
    def launch_behind_jump_host(self, *options):
        self.boot("alder", "birch", "cedar")
        self.lab.configure_ssh("Host birch", "ProxyJump cedar")
        return self.launch(*options, "rank.py")

    def test_jump_host_needs_an_endpoint(self):
        self.assert_start_fails(self.launch_behind_jump_host(), "birch", "--rdzv-endpoint")

    def test_jump_host_works_with_an_endpoint(self):
        self.assert_completes(self.launch_behind_jump_host("--rdzv-endpoint=head"), "alder", "birch")

    def test_password_prompt_of_a_jump_host(self):
        self.boot("alder", "birch")
        self.lab.boot("cedar", "PasswordAuthentication=yes", "PubkeyAuthentication=no")
        self.lab.configure_ssh("Host birch", "ProxyJump cedar")
        self.assert_start_fails(self.launch("rank.py"), "birch")

    def test_firewall_that_admits_only_ssh(self):
        self.boot("alder", "birch")
        self.lab.run("ip", "rule", "add", "ipproto", "tcp", "sport", "29400", "blackhole")
        launcher = self.launch("--rdzv-endpoint=head:29400", "rank.py")
        self.assert_start_fails(launcher, "head:29400")
        # On a busy machine, the job can end before the slower host has timed out too.
        self.assertRegex(launcher.stderr, "(alder|birch).*cannot connect to the controller")

    def test_connections_that_sshd_drops_are_retried(self):
        self.lab.boot("alder", "MaxStartups=1")
        # An idle client takes the only place. Logins that compete for it can use up their retries on a busy machine.
        idle_client = self.lab.spawn(sys.executable, "-uc", IDLE_CLIENT, self.lab.addresses["alder"])
        idle_client.wait_for("SSH-")
        launcher = self.launch("rank.py", hosts="alder\n")
        wait_until(lambda: "past MaxStartups" in self.lab.format_logs(), "a dropped connection")
        self.lab.kill(idle_client.pid)
        self.assert_completes(launcher, "alder")

    @full_only
    def test_32_logins_through_one_sshd(self):
        self.lab.boot("alder")
        self.lab.configure_ssh("Host node*", "HostName alder")
        launcher = self.launch("rank.py", hosts="".join(f"node{index}\n" for index in range(32)))
        self.assert_completes(launcher, *["alder"] * 32)
