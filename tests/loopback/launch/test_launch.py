"""Nodes of ``flodl-tw launch`` that share an endpoint."""

from __future__ import annotations

import signal

from tests.loopback.agents import QUOTED_PYTHON, SH, TOKEN, AgentTestCase, Command
from tests.loopback.process import until
from tests.support.ports import free_port


class LaunchTests(AgentTestCase):
    def setUp(self) -> None:
        self.port = free_port()

    def start_node(self, options: str, script: str, *, fresh: bool = False, **environ: str) -> Command:
        argv = f"--rdzv-endpoint 127.0.0.1:{self.port} {options} --no-python".split()
        return self.command("launch", *argv, *SH, script, environ=environ, fresh=fresh)

    def test_controller_outlives_its_own_ranks_and_a_second_job_waits(self) -> None:
        done = self.create_temp_dir() / "done"
        script = f"echo $RANK; until [ -e {done} ]; do sleep 0.1; done"
        early = self.start_node("--nnodes 2 --node-rank 1 --rdzv-conf is_host=0", script)
        early.wait_for_log("trying up to 600 s")
        # A new interpreter covers the launcher's real import order.
        owner = self.start_node("--nnodes 2 --node-rank 0", "echo $RANK", fresh=True)
        owner.wait_for_log("waiting for the result")
        second = self.start_node("--rdzv-id other", "echo $TORCHELASTIC_RUN_ID")
        second.wait_for_log("another --rdzv-id")
        self.assertNotIn("dashboard", second.err)
        done.touch()
        results = [(node.wait(), node.out) for node in (owner, early, second)]
        self.assertEqual(results, [(0, b"0\n"), (0, b"1\n"), (0, b"other\n")])
        self.assertIn("as node 1; waiting", early.err)
        for node in (owner, early, second):
            self.assertEqual(len(node.lines(f"dashboard: http://127.0.0.1:{self.port}/")), 1)

    def test_one_node_c10d_jobs_share_an_endpoint(self) -> None:
        directory = self.create_temp_dir()
        script = f"cd {directory}; touch $TORCHELASTIC_RUN_ID; until [ -e c ]; do sleep 0.1; done"
        jobs = [self.start_node(f"--rdzv-backend c10d --rdzv-id {name}", script) for name in "ab"]
        until(lambda: len(list(directory.iterdir())) == 2, "both jobs to run")
        jobs.append(self.start_node("--rdzv-backend c10d --rdzv-id c", script))
        self.assertEqual([job.wait() for job in jobs], [0, 0, 0])
        self.assertEqual(sum("takes a free port" in job.err for job in jobs), 2)

    def test_placeholders_are_unset(self) -> None:
        for options in ("--log-dir=/dev/null --node-rank=-1", "--log-dir= --node-rank=3"):
            self.assertEqual(self.start_node(f"--rdzv-backend c10d {options}", "true").wait(), 0)

    def test_nodes_that_connect_during_the_outage_check_join(self) -> None:
        environ = {"FLODL_JOIN_TOKEN": TOKEN, "FLODL_TW_MASTER_ADDR": "rank0"}
        nodes = [self.start_node("--nnodes 3", "echo $RANK", fresh=False, **environ) for _ in range(3)]
        results = sorted((node.wait(), node.out, "started the controller" in node.err) for node in nodes)
        self.assertEqual(results, [(0, b"0\n", True), (0, b"1\n", False), (0, b"2\n", False)])

    def test_token_is_required_once_set_and_a_signal_ends_the_job(self) -> None:
        owner = self.start_node("--nnodes 2", "true", FLODL_JOIN_TOKEN=TOKEN)
        owner.wait_for_log("joined")
        self.start_node("--nnodes 2", "true").wait_for_log("has its own token")
        other = self.start_node("--nnodes 2", "exec sleep 600", FLODL_JOIN_TOKEN=TOKEN)
        owner.wait_for_log("waiting for the result")
        owner.send_signal(signal.SIGTERM)
        self.assertEqual((owner.wait(), other.wait()), (143, 1))

    def test_extra_node_says_once_that_the_job_is_full(self) -> None:
        owner = self.start_node("--nnodes 2 --max-restarts 1 --host a", "exec sleep 600")
        owner.wait_for_log("started the controller")
        self.start_node("--nnodes 2 --max-restarts 1 --host b", "exec sleep 600")
        owner.wait_for_log("the world has formed")
        late = self.start_node("--nnodes 2 --max-restarts 1 --host c", "exec sleep 600")
        late.wait_for_log("is full; waiting")
        self.assertNotIn("another host has this name", late.err)
        owner.wait_for_log("in --nnodes MIN:MAX")

    def test_late_launcher_on_the_same_machine_joins_without_waiting_for_the_name(self) -> None:
        options = "--nnodes 1:2 --max-restarts 1 --rdzv-conf last_call_timeout=1"
        script = "[ $WORLD_SIZE = 2 ] || exec sleep 600"
        owner = self.start_node(options, script)
        owner.wait_for_log("the world has formed")
        late = self.start_node(options, script)
        self.assertEqual((late.wait(), owner.wait()), (0, 0))
        self.assertNotIn("another host has this name", late.err)
        self.assertIn("this host runs rank 1", late.err)
        self.assertNotIn("the controller's settings apply", late.err)

    def test_wrapper_that_extends_an_unset_pythonpath_can_import_from_the_working_directory(self) -> None:
        files = "mkdir scripts; echo 'print(7)' > local.py; echo 'import local' > scripts/train.py"
        script = f"{files}; PYTHONPATH=$PYTHONPATH:/src {QUOTED_PYTHON} scripts/train.py"
        node = self.command("launch", "--no-python", *SH, script, environ={"PYTHONPATH": ""})
        self.assertEqual((node.wait(), node.out), (0, b"7\n"))

    def test_join_stops_at_its_connect_timeout(self) -> None:
        agent = self.join(self.port, "a", "--nproc", "1", "--connect-timeout", "1")
        self.assertEqual(agent.wait(), 1)
        self.assertRegex(agent.err, "after [1-5] attempt")

    def test_run_warns_about_a_multi_node_environment(self) -> None:
        command = self.command("run", "-n", "1", "--", "true", environ={"PET_NNODES": "1:2"})
        self.assertEqual((command.wait(), len(command.lines("use flodl-tw launch"))), (0, 1))

    def test_single_node_admits_no_other_host(self) -> None:
        owner = self.command("launch", "--no-python", "sleep", "600")
        port = owner.wait_for_port()
        check = self.join(port, "other", "--check")
        self.assertEqual(check.wait(), 2)
        self.assertIn("needs the token", check.err)
