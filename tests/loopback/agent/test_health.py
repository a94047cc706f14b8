"""Real agents on hosts that are unhealthy or short of resources."""

from __future__ import annotations

import os
import resource
import signal
import sys
from pathlib import Path

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, CPU_ONLY, PYTHON, SH, AgentTestCase
from tests.loopback.process import Twistd, until
from tests.support.capabilities import can_run
from tests.support.ports import free_port

RUN_JSON = b"GET /run.json HTTP/1.0\r\n\r\n"


def wait_for_status(controller: Twistd, text: str) -> None:
    until(lambda: text in controller.http(RUN_JSON).decode(), text, COMMAND_TIMEOUT)


LIMIT_PROCESSES = """
import os, resource, sys
resource.setrlimit(resource.RLIMIT_NPROC, (int(sys.argv[1]),) * 2)
os.execv(sys.argv[2], sys.argv[2:])
"""


class HealthCheckTests(AgentTestCase):
    def test_spare_replaces_a_host_that_fails_its_check_after_a_round(self) -> None:
        controller = self.start("--target-ranks=1", "--spare-ranks=1", "--max-restarts=1", "--after-run=hold")
        broken = self.create_temp_dir() / "broken"
        check = f"if [ -e {broken} ]; then echo Xid 79; exit 3; fi"
        program = (*SH, f"echo runs; until [ -e {broken} ]; do sleep 0.1; done; kill -BUS $$")
        agent = self.join(controller.port, "gpu-a", "--health-check", check, program=program)
        agent.wait_for_output(b"runs")
        spare = self.join(controller.port, "gpu-b")
        spare.wait_for_log("as a spare")
        broken.touch()
        self.assertEqual((agent.wait(), spare.wait()), (1, 0))
        for text in (agent.err, controller.http(RUN_JSON).decode()):
            self.assertRegex(text, r"health check.*code 3 \(Xid 79\)")
            self.assertIn("/dev/shm", text)

    def test_secret_of_a_command_in_the_variable_is_hidden_in_its_output(self) -> None:
        check = "say() { echo cannot use $2; exit 1; }; say --password hunter2secret"
        job = self.command("launch", "--standalone", "--no-python", "true", environ={"FLODL_TW_HEALTH_CHECK": check})
        self.assertNotEqual(job.wait(), 0)
        self.assertIn("cannot use (not shown)", job.err)
        self.assertNotIn("hunter2secret", job.err)

    def test_spare_that_has_become_unhealthy_makes_way_for_the_next(self) -> None:
        controller = self.start("--target-ranks=1", "--spare-ranks=2", "--max-restarts=1")
        broken = self.create_temp_dir() / "broken"
        agent = self.join(controller.port, "gpu-a", program=(*SH, "echo runs; exec sleep 600"))
        agent.wait_for_output(b"runs")
        bad = self.join(controller.port, "gpu-b", "--health-check", f"test ! -e {broken}", program=(*SH, "exit 3"))
        bad.wait_for_log("as a spare")
        good = self.join(controller.port, "gpu-c", "--health-check", "true")
        good.wait_for_log("as a spare")
        broken.touch()
        agent.send_signal(signal.SIGTERM)
        self.assertEqual((agent.wait(), bad.wait(), good.wait()), (143, 1, 0))
        self.assertIn("the health check exited with code 1", bad.err)
        self.assertIn("as round 1", good.err)

    def test_check_is_killed_on_timeout_or_signal(self) -> None:
        slow = self.join(free_port(), "gpu-a", "--health-check=sleep 600", "--health-check-timeout=0.1")
        path = self.create_temp_dir() / "pid"
        stopped = self.join(free_port(), "gpu-b", f"--health-check=echo $$ > {path}; exec sleep 600")
        pid = int(self.wait_for_file(path))
        stopped.send_signal(signal.SIGTERM)
        self.assertEqual((slow.wait(), stopped.wait()), (1, 143))
        self.assertIn("timed out after 0.1 s", slow.err)
        self.wait_for_exits([pid])

    def test_gpus_are_detected_after_each_failure_and_before_each_join(self) -> None:
        controller = self.start("--target-ranks=3", "--max-restarts=5", "--restart-backoff=0")
        tool = self.create_temp_dir() / "nvidia-smi"
        tool.write_text('#!/bin/sh\ncat "$0.out" || exit 15\n')
        tool.chmod(0o755)
        listing = tool.with_suffix(".out")
        listing.write_text("".join(f"{index}, GPU-{index}, H100, 81559, 9.0\n" for index in range(4)))
        script = 'case $RANK/$WORLD_SIZE in 0/4) sed -i 4d "$0";; 0/3) rm "$0";; *) exec sleep 600;; esac; exit 1'
        environ, program = {"PATH": f"{tool.parent}:{BASE['PATH']}"}, (*SH, script, str(listing))
        agent = self.join(controller.port, "gpu-a", "--devices", "all", "--persist", program=program, environ=environ)
        for text in ("found 3 GPUs, previously 4", "nvidia-smi failed with status 15"):
            self.assertIn("(status 1)", agent.wait_for_log(text))
            wait_for_status(controller, text)
        late = self.join(controller.port, "gpu-b", "--devices", "all", "--persist", environ=environ)
        late.wait_for_log("reconnecting")


class ResourceTests(AgentTestCase):
    def test_files_are_used_again_after_filling_up_or_disappearing(self) -> None:
        logs = self.create_temp_dir().resolve() / "logs"
        program = (*SH, 'while :; do echo "$TORCHELASTIC_ERROR_FILE"; sleep 0.2; done')
        agent = self.command("run", "-n", "1", "--log-dir", str(logs), "--", *program)
        (log,) = until(lambda: list(logs.glob("*/rank.000.out")), "the log file")
        temp_dir = Path(self.wait_for_file(log).splitlines()[0]).parent
        resource.prlimit(agent.pid, resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
        os.truncate(log, 1 << 20)
        agent.wait_for_log(f"cannot write {log}")
        os.truncate(log, 0)
        agent.wait_for_log(f"{log} is writable again")
        logs.rename(logs.with_name("old"))
        temp_dir.rmdir()
        agent.wait_for_log(f"reopened {log}")
        self.assertIn(str(temp_dir), self.wait_for_file(log))
        until(temp_dir.is_dir, "the temporary directory", COMMAND_TIMEOUT)
        agent.send_signal(signal.SIGTERM)
        self.assertEqual(agent.wait(), 143)

    def test_low_process_limit_is_named_in_one_line(self) -> None:
        # The limit applies to the real user ID, and never to root or to a process with its capabilities.
        unprivileged = () if os.getuid() else ("setpriv", "--ruid=54321", "--bounding-set=-all", "--inh-caps=-all")
        if not can_run(*unprivileged, "true"):
            self.skipTest("the process limit does not apply to root, and setpriv cannot change the user")
        for limit in (1, 4):
            wrapper = (*unprivileged, *PYTHON, LIMIT_PROCESSES, str(limit), sys.executable)
            agent = self.join(free_port(), "gpu-a", wrapper=wrapper, environ=CPU_ONLY)
            self.assertEqual(agent.wait(), 1, agent.err)
            (line,) = agent.err.splitlines()
            self.assertIn(f"RLIMIT_NPROC is {limit}", line)
