"""``launch --hostfile`` and ``--cluster`` with a stand-in for ssh. tests/real/ssh uses the real one."""

import json
import os
import signal
import socket
import sys

from flodl_tw.ssh.earlier_launch import CutOffAgent, wait_for_agents
from tests.loopback.agents import BASE, AgentTestCase
from tests.loopback.process import LOOPBACK, read_all
from tests.support.fake_ssh import SSH
from tests.support.ports import free_port
from tests.support.transcripts import list_own_lines

RANK = """\
import os, signal, sys, time
from pathlib import Path
rank = os.environ["RANK"]
def save(number, frame):
    Path(f"saved.{rank}").write_text(str(number))
    while Path("hold").exists():
        time.sleep(0.05)
    sys.exit()
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, save)
print(ascii([*map(os.fsencode, sys.argv[2:]), os.environb.get(b"ODD")]))
Path(f"pids.{rank}").write_text(f"{os.getpid()} {os.getppid()}")
if sys.argv[1] == f"fail-{rank}":
    os._exit(42)
if sys.argv[1] != "finish":
    time.sleep(600)
"""


class SshLaunchTests(AgentTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        (self.home / "ssh").write_text(SSH)
        (self.home / "ssh").chmod(0o755)
        self.script = self.home / "rank.py"
        self.script.write_text(RANK)
        self.environ = {"HOME": str(self.home), "PATH": f"{self.home}:{BASE['PATH']}", "LOGLEVEL": ""}

    def start_job(self, hosts, *argv, options=(), cwd=None, **environ):
        (self.home / "hosts").write_text(hosts)
        argv = (f"--hostfile={self.home}/hosts", *options, str(self.script), *argv)
        return self.command("launch", *argv, environ=self.environ | environ, cwd=cwd)

    def test_arguments_and_environment_arrive_intact_in_file_order(self):
        odd = [b"a b", b"", b"'\"$HOME;`x`*", b"two\nlines", b"\xff", b"--hostfile"]
        job = self.start_job("b slots=2\nlocalhost\n", "finish", *map(os.fsdecode, odd), ODD=os.fsdecode(b"\xfe=\n"))
        self.assertEqual(job.wait(), 0, job.err)
        expected = ascii([*odd, b"\xfe=\n"])
        lines = [f"[{name}] {expected}" for name in ("b:r0", "b:r1", "localhost:r2")]
        self.assertEqual(sorted(job.out.decode().splitlines()), lines)
        self.assertEqual([line.split(":")[0] for line in list_own_lines(job.err)], ["dashboard", "job ID"])

    def test_hosts_and_the_launcher_use_the_jobs_log_directory(self):
        logs = self.home / "logs"
        job = self.start_job("b\nlocalhost\n", "finish", options=[f"--log-dir={logs}"])
        self.assertEqual(job.wait(), 0, job.err)
        (directory,) = logs.iterdir()
        self.assertIn(f"job ID: {directory.name}\n", job.err)
        for subject in ("rank output", "the report"):
            self.assertIn(f"{subject} is saved in {directory}\n", job.err)
        names = ["rank.000.err", "rank.000.out", "rank.001.err", "rank.001.out", "report.txt"]
        self.assertEqual(sorted(path.name for path in directory.iterdir()), names)

    def test_auto_resume_reaches_every_host(self):
        self.script.write_text("import sys; sys.exit('flodl_resume' not in sys.modules)")
        for way in ({"options": ["--auto-resume"]}, {"FLODL_TW_AUTO_RESUME": "1"}):
            job = self.start_job("b\nlocalhost\n", **way)
            self.assertEqual(job.wait(), 0, job.err)

    def test_misspelled_variable_gets_one_warning_for_all_hosts(self):
        job = self.start_job("b\nlocalhost\n", "finish", FLODL_TW_HANG_TIMOUT="5m")
        self.assertEqual(job.wait(), 0, job.err)
        self.assertEqual(job.err.count("Did you mean FLODL_TW_HANG_TIMEOUT?"), 1, job.err)

    def test_failed_rank_sets_the_status_and_is_summarized_once(self):
        job = self.start_job("a\nb\n", "fail-1")
        self.assertEqual(job.wait(), 42, job.err)
        self.assertEqual(len(job.lines("job failed")), 1, job.err)
        self.assertRegex(job.cause, "^rank 1 on b exited with code 42")
        report = self.command("report", environ=self.environ)
        report.wait()
        self.assertIn(b"rank.py", report.out)

    def test_failed_start_names_the_hosts_and_the_fixes(self):
        self.script.unlink()
        job = self.start_job("a\ndown\n", options=["--nnodes=1"])
        self.assertEqual(job.wait(), 2, job.err)
        self.assertRegex(
            job.cause, "^2 of 2 hosts could not start:\n  a: script .*no such file.*\n  down: .*host is up"
        )

    def stop_job(self, number):
        job = self.start_job("a\nb\n", "sleep", options=["--max-restarts=1"] * (number == signal.SIGKILL))
        pids = [int(pid) for rank in (0, 1) for pid in self.wait_for_file(job.directory / f"pids.{rank}").split()]
        self.kill_on_cleanup(*pids)
        job.send_signal(number)
        status = job.wait()
        self.assertNotIn("(status", job.err)
        self.wait_for_exits(pids)
        return status, [int((job.directory / f"saved.{rank}").read_text()) for rank in (0, 1)]

    def test_ctrl_c_lets_the_ranks_save(self):
        status, signals = self.stop_job(signal.SIGINT)
        self.assertEqual(status, 130)
        self.assertEqual(signals, [signal.SIGINT] * 2)

    def test_hint_for_missing_gpus_names_an_option_of_launch(self):
        job = self.start_job("localhost\n", "finish", options=["--devices=all"], CUDA_VISIBLE_DEVICES="")
        self.assertEqual(job.wait(), 2, job.err)
        self.assertIn("--nproc-per-node", job.err)

    def test_killed_launcher_lets_the_ranks_save_and_leaves_no_agent(self):
        self.assertEqual(self.stop_job(signal.SIGKILL)[1], [signal.SIGTERM] * 2)

    def test_repeated_command_waits_for_the_ranks_of_a_killed_launcher_even_without_their_agent(self):
        (self.home / "hold").touch()
        first = self.start_job("a\n", "sleep", options=["--stop-grace=1h"], cwd=self.home)
        rank, agent = map(int, self.wait_for_file(self.home / "pids.0").split())
        self.kill_on_cleanup(rank, agent)
        first.send_signal(signal.SIGKILL)
        self.wait_for_file(self.home / "saved.0")
        self.script.write_text("import os, sys; sys.exit(os.path.exists('hold'))")
        second = self.start_job("a\n", "sleep", cwd=self.home)
        second.wait_for_log(f"(PID {agent})")
        os.kill(agent, signal.SIGKILL)
        self.wait_for_exits([agent])
        self.assertFalse(wait_for_agents([CutOffAgent(f"\0{self.home}", agent, 0)], 0))
        (self.home / "hold").unlink()
        self.assertEqual(second.wait(), 0, second.err)

    def test_tunneled_job_needs_a_token_even_from_its_owners_processes(self):
        port = free_port()
        # A host that has this machine's name would need no tunnel.
        host = "b" if socket.gethostname().lower().startswith("a") else "a"
        workers = [{"host": host, "local_devices": [0, 1], "tunnel": True}]
        cluster = {"controller": {"host": "head", "port": port, "join": {"start": "manual"}}, "workers": workers}
        (self.home / "cluster.yml").write_text(json.dumps({"cluster": cluster}))
        argv = (f"--cluster={self.home}/cluster.yml", "--backend=cpu", sys.executable, "-c", "")
        job = self.command("launch", *argv, environ=self.environ | {"LOGLEVEL": "INFO"})
        job.wait_for_log(f"{host}: joined 127.0.0.1:{port}")
        with socket.create_connection((LOOPBACK, port)) as client:
            client.sendall(b"POST /abort HTTP/1.0\r\n\r\n")
            self.assertIn(b" 403 ", read_all(client))
        job_id = job.wait_for_log("job ID: ").split()[-1]
        self.assertEqual(self.command("abort", "--job", job_id, environ=self.environ).wait(), 0)
        self.assertEqual(job.wait(), 1, job.err)
        self.assertIn("aborted by the operator", job.err)
