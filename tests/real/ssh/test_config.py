"""Settings in the user's ssh configuration and environment. None may break a job or hide ssh's reason."""

import sys
import sysconfig
from pathlib import Path

import flodl_tw
from tests.real.ssh.cases import SshTestCase
from tests.support.full import full_only

ROOT = Path(flodl_tw.__file__).parents[1]
UNHELPFUL = (
    *("IgnoreUnknown UseKeychain", "UseKeychain yes", "LogLevel QUIET", "VisualHostKey yes", "IdentitiesOnly yes"),
    *("RequestTTY force", "EscapeChar 0", "ForwardAgent yes", "ForwardX11 yes", "SendEnv *", "Compression yes"),
    *("LocalForward 6006 localhost:6006", "DynamicForward 1080", "RemoteForward 22 localhost:22"),
    *("ExitOnForwardFailure yes", "PermitLocalCommand yes", "LocalCommand true", "StdinNull yes"),
    *("ControlMaster auto", "ControlPath /run/shared-%C", "ControlPersist 600"),
)


class ConfigTests(SshTestCase):
    def test_settings_for_other_uses_do_not_break_the_job(self):
        self.boot("alder", "birch", "cedar")
        self.lab.configure_ssh(
            *UNHELPFUL,
            *("Host alder", "ForkAfterAuthentication yes", "Host birch", "RemoteCommand cd /; exec bash"),
            *("Host cedar", "SessionType none", "ProxyJump trainer@alder:22,birch"),
        )
        launcher = self.launch("--rdzv-endpoint=head", "rank.py", hosts="alder\nbirch\ncedar\n")
        self.assert_completes(launcher, "alder", "birch", "cedar")

    def test_quiet_log_level_does_not_hide_the_reasons(self):
        self.boot("alder", "cedar")
        self.lab.trust("cedar")
        self.lab.configure_ssh(
            *("LogLevel QUIET", "Host adler", "ProxyJump cedar", "Host birch", "ProxyCommand corkscrew %h %p"),
            *("Host brich", "ProxyCommand ssh -q -W %h:%p cedar"),
        )
        launcher = self.launch("rank.py", hosts="alder\nadler\nbirch\nbrich\n")
        self.assert_start_fails(launcher, "adler", "verification failed", "open failed", "corkscrew")
        self.assertEqual(self.lab.format_logs().count("Accepted publickey"), 2)

    def test_end_of_a_job_leaves_another_jobs_connections_open(self):
        self.boot("alder", "birch", "cedar")
        self.lab.configure_ssh("ControlMaster auto", "ControlPath /run/shared-%C", "Host birch", "ProxyJump cedar")
        first = self.launch("--rdzv-endpoint=head", "rank.py")
        self.wait_for_start(first, 2)
        second = self.launch("--rdzv-endpoint=head", "rank.py")
        self.wait_for_start(second, 4)
        first.send_signal()
        first.wait()
        self.assert_completes(second, "alder", "birch")

    @full_only
    def test_existing_master_is_used_and_survives(self):
        self.boot("alder")
        self.lab.configure_ssh("ControlMaster auto", "ControlPath /run/shared-%C")
        master = self.lab.spawn(*self.lab.on("head"), "ssh", "alder", "echo ready; until [ -e end ]; do sleep .1; done")
        master.wait_for("ready")
        (self.work / "finish").touch()
        self.assertEqual(self.launch("rank.py", hosts="alder\n").wait(), 0)
        (self.lab.directory / "end").touch()
        self.assertEqual((master.wait(), self.lab.format_logs().count("Accepted publickey")), (0, 1))

    def test_module_environment_and_store_on_rank_0(self):
        self.boot("alder", "birch")
        self.run_command(sys.executable, "-m", "venv", "--without-pip", "module")
        environ = {"PYTHONPATH": f"{ROOT}:{sysconfig.get_path('purelib')}", "FLODL_TW_MASTER_ADDR": "rank0"}
        launcher = self.launch(
            "--remote-python",
            self.work / "module/bin/python",
            "rank.py",
            environ=environ,
            hosts="alder\ntcsh-user@birch\n",
        )
        self.assert_completes(launcher, "alder", "birch")
        addresses = {bytes.fromhex(event["environ"]["MASTER_ADDR"]).decode() for event in self.find_events("start")}
        self.assertEqual(addresses, {self.lab.addresses["alder"]})
