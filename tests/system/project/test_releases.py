"""Released agents, CLIs, controllers and state directories together with the current code, as real processes."""

from __future__ import annotations

import json
import re
import shutil
import signal
import sys
import tempfile
import unittest
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.compat import DATA, RELEASES, list_releases_since
from tests.compat.machine import copy_fixture
from tests.loopback.forking import spawn, start_server
from tests.loopback.process import TWISTD_MODULES, WAIT, environment, until
from tests.support.gpu_driver import NEEDS_RESET
from tests.support.gpu_faults import RESET, GpuJob
from tests.support.ports import free_port
from tests.support.releases import CURRENT, extract

TOKEN = "0f" * 16
PIN = "5cd252fb0ce8932436faf8ccd1040981b89ee4ad6b9fe9e2a2b7e71aacb27cd3"
"""The pin of ``certificate.pem``, whose P-256 private key is the number 1."""
LIBRARIES = ("twisted.internet.epollreactor", "twisted.internet.task", "klein", "treq", "argparse")
"""Modules that the fork server imports for a release."""
PAIR = "--min-rank-start 2 --target-ranks 2"
# Runs until it is stopped in round 0, and succeeds in round 1.
RANK = 'echo "$RANK/$WORLD_SIZE/$TORCHELASTIC_RESTART_COUNT"; [ $TORCHELASTIC_RESTART_COUNT = 1 ] || exec sleep 60'
# An older controller would close the connection if it received this step.
RANK = """echo '{"step": 1}' > "${FLODL_TW_STEP_FILE:-/dev/null}"; """ + RANK


class Scenario:
    """A method that its class replaces with one test per release. Each name ends with the version, as in ``_0_6_0``."""

    def __init__(self, method: Callable[[Any, str], None], since: str) -> None:
        self.method = method
        self.since = since

    def __set_name__(self, owner: type, name: str) -> None:
        delattr(owner, name)
        for release in list_releases_since(self.since):
            suffix = RELEASES[release].replace(".", "_")
            self.add_test(owner, f"{name}_{suffix}", release)

    def add_test(self, owner: type, name: str, release: str) -> None:
        def test(case: unittest.TestCase) -> None:
            self.method(case, release)

        assert not hasattr(owner, name), f"{name} is defined twice"
        test.__name__ = name
        setattr(owner, name, test)


def for_each_release(*, since: str) -> Callable[..., Scenario]:
    """Run a test with the commit of the version ``since``, and with each later one in ``RELEASES``."""
    return partial(Scenario, since=since)


class Process:
    """A Python program that uses one release, with both output streams in a file."""

    def __init__(self, release: str, code: str, argv: list[str], directory: Path, environ: dict[str, str]) -> None:
        source = str(extract(release))
        check = f"import os, sys, flodl_tw; assert os.path.samefile(flodl_tw.__path__[0], {source + '/flodl_tw'!r})"
        with tempfile.NamedTemporaryFile(dir=directory, delete=False) as log:
            self.log = Path(log.name)
        server = start_server(*TWISTD_MODULES) if release == CURRENT else start_server(*LIBRARIES)
        env = environment({"PYTHONPATH": source, "HOME": str(directory), **environ})
        argv = [sys.executable, "-c", f"{check}; {code}", *argv]
        self.child = spawn(argv, server, cwd=directory, env=env, stdout=self.log, stderr=self.log)
        self.pid = self.child.pid

    def wait_for(self, text: str) -> None:
        until(lambda: self.child.poll() is not None or text in self.log.read_text(), text)
        assert text in self.log.read_text(), self.log.read_text()

    def close(self) -> None:
        self.child.kill()
        self.child.wait()


class ReleaseTestCase(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="flodl-tw-")))
        self.port = free_port()
        self.environ = {"FLODL_JOIN_TOKEN": TOKEN}

    def spawn(self, release: str, code: str, argv: list[str]) -> Process:
        process = Process(release, code, argv, self.directory, self.environ)
        self.addCleanup(process.close)
        return process

    def start_controller(self, release: str, options: str = "", hostname: str = "new-host") -> Process:
        code = (
            f"import socket; socket.gethostname = lambda: {hostname!r}; from twisted.scripts.twistd import run; run()"
        )
        port_file = self.directory / "port"
        port_file.unlink(missing_ok=True)
        argv = f"-n --pidfile= flodl-controller --interface 127.0.0.1 --port {self.port} --port-file port {options}"
        process = self.spawn(release, code, argv.split())
        until(lambda: port_file.exists() or process.child.poll() is not None, "the port file")
        self.assertIsNone(process.child.poll(), process.log.read_text())
        return process

    def cli(self, release: str, command: str, *argv: str) -> Process:
        module = "cli" if release == "19d3281" else "cli.main"
        code = f"import importlib; sys.exit(importlib.import_module('flodl_tw.{module}').main())"
        return self.spawn(release, code, [command, f"127.0.0.1:{self.port}", *argv])

    def join(self, release: str, host: str, script: str, *options: str) -> Process:
        return self.cli(release, "join", "--host", host, "--nproc", "1", *options, "--", "sh", "-c", script)

    def scrape(self) -> str:
        with closing(HTTPConnection("127.0.0.1", self.port, WAIT)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()

    def assert_exits(self, process: Process, status: int = 0) -> str:
        """Check a process's exit status and return its output."""
        process.child.wait(WAIT)
        output = process.log.read_text()
        self.assertEqual(process.child.returncode, status, output)
        self.assertNotIn("Traceback", output)
        return output


class MixedReleaseTests(ReleaseTestCase):
    def check_restart_and_spare(self, server: str, client: str) -> None:
        controller = self.start_controller(server, f"{PAIR} --max-restarts 1 --spare-ranks 1 --log-format json")
        agents = [self.join(client, host, RANK) for host in ("node-a", "node-b")]
        for agent in agents:
            agent.wait_for("/2/0")
        spare = self.join(client, "node-spare", RANK, "--log-format", "json")
        controller.wait_for("node-spare")
        links = re.findall(r'^flodl_link_round_trip_seconds{link="(\w+)"}', self.scrape(), re.MULTILINE)
        self.assertLessEqual({"median", "p99", "worst"}, set(links))
        status, events = self.cli(client, "status"), self.cli(client, "events", "--json")
        self.assertIn("node-b", self.assert_exits(status))
        self.assertIn('"world-forms"', self.assert_exits(events))
        self.assert_exits(self.cli(client, "restart"))
        output = "".join(self.assert_exits(agent) for agent in agents)
        self.assertIn("0/2/1", output)
        self.assertIn("1/2/1", output)
        self.assertEqual({json.loads(line)["logger"] for line in self.assert_exits(spare).splitlines()}, {"flodl-tw"})
        records = map(json.loads, self.assert_exits(controller).splitlines())
        self.assertEqual({record["logger"] for record in records if "event" in record}, {"flodl_tw.journal"})

    @for_each_release(since="0.1.0")
    def test_current_controller_restarts_the_clients_of(self, release: str) -> None:
        self.check_restart_and_spare(CURRENT, release)

    @for_each_release(since="0.1.0")
    def test_current_clients_restart_with_the_controller_of(self, release: str) -> None:
        self.check_restart_and_spare(release, CURRENT)

    def check_failover_with_a_spare(self, server: str, client: str, successor: str = "") -> None:
        options = f"{PAIR} --max-restarts 1 --spare-ranks 1 --resume-timeout 10m --state-dir state --after-run exit"
        controller = self.start_controller(server, options)
        staying, leaving = (self.join(client, host, RANK, "--master-addr=rank0") for host in ("node-a", "node-b"))
        for agent in (staying, leaving):
            agent.wait_for("/2/0")
        # A controller of 0.2.0 does not record spares, so they must join again.
        spare = self.join(client, "node-spare", RANK, "--master-addr=rank0")
        controller.wait_for("node-spare")
        if server != "f0aff18":
            (record,) = self.directory.glob("state/*/record.jsonl")
            until(lambda: "node-spare" in record.read_text(), "the spare in the run record")
        controller.close()
        controller = self.start_controller(successor or server, options)
        for agent in (staying, leaving):
            agent.wait_for("has resumed")
        controller.wait_for("node-spare")
        leaving.child.send_signal(signal.SIGTERM)
        self.assert_exits(leaving, 143)
        rounds = [re.findall(r"\d/2/(\d)", self.assert_exits(agent)) for agent in (staying, spare)]
        self.assertEqual(rounds, [["0", "1"], ["1"]])
        self.assert_exits(controller)

    def test_0_2_0_agents_survive_a_restart_of_the_current_controller(self) -> None:
        self.check_failover_with_a_spare(CURRENT, "f0aff18")

    def test_current_agents_survive_a_restart_of_the_0_2_0_controller(self) -> None:
        self.check_failover_with_a_spare("f0aff18", CURRENT)

    @for_each_release(since="0.3.0")
    def test_current_controller_resumes_the_run_of(self, release: str) -> None:
        self.check_failover_with_a_spare(release, release, successor=CURRENT)

    def check_manual_start(self, server: str, client: str) -> None:
        controller = self.start_controller(server, "--start manual")
        agent = self.join(client, "node-a", 'echo "$RANK/$WORLD_SIZE"')
        controller.wait_for("node-a")
        self.assertIn("node-a", self.assert_exits(self.cli(client, "status")))
        self.assert_exits(self.cli(client, "start"))
        self.assertIn("0/1", self.assert_exits(agent))
        self.assert_exits(controller)

    def test_early_0_1_0_clients_run_with_the_current_controller(self) -> None:
        self.check_manual_start(CURRENT, "19d3281")

    def test_current_clients_run_with_the_early_0_1_0_controller(self) -> None:
        self.check_manual_start("19d3281", CURRENT)

    def check_rank_failure_over_tls(self, server: str, client: str) -> None:
        key = ec.derive_private_key(1, ec.SECP256R1())
        pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        (self.directory / "key").touch(0o600)
        (self.directory / "key").write_bytes(pem)
        shutil.copy(DATA / "certificate.pem", self.directory / "cert")
        controller = self.start_controller(server, "--target-ranks 1 --after-run hold --tls-cert cert --tls-key key")
        controller.wait_for(PIN)
        self.assertIn("\nflodl_certificate_remaining_seconds ", self.scrape())
        error = json.dumps({"message": {"message": "ValueError: diverged", "extraInfo": {"py_callstack": ""}}})
        script = f"echo '{error}' > $TORCHELASTIC_ERROR_FILE; exit 7"
        self.assert_exits(self.join(client, "node-a", script, "--tls-pin", PIN), 7)
        self.assertIn("diverged", self.assert_exits(self.cli(client, "wait", "--tls-pin", PIN), 1))

    def test_0_1_0_agent_reports_a_failure_over_pinned_tls(self) -> None:
        self.check_rank_failure_over_tls(CURRENT, "b9d6d33")

    def test_current_agent_reports_a_failure_over_pinned_tls(self) -> None:
        self.check_rank_failure_over_tls("b9d6d33", CURRENT)

    def fail_on_a_broken_gpu(self, server: str, alder: str, birch: str) -> str:
        """Break birch's GPU, check that every process ends with the rank's error, and return alder's output."""
        job, controller, agents = GpuJob(self.directory), self.start_controller(server, PAIR), []
        for host, release in (("alder", alder), ("birch", birch)):
            self.environ |= job.get_environ(host)
            agents.append(self.cli(release, "join", "--host", host, "--devices", "all", "--", *job.program))
        for agent in agents:
            agent.wait_for("round 0")
        job.drivers["birch"].wait_until_idle()
        job.drivers["birch"].update(NEEDS_RESET)
        job.proceed("fail")
        for process in (*agents, controller):
            status, output = process.child.wait(WAIT), process.log.read_text()
            self.assertEqual(status, 1, output)
            self.assertIn("unspecified launch failure", output)
            self.assertNotRegex(output, "Unhandled|internal error")
        return agents[0].log.read_text()

    def test_0_3_0_agent_with_a_broken_gpu_fails_with_the_current_controller(self) -> None:
        self.assertRegex(self.fail_on_a_broken_gpu(CURRENT, CURRENT, "39431cf"), r"rank \d on birch")

    def test_0_3_0_agent_shows_the_broken_gpu_of_a_current_agent(self) -> None:
        self.assertRegex(self.fail_on_a_broken_gpu(CURRENT, "39431cf", CURRENT), RESET)

    def test_current_agent_with_a_broken_gpu_fails_with_the_0_3_0_controller(self) -> None:
        self.assertRegex(self.fail_on_a_broken_gpu("39431cf", CURRENT, CURRENT), r"rank \d of host .birch")

    @for_each_release(since="0.4.0")
    def test_current_controller_learns_of_a_broken_gpu_from_an_agent_of(self, release: str) -> None:
        self.assertRegex(self.fail_on_a_broken_gpu(CURRENT, CURRENT, release), RESET)

    @for_each_release(since="0.4.0")
    def test_current_agent_reports_its_broken_gpu_to_the_controller_of(self, release: str) -> None:
        self.assertRegex(self.fail_on_a_broken_gpu(release, release, CURRENT), RESET)

    def test_rank_environment_keeps_every_released_variable(self) -> None:
        self.start_controller(CURRENT, PAIR)
        for agent in [self.join(release, release, f"env -0 > {release}") for release in ("b9d6d33", CURRENT)]:
            self.assert_exits(agent)
        released, current = (
            dict(entry.split("=", 1) for entry in (self.directory / name).read_text().split("\0") if entry)
            for name in ("b9d6d33", CURRENT)
        )
        self.assertLessEqual(set(released), set(current))
        for name in (
            "WORLD_SIZE",
            "LOCAL_RANK",
            "LOCAL_WORLD_SIZE",
            "MASTER_ADDR",
            "MASTER_PORT",
            "CUDA_VISIBLE_DEVICES",
        ):
            self.assertEqual(current[name], released[name], name)


class ProcessContractTests(ReleaseTestCase):
    def test_guardian_argv_and_exit_statuses_after_sigterm(self) -> None:
        """An agent finds the guardian of an earlier agent, of any release, by its last five arguments."""
        controller = self.start_controller(CURRENT, "--target-ranks 1")
        self.environ["FLODL_TW_STOP_GRACE"] = "7"
        agent = self.join(CURRENT, "node-a", RANK)
        agent.wait_for("0/1/0")
        children = Path(f"/proc/{agent.pid}/task/{agent.pid}/children").read_text().split()
        commands = [Path(f"/proc/{pid}/cmdline").read_text() for pid in children]
        ((script, grace, _, pid, address),) = (text.split("\0")[-6:-1] for text in commands if "guardian.py" in text)
        self.assertEqual(
            (Path(script).name, float(grace), int(pid), address),
            ("guardian.py", 7, agent.pid, f"127.0.0.1:{self.port}"),
        )
        agent.child.send_signal(signal.SIGTERM)
        self.assert_exits(agent, 143)
        self.assert_exits(controller, 1)

    def test_exit_statuses_of_refused_and_aborted_agents(self) -> None:
        controller = self.start_controller(CURRENT, PAIR)
        agent = self.join(CURRENT, "node-a", RANK)
        controller.wait_for("node-a")
        retryable = self.join(CURRENT, "node-a", RANK)
        permanent = self.join(CURRENT, "node-b", RANK, "--dataset-sig", "11" * 32)
        self.assertIn("duplicate-host", self.assert_exits(retryable, 1))
        self.assertIn("dataset-mismatch", self.assert_exits(permanent, 2))
        self.assert_exits(self.cli(CURRENT, "abort"))
        self.assert_exits(agent, 1)
        self.assert_exits(controller, 1)


class StateDirectoryTests(ReleaseTestCase):
    def open_state(self, release: str, hostname: str) -> None:
        """Start a controller on a release's state directory, and check that it has the stored token and runs."""
        (source,) = (DATA / release / "state").iterdir()
        copy_fixture(source, self.directory / "state" / source.name.replace("29517", str(self.port)))
        self.environ = {}
        self.start_controller(CURRENT, "--state-dir state --loopback-needs-token --after-run hold", hostname)
        self.environ = {"FLODL_JOIN_TOKEN": (source / "token").read_text().strip()}
        abort, runs = self.cli(CURRENT, "abort"), self.cli(CURRENT, "runs", "--json")
        self.assert_exits(abort)
        listing = self.assert_exits(runs)
        for summary in source.glob("runs/*.json"):
            self.assertIn(summary.stem, listing)

    def test_early_0_1_0_directory_opens(self) -> None:
        self.open_state("19d3281", "new-host")

    @for_each_release(since="0.1.0")
    def test_current_controller_opens_the_directory_of(self, release: str) -> None:
        self.open_state(release, "old-host")

    def test_token_and_history_survive_a_host_name_change(self) -> None:
        self.open_state("b9d6d33", "new-host")
