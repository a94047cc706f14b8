"""Jobs of an ordinary account, on hosts where other accounts log in or open tunnels."""

import ctypes
import os
import shlex
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import yaml

from tests.real.ssh.cases import SshTestCase
from tests.support.accounts import PING_STORE, PRIVATE_ROUTES, Account, format_software_mounts
from tests.support.browser import Browser, find_skip_reason
from tests.support.namespaces import CLONE_NEWNET
from tests.support.network import wait_until

FLODL_TW = str(Path(sys.executable).with_name("flodl-tw"))
ERROR = "confidential row"
FAILS_ONCE = f"""
import os, runpy
if (os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == ("1", "0"):
    raise ValueError({ERROR!r})
runpy.run_path("rank.py")
"""
PORT = 29500
LOCAL_PORT = 8080
"""The near end of a tunnel. Each lab has its own network, so fixed ports are safe."""


def set_network(namespace):
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


@contextmanager
def enter_network(path):
    """Move this thread, and so the processes that it starts, to a network namespace."""
    with open("/proc/thread-self/ns/net") as original, open(path) as other:
        set_network(other)
        try:
            yield
        finally:
            set_network(original)


class AccountsTestCase(SshTestCase):
    def setUp(self):
        super().setUp()
        self.lab.directory.chmod(0o755)
        self.lab.run("sh", "-ec", format_software_mounts())
        temporary = self.lab.directory / "tmp"
        temporary.mkdir()
        temporary.chmod(0o1777)
        self.lab.environ["TMPDIR"] = str(temporary)
        self.owner = self.add_account("owner", 61001)
        self.owner.take(self.work)

    def add_account(self, name, uid):
        """Add an account that can log in to every host with a key of its own."""
        account = Account.create(name, uid, self.lab.directory)
        with (self.lab.directory / "etc/passwd").open("a") as users:
            users.write(account.passwd_line)
        settings = account.home / ".ssh"
        settings.mkdir()
        for file in ("config", "known_hosts"):
            (settings / file).write_text((self.lab.directory / ".ssh" / file).read_text())
        self.lab.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(settings / "lab_key"))
        account.take(settings)
        return account

    def start_as(self, account, host, *argv):
        return self.lab.spawn(*self.lab.on(host), *account.prefix, *argv)

    def run_as(self, account, host, *argv):
        """Return the exit status and output of a command, which runs through ssh unless the host is ``head``."""
        login = argv if host == "head" else ("ssh", host, shlex.join(argv))
        status, output = self.run_command(*account.prefix, *login)
        return status, output.strip()

    def open_tunnel(self, host, destination, target):
        """Run the owner's ``ssh -L`` on ``host``, and wait until it listens."""
        tunnel = self.start_as(self.owner, host, "ssh", "-N", "-L", f"{LOCAL_PORT}:{target}", destination)
        listeners = (*self.lab.on(host), "ss", "-Hltn", f"sport = {LOCAL_PORT}")
        wait_until(lambda: tunnel.popen.poll() is not None or self.lab.run(*listeners), "the tunnel")
        self.assertIsNone(tunnel.popen.poll())
        return tunnel


class HostfileTests(AccountsTestCase):
    def start_after_error(self, *options):
        """Start the owner's job, and wait for its restart. Return the launcher, and the link's port and query."""
        (self.work / "train.py").write_text(FAILS_ONCE)
        self.boot("alder", "birch")
        launcher = self.launch("--max-restarts=1", *options, "train.py", wrapper=self.owner.prefix)
        self.wait_for_start(launcher, 2, round=1)
        return launcher, *launcher.wait_for(r"dashboard: http://head:(\d+)/(\?view=\S+)").groups()

    def test_stranger_on_the_hosts_gets_no_store_logs_or_actions(self):
        stranger = self.add_account("stranger", 61002)
        launcher, port, _ = self.start_after_error("--log-dir=logs")
        for host in ("alder", "birch"):
            ping = (sys.executable, "-c", PING_STORE, "head", port)
            self.assertEqual(self.run_as(stranger, host, *ping), (0, "refused"), host)
            self.assertEqual(self.run_as(self.owner, host, *ping), (0, "served"), host)

        for host in ("head", "birch"):
            urls = [
                word for route in ("state.json", *PRIVATE_ROUTES) for word in ("-o/dev/null", f"head:{port}/{route}")
            ]
            _, codes = self.run_as(stranger, host, "curl", "-sS", "-m60", "-w%{http_code} ", *urls)
            self.assertEqual(codes.split(), ["200", *["403"] * len(PRIVATE_ROUTES)], host)
            status, output = self.run_as(stranger, host, FLODL_TW, "abort", f"head:{port}")
            self.assertNotEqual(status, 0)
            self.assertIn("token", output)

        self.assert_completes(launcher, "alder", "birch")
        search = ("grep", "-rh", ERROR, str(self.work / "logs"))
        self.assertIn(ERROR, self.run_as(self.owner, "birch", *search)[1])
        _, output = self.run_as(stranger, "birch", *search)
        self.assertIn("Permission denied", output)
        self.assertNotIn(ERROR, output)

    def test_link_works_in_a_browser_through_another_host(self):
        self.assertIsNone(find_skip_reason())
        launcher, port, query = self.start_after_error()
        # cedar is the laptop, and birch the login node.
        self.boot("cedar")
        tunnel = self.open_tunnel("cedar", "birch", f"head:{port}")
        with enter_network(f"/proc/{tunnel.popen.pid}/root/run/netns/cedar"), closing(Browser()) as browser:

            def read(selector="body"):
                return browser.run("return document.querySelector(arguments[0])?.innerText ?? ''", selector)

            for wrong in ("", f"?view={'0' * 32}"):
                browser.driver.get(f"http://localhost:{LOCAL_PORT}/{wrong}")
                self.assertIn("link", read())
                self.assertNotIn(ERROR, browser.driver.page_source)
                self.assertEqual(browser.run("return fetch('run.json' + location.search).then(r => r.status)"), 403)

            browser.driver.get(f"http://localhost:{LOCAL_PORT}/{query}")
            # Without the event stream, the page polls and says so here.
            wait_until(lambda: read("#live") == "live", "the event stream")
            wait_until(lambda: ERROR in read(), "the error")
            self.assertNotIn("operator restart", read("#events"))
            self.assertEqual(self.run_as(self.owner, "head", FLODL_TW, "restart")[0], 0)
            wait_until(lambda: "operator restart" in read("#events"), "the restart's event")

        self.lab.kill(tunnel.pid)
        self.wait_for_start(launcher, 2, round=2)
        self.assert_completes(launcher, "alder", "birch")


class TunnelAccountTests(AccountsTestCase):
    """As in flodl's guide, birch reaches alder's loopback controller through an account that may only forward."""

    def join_through_tunnel(self, *options):
        """Start the owner's controller with ``options``, and return the agent."""
        account = self.add_account("flodl-join", 61003)
        key = (self.owner.home / ".ssh/lab_key.pub").read_text()
        limits = f'restrict,port-forwarding,permitopen="127.0.0.1:{PORT}",command="/bin/false"'
        (account.home / ".ssh/lab_key.pub").write_text(f"{limits} {key}")
        self.boot("alder", "birch")
        self.controller = self.start_as(self.owner, "alder", "flodl-tw", "controller", *options)
        wait_until(lambda: self.lab.run(*self.lab.on("alder"), "ss", "-Hltn", f"sport = {PORT}"), "the controller")
        self.open_tunnel("birch", "flodl-join@alder", f"127.0.0.1:{PORT}")
        join = ("flodl-tw", "join", f"127.0.0.1:{LOCAL_PORT}", "--nproc=1", "--", "python", "rank.py")
        return self.start_as(self.owner, "birch", *join)

    def assert_trains_with_the_store(self, agent):
        wait_until(lambda: agent.popen.poll() is not None or self.find_events("start"), "the rank")
        (start,) = self.find_events("start")
        store = [os.fsdecode(bytes.fromhex(start["environ"][name])) for name in ("MASTER_ADDR", "MASTER_PORT")]
        self.assertEqual(self.run_as(self.owner, "birch", sys.executable, "-c", PING_STORE, *store), (0, "served"))
        # Admission does not make the tunnel's account an operator.
        abort = ("curl", "-sS", "-XPOST", "-o/dev/null", "-w%{http_code}", f"127.0.0.1:{LOCAL_PORT}/abort")
        self.assertEqual(self.run_as(self.owner, "birch", *abort), (0, "403"))
        (self.work / "finish").touch()
        self.assertEqual(agent.wait(), 0)
        self.assertEqual(len(self.find_events("done")), 1)

    def test_bare_loopback_controller_refuses_and_names_the_option(self):
        agent = self.join_through_tunnel(f"--port={PORT}", "--target-ranks=1", "--interface=127.0.0.1")
        self.assertEqual(agent.wait(), 2)
        self.assertIn("--open-admission", agent.output)
        self.controller.wait_for("another user.*--open-admission")
        self.assertEqual(self.find_events("start"), [])

    def test_open_admission_admits_the_account(self):
        options = (f"--port={PORT}", "--target-ranks=1", "--interface=127.0.0.1", "--open-admission")
        self.assert_trains_with_the_store(self.join_through_tunnel(*options))

    def test_tunnel_only_admits_the_account(self):
        join = {"discovery": True, "tunnel_only": True, "min_rank_start": 1, "target_ranks": 1}
        controller = {"host": "alder", "port": PORT, "path": str(self.work), "join": join}
        (self.work / "cluster.yml").write_text(yaml.safe_dump({"cluster": {"controller": controller, "workers": []}}))
        self.assert_trains_with_the_store(self.join_through_tunnel("--cluster=cluster.yml"))
