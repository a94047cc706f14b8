"""The controller's settings and the logins that follow from a command line."""

import json
import shlex
import socket
import sys
import tempfile
import unittest
from pathlib import Path
from unittest.mock import Mock, patch

from flodl_tw.agent.console import Console
from flodl_tw.cli.launch import launch
from flodl_tw.cli.main import build_parser
from flodl_tw.config.hostfile import SshHost
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError
from flodl_tw.core.outage import compute_max_wait
from flodl_tw.launch.arguments import split_arguments
from flodl_tw.ssh.command import explain_failure, is_dropped
from flodl_tw.ssh.plan import build_logins, read_plan, read_ssh_configs

STEP = {"SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "a,b", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NUM_NODES": "2"}


def parse(line):
    own, program = split_arguments(shlex.split(line))
    args = vars(build_parser("launch").parse_args(["launch", *own]))
    return {name.replace("_", "-"): value for name, value in args.items()}, program


class PlanTestCase(unittest.TestCase):
    ssh_config = ""

    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.file, ssh = Path(directory.name, "hosts"), Path(directory.name, "ssh")
        ssh.touch(0o755)
        self.enterContext(patch("socket.gethostname", return_value="launcher"))
        self.environ = {"PATH": directory.name}

    def read(self, text, line, **environ):
        self.file.write_text(text)
        args, program = parse(line.replace("FILE", str(self.file)))
        options, program, self.warnings = OptionReader(args, self.environ | environ), [args["script"], *program], []
        plan = read_plan(options, program, self.warnings.append)
        with patch("subprocess.run", return_value=Mock(stdout=self.ssh_config.encode())):
            plan = read_ssh_configs(plan, options)
        self.logins = build_logins(plan, options, args, program, 4321)
        return plan


class HostfilePlanTests(PlanTestCase):
    def plan(self, options="", hosts="a slots=2\nb\nc slots=4", **environ):
        return self.read(hosts, f"--hostfile FILE {options} train.py", **environ)

    def test_every_host_is_needed_by_default(self):
        plan = self.plan()
        self.assertEqual((plan.nnodes, plan.controller.run.rounds.spare_ranks), ((3, 3), 0))
        self.assertEqual([plan.can_form(plan.hosts[:count]) for count in (2, 3)], [False, True])
        self.assertEqual(plan.controller.run.listed_hosts, ("a", "b", "c"))

    def test_notify_command_stays_with_the_controller(self):
        for options, environ in (("--notify=T0hook", {}), ("", {"FLODL_TW_NOTIFY": "T0hook"})):
            self.assertEqual(self.plan(options, **environ).controller.notify, "T0hook")
            self.assertNotIn("T0hook", repr([(each.argv, each.environ, each.setup, each.job) for each in self.logins]))

    def test_store_limits_are_those_of_launch(self):
        with patch("flodl_tw.launch.job.Memory.read_capacity", return_value=64 << 30):
            limits = self.plan("--store-max-keys 5").controller.run.store
        self.assertEqual((limits.total_bytes, limits.total_keys), (8 << 30, 5))

    def test_extra_hosts_are_spares(self):
        plan = self.plan("--nnodes 2")
        self.assertEqual((plan.max_hosts, plan.controller.run.rounds.spare_ranks), (2, 4))

    def test_world_does_not_wait_for_more_hosts_than_the_file_has(self):
        self.assertEqual(self.plan("--nnodes 2:8").nnodes, (2, 3))
        with self.assertRaisesRegex(SettingError, "--nnodes '4': the hostfile has 3 hosts"):
            self.plan("--nnodes 4")

    def test_impossible_rank_multiple_is_refused(self):
        for options, hosts in (
            ("", "a\nb"),
            ("--nproc-per-node 3", "a\nb"),
            ("", "a slots=4\nb"),
            ("--nnodes 1", "a slots=2\nb slots=2"),
        ):
            with self.assertRaisesRegex(SettingError, "--rank-multiple '4': the listed hosts have"):
                self.plan(f"--rank-multiple 4 {options}", hosts)

    def test_rank_multiple_that_some_hosts_may_satisfy_is_accepted(self):
        for options, hosts in (
            ("--nproc-per-node 2", "a\nb"),
            ("--nproc-per-node gpu", "a\nb"),
            ("--devices 0,1", "a\nb"),
            ("--nnodes 2:3", "a\nb slots=2\nc slots=3"),
        ):
            self.assertEqual(self.plan(f"--rank-multiple 4 {options}", hosts).controller.run.rounds.rank_multiple, 4)

    def test_two_entries_for_this_machine_are_refused(self):
        with self.assertRaisesRegex(SettingError, "'localhost' and '127.0.0.1' are both this machine"):
            self.plan(hosts="localhost\na\n127.0.0.1")

    def test_endpoint(self):
        for options, expected in (
            ("", ("", 0)),
            ("--rdzv-endpoint head", ("head", 0)),
            ("--rdzv-endpoint head:0", ("head", 0)),
            ("--rdzv-endpoint head:7", ("head", 7)),
            ("--rdzv-endpoint 0.0.0.0:7", ("", 7)),
            ("--master_port 7", ("", 7)),
            ("--master_addr head --master_port 7", ("head", 7)),
        ):
            plan = self.plan(options)
            self.assertEqual((plan.address, plan.controller.port), expected, options)

    def test_each_job_has_its_own_token_which_is_in_no_command_or_variable(self):
        tokens = {self.plan(FLODL_JOIN_TOKEN="ab" * 16, KEY="credential").controller.token.hex() for _ in range(2)}
        self.assertEqual(len(tokens - {"ab" * 16}), 2)
        login = self.logins[0]
        self.assertIn(login.job["token"], tokens)
        self.assertNotRegex(repr((login, login.environ, login.setup)), "[0-9a-f]{32}")
        self.assertNotIn("credential", " ".join(login.argv))

    def test_only_variables_that_describe_this_machine_stay_here(self):
        sent = {"NCCL_DEBUG": "INFO", "HF_TOKEN": "x", "FLODL_TW_STOP_GRACE": "5", "OMPI_MCA_btl": "tcp"}
        kept = dict.fromkeys(("HOME", "SSH_AUTH_SOCK", "SLURM_JOB_ID", "RANK", "PMI_RANK", "CUDA_VISIBLE_DEVICES"), "1")
        kept |= dict.fromkeys(("PBS_NODENUM", "POD_IP", "NCCL_HOSTID", "CUDA_MPS_PIPE_DIRECTORY", "TMP"), "1")
        sent |= {"TEMP": "0.7", "REDIS_HOST_IP": "10.0.0.7", "HOST_IP": "10.0.0.1"}
        self.plan(**sent, **kept)
        self.assertEqual(dict(self.logins[0].setup["environ"]), self.environ | sent)
        self.assertRegex("".join(self.warnings), "^CUDA_VISIBLE_DEVICES does not apply to other hosts.*--devices")

    def test_slurm_allocation_causes_no_warning(self):
        self.plan(SLURM_JOB_ID="7", SLURM_JOB_NUM_NODES="3")
        self.assertEqual(self.warnings, [])

    def test_this_machine_needs_no_ssh_and_no_open_port(self):
        plan = self.plan(hosts=socket.gethostname(), PATH="")
        self.assertEqual((self.logins[0].argv[0], plan.controller.interface), (sys.executable, "127.0.0.1"))
        with self.assertRaisesRegex(SettingError, "no ssh on PATH"):
            self.plan(hosts=f"other@{socket.gethostname()}", PATH="/nonexistent")

    def test_remote_python_is_quoted_except_for_a_leading_tilde(self):
        for path, expected in (("~/v$1/python", "~/'v$1/python'"), ("/v$1/python", "'/v$1/python'")):
            self.plan(f"--remote-python {path}")
            self.assertTrue(self.logins[0].argv[-1].startswith(f"exec {expected} -c "))

    def test_search_paths_are_in_the_command_unless_a_shell_could_misread_them(self):
        self.enterContext(patch("os.getcwd", return_value="/project"))
        self.plan("--remote-python python", PYTHONPATH="/a b::src", LD_LIBRARY_PATH="/lib", PYTHONHOME="/a!b")
        expected = "exec env 'PYTHONPATH=/a b:/project/src' LD_LIBRARY_PATH=/lib python -c "
        self.assertEqual(self.logins[0].argv[-1][: len(expected)], expected)

    def test_warning_if_nproc_per_node_applies_to_no_host(self):
        for options, hosts, count in (
            ("", "a:2", 0),
            ("--nproc-per-node 1", "a:2\nb", 0),
            ("--nproc-per-node 1", "a:2", 1),
        ):
            self.plan(options, hosts)
            self.assertEqual("".join(self.warnings).count("--nproc-per-node has no effect"), count)

    def test_loopback_endpoint_of_remote_hosts_needs_the_token(self):
        for endpoint, hosts, expected in (
            ("127.0.0.1", "a", True),
            ("localhost", "a", True),
            ("[::1]", "a", True),
            ("head", "a", False),
            ("localhost", "localhost", False),
        ):
            settings = self.plan(f"--rdzv-endpoint {endpoint}:7", hosts).controller
            self.assertEqual(settings.loopback_needs_token, expected, (endpoint, hosts))

    def test_remote_forward_to_the_controller_needs_the_token(self):
        for destination, expected in (("[127.0.0.1]:7", True), ("[socks]:0", True), ("[127.0.0.1]:70", False)):
            self.ssh_config = f"remoteforward 9 {destination}\nremoteforward 8 [db]:8\n"
            self.assertEqual(self.plan("--rdzv-endpoint head:7").controller.loopback_needs_token, expected)

    def read_alive_limits(self, options, **environ):
        """Return the time for which a host's ssh waits for replies, and whether the host sends keepalives."""
        self.plan(options, **environ)
        values = dict(word.split("=", 1) for word in self.logins[0].argv if word.startswith("-oServerAlive"))
        return int(values["-oServerAliveInterval"]) * int(values["-oServerAliveCountMax"]), self.logins[
            0
        ].has_keepalives

    def test_ssh_outlasts_the_controllers_wait_for_an_unreachable_host(self):
        self.assertEqual(self.read_alive_limits(""), (compute_max_wait(300), True))
        self.assertEqual(self.read_alive_limits("--outage-timeout 25 --connect-timeout 100"), (300, True))
        self.assertEqual(self.read_alive_limits("", FLODL_NET_TIMEOUT_SCALE="2"), (compute_max_wait(600) + 10, True))

    def test_ssh_does_not_wait_for_an_outage_if_the_controller_does_not(self):
        for options in ("--outage-timeout 0", "--rdzv-endpoint 127.0.0.1:7", "--rdzv-endpoint localhost:7"):
            self.assertEqual(self.read_alive_limits(options), (30, False), options)

    def test_only_a_job_that_needs_every_listed_host_has_the_same_hosts_in_each_world(self):
        for nnodes, expected in (("", True), ("2", True), ("2:4", True), ("1", False), ("1:2", False)):
            plan = self.plan(f"--max-restarts 3 --nnodes {nnodes}" if nnodes else "--max-restarts 3", hosts="a\nb")
            self.assertEqual(plan.controller.run.rounds.needs_same_hosts, expected, nnodes)

    def test_this_machine_sends_no_keepalives(self):
        self.plan(hosts="localhost\na")
        self.assertEqual([login.has_keepalives for login in self.logins], [False, True])

    def test_conflicting_options(self):
        for option in ("--standalone", "--node-rank 0", "--host a", "--token-file t", "--tls-ca c", "--stdin any"):
            with self.assertRaisesRegex(SettingError, f"^{option.split()[0]}: conflicts with --hostfile"):
                self.plan(option)


class ClusterPlanTests(PlanTestCase):
    def plan(self, options="--backend cpu", join=None, program=sys.executable, **second):
        workers = [{"host": "a", "local_devices": [0, 2], "path": "/a"}, {"host": "b", "local_devices": [1], **second}]
        cluster = {"controller": {"host": "head", "join": join}, "workers": workers, "env": {"A": "1"}}
        line = f"--cluster FILE {options} {shlex.quote(program)} --lr 1"
        return self.read(json.dumps({"cluster": cluster}), line, SECRET="x", PYTHONPATH="/launcher")

    def test_program_is_the_coordinator_and_hosts_get_only_the_files_variables(self):
        plan = self.plan(env={"B": "2"})
        self.assertEqual(plan.controller.run.coordinator.argv, (sys.executable, "--lr", "1"))
        self.assertEqual([dict(login.setup["environ"]) for login in self.logins], [{"A": "1"}, {"A": "1", "B": "2"}])
        first = self.logins[0]
        self.assertEqual((first.setup["directory"], first.job["devices"], first.job["address"]), ("/a", (0, 2), "head"))
        self.assertFalse(plan.controller.loopback_needs_token)

    def test_ssh_keys_come_before_the_defaults(self):
        self.plan(ssh={"target": "jump", "port": 2222, "user": "me", "identity_file": "k", "options": ["BatchMode=no"]})
        self.assertRegex(" ".join(self.logins[1].argv), "-p 2222 -l me -i k -oBatchMode=no .*=accept-new .* -- jump ")
        self.assertEqual(self.warnings, [])

    def test_arch_selects_a_libtorch_unless_the_file_sets_the_library_path(self):
        for env, expected in (({}, "libtorch/cu128/lib"), ({"LD_LIBRARY_PATH": "/lib"}, "")):
            self.plan(arch="cu128", env=env)
            self.assertEqual([login.setup["library"] for login in self.logins], ["", expected])

    def test_tunnel_gets_no_loopback_rights(self):
        settings = self.plan(tunnel=True).controller
        self.assertTrue(settings.loopback_needs_token and settings.run.store_by_agent)
        self.assertEqual([login.job["address"] for login in self.logins], ["head", "127.0.0.1"])
        self.assertIn("-R127.0.0.1:4321:127.0.0.1:4321", self.logins[1].argv)

    def test_ssh_does_not_wait_for_outages(self):
        self.plan(tunnel=True)
        for login in self.logins:
            self.assertEqual(("-oServerAliveCountMax=3" in login.argv, login.has_keepalives), (True, False))

    def test_tunnel_only_tunnels_every_host(self):
        plan = self.plan(join={"tunnel_only": True})
        self.assertEqual(
            ([host.has_tunnel for host in plan.hosts], plan.controller.interface), ([True] * 2, "127.0.0.1")
        )

    def test_quorum(self):
        for join, expected in ((None, [False, False]), ({"min_rank_start": 2}, [True, False])):
            plan = self.plan(join=join)
            self.assertEqual([plan.can_form([host]) for host in plan.hosts], expected)

    def test_refusals(self):
        for arguments, problem in (
            ({"options": "--rank-multiple 4"}, "--rank-multiple"),
            ({"join": {"min_rank_start": 1}}, ": flodl's coordinator needs at least 2 ranks"),
            ({"options": "", "tunnel": True}, "'b' has a tunnel, which NCCL cannot use"),
            ({"docker": "gpu"}, "does not start containers"),
            ({"ssh": {"target": "-V"}}, "expected HOST or USER@HOST"),
            ({"join": {"discovery": True, "min_rank_start": 2}}, "starts only the listed workers"),
            ({"program": "train.py"}, "use --hostfile"),
            ({"options": "--nproc-per-node 2"}, "--nproc-per-node: conflicts with --cluster"),
            ({"options": "--hostfile h"}, "--hostfile: conflicts with --cluster"),
        ):
            with self.subTest(problem), self.assertRaisesRegex(SettingError, problem):
                self.plan(**arguments)


class CommandTests(unittest.TestCase):
    def launch(self, line, **environ):
        launch(*parse(line), environ, Console({}))

    def test_new_options_change_no_abbreviation(self):
        self.assertEqual(parse("--re 3 --host a train.py")[0]["redirects"], "3")
        for flag in ("--hostf", "--c", "--b"):
            with self.assertRaisesRegex(SettingError, "unknown option"):
                parse(f"{flag} x train.py")

    def test_options_that_need_a_file(self):
        for option, problem in (
            ("--backend cpu", "needs --cluster"),
            ("--backend cpu --hostfile hosts", "needs --cluster"),
            ("--remote-python python", "needs --hostfile or --cluster"),
        ):
            with self.assertRaisesRegex(SettingError, problem):
                self.launch(f"{option} train.py")

    def test_variables_of_a_controller_do_not_affect_launch(self):
        with patch("flodl_tw.cli.launch._run_node") as run_node:
            self.launch("--no-python true", FLODL_TW_CLUSTER="cluster.yml", FLODL_TW_BACKEND="cpu")
        self.assertEqual(run_node.call_args.args[1].environ, {})

    def test_several_tasks_of_srun_are_refused(self):
        with patch("flodl_tw.launch.slurm.is_step_stale", return_value=False):
            self.assertRaisesRegex(SettingError, "2 tasks of srun", self.launch, "--hostfile h train.py", **STEP)


class SshErrorTests(unittest.TestCase):
    def test_each_error_has_its_fix(self):
        for status, text, fix in (
            (255, "Host key verification failed.", "run ssh me@a once"),
            (255, "Host key for a has changed and you have requested strict checking.", "update known_hosts"),
            (255, "me@a: Permission denied (publickey,password).", "ssh-copy-id me@a"),
            (255, "ssh: Could not resolve hostname a: Name or service not known", "HostName"),
            (255, "ssh: connect to host a port 22: No route to host", "host is up"),
            (255, "Error: remote port forwarding failed for listen port 1337", "AllowTcpForwarding"),
            (126, "bash: line 1: /venv/bin/python: Permission denied", "--remote-python"),
            (1, "ModuleNotFoundError: No module named 'flodl_tw'", "install"),
            (0, "This account is currently not available.", "can run a command"),
        ):
            message = explain_failure(SshHost("a", "me@a"), status, ["Welcome", text])
            self.assertTrue(message.count(text.rstrip(".")) == 1 and fix in message, message)

    def test_cause_is_shown_instead_of_the_closed_connection(self):
        closed = [
            "kex_exchange_identification: Connection closed by remote host",
            "Connection closed by UNKNOWN port 65535",
        ]
        for cause in (
            "channel 0: open failed: connect failed: Name or service not known",
            "Received disconnect from 10.0.0.2 port 22:2: Too many authentication failures",
            "/bin/bash: line 1: exec: corkscrew: not found",
            "An error occurred (TargetNotConnected) when calling the StartSession operation",
            "Access denied by pam_slurm_adopt: you have no active jobs on this node",
        ):
            message = explain_failure(SshHost("a", "a"), 255, [cause, *closed])
            self.assertEqual(message.rpartition("; ")[0], cause)

    def test_post_quantum_warning_is_not_the_reason(self):
        # These are the lines of OpenSSH 10.5.
        warning = [
            "** WARNING: connection is not using a post-quantum key exchange algorithm.",
            '** This session may be vulnerable to "store now, decrypt later" attacks.',
            "** The server may need to be upgraded. See https://openssh.com/pq.html",
        ]
        for status, lines, reason in (
            (255, ["Connection closed by 10.9.0.2 port 22"], "Connection closed by 10.9.0.2 port 22; check that ssh"),
            (255, ["** Closed for maintenance **", "Connection closed by 10.9.0.2 port 22"], "** Closed for"),
            (255, ["a: Permission denied (publickey)."], "a: Permission denied (publickey); ssh cannot ask"),
            (1, [], "cannot run flodl-tw (ssh exited with code 1)"),
        ):
            message = explain_failure(SshHost("a", "a"), status, [*warning, *lines])
            self.assertEqual(message[: len(reason)], reason)

    def test_changed_key_is_not_offered_for_acceptance_with_openssh_8_0(self):
        changed = "ED25519 host key for alder has changed and you have requested strict checking"
        message = explain_failure(SshHost("a", "a"), 255, [f"{changed}.", "Host key verification failed."])
        self.assertRegex(message, f"^{changed}; Host key verification failed; confirm the new key")

    def test_openssh_7_4_is_called_too_old_but_a_bad_file_is_not(self):
        for line, fix in (
            ("command-line: line 0: Bad configuration option: remotecommand", "OpenSSH 7.6 or later"),
            (".ssh/config: line 10: Bad configuration option: remotecomand", "correct that file"),
        ):
            self.assertIn(fix, explain_failure(SshHost("a", "a"), 255, [line]))

    def test_drop_is_retried_after_a_banner_or_a_warning_but_not_after_a_refusal(self):
        for line, is_retried in (
            ("Failed login attempts are logged.", True),
            ("NOTICE: the host key for this cluster has changed on 1 May.", True),
            ("Repeated authentication failures are reported.", True),
            ("no such identity: /k: No such file or directory", True),
            ('Load key "/k": invalid format', True),
            ("Control socket connect(/home/me/.ssh/jump): Connection refused", True),
            ("Warning: Identity file /k not accessible: No such file or directory.", True),
            ("channel 0: open failed: connect failed: Name or service not known", False),
            ("Received disconnect from 10.0.0.2 port 22:2: Too many authentication failures", False),
            ("Access denied by pam_slurm_adopt: you have no active jobs on this node", False),
        ):
            self.assertEqual(is_dropped(255, [line, "Connection closed by UNKNOWN port 65535"]), is_retried, line)

    def test_unusable_key_is_shown_with_the_denial(self):
        lines = ['Load key "/k": bad permissions', "me@a: Permission denied (publickey)."]
        self.assertRegex(explain_failure(SshHost("a", "a"), 255, lines), "bad permissions; .*denied.*; check that key")

    def test_only_a_connection_dropped_before_the_login_is_retried(self):
        dropped = "kex_exchange_identification: Connection closed by remote host"
        self.assertTrue(is_dropped(255, [dropped]))
        self.assertFalse(is_dropped(255, ["me@jump: Permission denied (password).", dropped]))
        self.assertFalse(is_dropped(1, [dropped]))
