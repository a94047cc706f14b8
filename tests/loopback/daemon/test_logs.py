"""The JSON logs of a controller and its agents share one schema and never contain the token."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

from tests.loopback.agents import SH, AgentTestCase, Command, children_of
from tests.loopback.process import LOOPBACK, Twistd, body_of, until
from tests.support.ports import free_port

TOKEN = "5ec4e75ec4e75ec4e75ec4e75ec4e75e"
COMMON_KEYS = ["time", "level", "logger", "text"]
PAGES = ("/", "/state.json", "/run.json", "/runs", "/store.json", "/nothing")


def parse_lines(text: str) -> list[dict[str, Any]]:
    """Parse JSON lines."""
    return [json.loads(line) for line in text.splitlines()]


def command_lines(*pids: int) -> bytes:
    """Return the command lines of these processes and their children."""
    family = [*pids, *(child for pid in pids for child in children_of(pid))]
    return b"".join(Path(f"/proc/{pid}/cmdline").read_bytes() + b"\n" for pid in family)


class JsonLogTests(AgentTestCase):
    def setUp(self) -> None:
        self.files = self.create_temp_dir()
        self.token, self.release = self.files / "token", self.files / "go"
        self.token.write_text(TOKEN)
        self.token.chmod(0o600)

    def controller(self, *options: str) -> Twistd:
        """Start a controller on a fixed port, so that it keeps a run history."""
        argv = ("--target-ranks", "2", "--token-file", str(self.token), "--log-format", "json", *options)
        return self.start(*argv, port=free_port(), directory=self.files, fresh=True)

    def agent(self, controller: Twistd, host: str) -> Command:
        """Start an agent whose rank runs until ``self.release`` exists."""
        argv = ("--token-file", str(self.token), "--log-format", "json")
        program = (*SH, f"echo started; until [ -e {self.release} ]; do sleep 0.1; done")
        return self.join(controller.port, host, *argv, program=program, fresh=True)

    def test_logs_share_schema_and_digest_and_omit_token(self) -> None:
        controller = self.controller("--event-log", "events")
        follower = self.command("events", f"{LOOPBACK}:{controller.port}", "--follow", "--json")
        agents = [self.agent(controller, "a"), self.agent(controller, "b")]
        for agent in agents:
            agent.wait_for_output(b"started")
        seen = command_lines(controller.pid, *(agent.pid for agent in agents))
        self.assertEqual(seen.count(str(self.token).encode()), 3)
        self.assertIn(b"guardian.py", seen)
        for page in PAGES:
            seen += controller.http(f"GET {page} HTTP/1.0\r\nAccept: text/html\r\n\r\n".encode())
        run_id = json.loads(body_of(controller.http(b"GET /run.json HTTP/1.0\r\n\r\n")))["run_id"]
        record = body_of(controller.http(f"GET /runs/{run_id} HTTP/1.0\r\n\r\n".encode())).decode()
        # The follower must connect before the run ends and the controller exits.
        follower.wait_for_output(b"window-opened")
        self.release.touch()
        self.assertEqual([agent.wait() for agent in agents], [0, 0])
        self.assertEqual(controller.wait(), 0)
        self.assertEqual(follower.wait(), 0, follower.err)
        logs = [controller.log, (self.files / "events").read_text(), record, *(agent.err for agent in agents)]
        digests = set()
        for log in logs:
            lines = parse_lines(log)
            self.assertEqual({tuple(line)[:4] for line in lines}, {tuple(COMMON_KEYS)})
            digests |= {line["text"].partition(" digest ")[2] for line in lines if " digest " in line["text"]}
        self.assertEqual(len(digests), 1, digests)
        self.assertEqual(
            [each["text"] for each in parse_lines(follower.out.decode())],
            [each["text"] for each in parse_lines(logs[1])],
        )
        for path in self.files.rglob("*"):
            if path.is_file() and path != self.token:
                seen += path.read_bytes()
        offset = (seen + "".join(logs).encode()).find(TOKEN.encode())
        self.assertEqual(offset, -1, seen[max(0, offset - 200) : offset + 100])

    def test_sighup_reopens_event_log_and_sigkill_marks_run_cut_off(self) -> None:
        controller, events = self.controller("--event-log", "events"), self.files / "events"
        moved = events.rename(self.files / "events.1")
        controller.send_signal(signal.SIGHUP)
        until(events.exists, "a new event log")
        self.assertEqual([line["event"] for line in parse_lines(moved.read_text())], ["window-opened"])
        port = controller.port
        controller.stop(signal.SIGKILL)
        again = self.start("--token-file", str(self.token), port=port, directory=self.files)
        runs = json.loads(body_of(again.http(b"GET /runs HTTP/1.0\r\n\r\n")))["runs"]
        self.assertEqual([run["phase"] for run in runs], [None, "cut-off"])
        self.assertNotIn("{", again.log)
