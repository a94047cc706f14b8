"""The options that override the user's ssh configuration. Each configuration is written as ``ssh -G`` prints it."""

import shlex
import subprocess
import unittest
from unittest.mock import patch

from flodl_tw.config.hostfile import SshHost
from flodl_tw.ssh.client_config import query_configs
from flodl_tw.ssh.command import build_ssh_command


def read_options(argv):
    """Return the value that ssh would use for each ``-o`` option, which is the first."""
    return dict(word[2:].split("=", 1) for word in reversed(argv) if word.startswith("-o"))


def build_options(config="", **fields):
    return read_options(build_ssh_command("ssh", SshHost("a", "a", ssh_config=config, **fields), "python", {}, 7, 10))


class OverrideTests(unittest.TestCase):
    def test_login_is_never_a_master_but_may_use_one(self):
        options = build_options(ssh_options=("-oControlMaster=auto",))
        self.assertEqual((options["ControlMaster"], options.get("ControlPath")), ("no", None))

    def test_local_command_still_runs_because_it_may_copy_the_program(self):
        self.assertNotIn("PermitLocalCommand", str(build_options("proxyjump jump\n")))

    def test_new_options_go_only_to_a_client_that_knows_them(self):
        names = ("StdinNull", "SessionType", "ForkAfterAuthentication")
        options = build_options("stdinnull yes\nsessiontype none\nforkafterauthentication yes\n")
        self.assertEqual([options[name] for name in names], ["no", "default", "no"])
        self.assertEqual(build_options("user me\n").keys() & names, set())

    def test_log_level_shows_errors_but_no_debug_output(self):
        for level, expected in (("SILENT", "ERROR"), ("FATAL", "ERROR"), ("ERROR", "ERROR"), ("DEBUG", "INFO")):
            self.assertEqual(build_options(f"loglevel {level}\n")["LogLevel"], expected)
        self.assertEqual(build_options("loglevel ERROR\n", has_tunnel=True)["LogLevel"], "INFO")

    def test_no_jump_host_gets_a_master(self):
        last = shlex.split(build_options("proxyjump ssh://first:2,me@corp@[fd00::7]:22\n")["ProxyCommand"])
        first = shlex.split(read_options(last)["ProxyCommand"])
        self.assertRegex(" ".join(last), r"^ssh -oControlMaster=no .* -l me@corp -p 22 .* -W \[%h\]:%p -- fd00::7$")
        self.assertRegex(" ".join(first), r"^ssh -oControlMaster=no .* -p 2 -W \[%%h\]:%%p -- first$")

    def test_proxy_command_is_changed_only_if_it_is_ssh(self):
        command = build_options("proxycommand /bin/ssh jump -W %h:%p\n")["ProxyCommand"]
        self.assertRegex(command, "^/bin/ssh -oControlMaster=no .* jump -W %h:%p$")
        self.assertNotIn("ProxyCommand", build_options("proxycommand cloudflared access ssh --hostname %h\n"))

    def test_proxy_command_is_not_quiet(self):
        for given, expected in (
            ("-q -W %h:%p j", "-W %h:%p j"),
            ("-qW %h:%p j", "-W %h:%p j"),
            ("j nc -q 0", "j nc -q 0"),
        ):
            self.assertRegex(build_options(f"proxycommand ssh {given}\n")["ProxyCommand"], f"=no {expected}$")

    def test_failed_query_leaves_the_error_to_the_login(self):
        for error in (OSError(), subprocess.TimeoutExpired("ssh", 5), subprocess.CalledProcessError(255, "ssh")):
            with patch("subprocess.run", side_effect=error):
                self.assertEqual(query_configs("ssh", [SshHost("a", "a")], {}), [""])
