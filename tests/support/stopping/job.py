"""Starts the job of a row, brings it to the row's moment, and delivers its event."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress

from tests.loopback.agents import AGENT_MODULES, BASE, AgentTestCase, Command, in_sessions, kill_all, start_ticks
from tests.loopback.forking import start_server
from tests.loopback.process import LOOPBACK, TWISTD_MODULES, WAIT, until
from tests.support.fake_ssh import SSH, STALLED_SSH
from tests.support.leftovers import kill_processes_in
from tests.support.ports import free_port
from tests.support.stopping import in_terminal
from tests.support.stopping.table import Row

RANK = """\
cd "$1"
log=rank.${ROW_HOST:-$RANK}
trap 'echo TERM >> $log' TERM
trap 'echo INT >> $log' INT
case $2 in
    handles) trap 'echo HUP >> $log' HUP ;;
    exits) trap 'echo HUP >> $log; exit 143' HUP ;;
    ignores) trap '' HUP ;;
    reraises) trap 'echo HUP >> $log; trap - HUP; kill -HUP $$' HUP ;;
esac
exec 3<> ticks
[ ! -e $log ] || echo again >> $log
: >> $log
until [ -e finish ]; do
    [ ! -e crash ] || exit 7
    read -r tick <&3
done
case $2.$log in dies.rank.a | dies.rank.0) grep -q again $log || kill -KILL $$ ;; esac
echo end >> $log
"""
"""The rank blocks on a FIFO, because the rule for wrapper scripts would apply to a child such as ``sleep``."""
BLOCK_AFTER_CRASH = "[ ! -e crash ] || { : > checking; exec sleep 600; }"


class Job:
    def __init__(self, test: AgentTestCase, row: Row) -> None:
        self._test = test
        self._row = row
        self.home = test.create_temp_dir()
        test.addCleanup(kill_processes_in, self.home)
        (self.home / "rank.sh").write_text(RANK)
        os.mkfifo(self.home / "ticks")
        self._ticks = os.open(self.home / "ticks", os.O_RDWR | os.O_NONBLOCK)
        test.addCleanup(os.close, self._ticks)
        self._environ = {"HOME": str(self.home), "PATH": f"{self.home}:{BASE['PATH']}", "NO_COLOR": "1"}
        self._screen = b""
        self.port = free_port()
        self.peer: Command | None = None

    def start(self) -> None:
        row = self._row
        has_peer = row.moment == "with peer" or row.command in ("head", "worker")
        is_waiting = row.moment in ("alone", "with peer")
        hosts = 1 + has_peer + is_waiting
        if row.command == "join":
            options = (f"--min-rank-start={hosts}", f"--target-ranks={hosts}", *self._list_restart_options())
            self._test.start(*options, port=self.port, state_dir=str(self.home / "state"))
        if row.command == "hostfile":
            # With two hosts, one rank's crash would race with the other's SIGTERM.
            hosts = 1 if row.moment == "between" else 2
            (self.home / "hosts").write_text("\n".join(["a", "b"][:hosts]))
            scripts = {"ssh": STALLED_SSH, "ssh.direct": SSH} if row.variant == "stalled" else {"ssh": SSH}
            for name, text in scripts.items():
                (self.home / name).write_text(text)
                (self.home / name).chmod(0o755)
        if row.command == "worker":
            self._start_peer(hosts)
        self._start_in_terminal(self._build_argv("a", hosts))
        self._wait_for_console("joined")
        if has_peer and self.peer is None:
            self._start_peer(hosts)
        self._find_controller()
        if not is_waiting:
            self.wait_until(lambda: len(self.read_ranks()) == hosts, "the ranks to start")
        if row.moment == "saving":
            self.deliver("TERM")
            self.wait_until(lambda: all(self.read_ranks()), "every rank to receive SIGTERM")
        if row.moment == "between":
            (self.home / "crash").touch()
            self.wait_until((self.home / "checking").exists, "the health check before the restart")

    def _list_restart_options(self) -> list[str]:
        if self._row.variant == "once":
            return []
        return ["--max-restarts=3", "--restart-backoff=0"]

    def _build_argv(self, host: str, hosts: int) -> list[str]:
        row = self._row
        program = ["sh", str(self.home / "rank.sh"), str(self.home), row.variant]
        options = [f"--stop-grace={2 if row.variant == 'slow' else 600}"]
        if row.moment == "between":
            options += [f"--health-check=cd {self.home}; {BLOCK_AFTER_CRASH}", "--health-check-timeout=600"]
        endpoint = f"{LOOPBACK}:{self.port}"
        if row.command == "join":
            return ["join", endpoint, f"--host={host}", "--nproc=1", *options, "--", *program]
        options += self._list_restart_options()
        if row.command == "run":
            return ["run", "--nproc=1", *options, "--", *program]
        if row.command == "hostfile":
            options += [f"--hostfile={self.home}/hosts"]
        else:
            options += [f"--nnodes={hosts}", f"--rdzv-endpoint={endpoint}", f"--host={host}"]
        return ["launch", *options, "--no-python", *program]

    def _start_peer(self, hosts: int) -> None:
        self.peer = self._test.command(*self._build_argv("b", hosts), environ=self._environ | {"ROW_HOST": "b"})
        self.peer.wait_for_log("b: joined")

    def _start_in_terminal(self, argv: list[str]) -> None:
        row = self._row
        master, slave = os.openpty()
        self._test.addCleanup(os.close, slave)
        os.set_blocking(master, False)
        self.terminal = os.fdopen(master, "rb", buffering=0)
        self._test.addCleanup(self.terminal.close)
        mode = row.variant if row.variant in ("nohup", "setsid") else "plain"
        self.command = self._test.command(
            *argv,
            environ=self._environ | ({} if row.command == "hostfile" else {"ROW_HOST": "a"}),
            stdin=slave,
            wrapper=(sys.executable, in_terminal.__file__, mode),
            server=start_server(*(AGENT_MODULES if row.command == "join" else TWISTD_MODULES)),
        )
        self._test.addCleanup(kill_processes_in, self.command.directory)

    def _find_controller(self) -> None:
        if self._row.command == "join":
            self.selector = f"{LOOPBACK}:{self.port}"
            return
        (path,) = until(lambda: list(self.home.glob(".local/state/flodl-tw/jobs/*/job.json")), "the job's directory")
        record = json.loads(path.read_text())
        self.port = record["port"]
        self.selector = f"--job={record['job_id']}"

    def deliver(self, event: str) -> None:
        if event == "close":
            self.read_console()
            self.terminal.close()
        elif event in ("abort", "restart"):
            action = self.run(event, self.selector)
            self._test.assertEqual(action.wait(), 0, action.err)
        elif event == "KILL":
            if self._row.moment == "saving" and self._row.command != "join":
                # A thread saves the report, possibly after the ranks have received the signal.
                self.wait_until(self._has_saved_sigterm, "the stored report to name SIGTERM")
            pids = [self.command.pid, *in_sessions(self.command.children())]
            kill_all({pid: start_ticks(pid) for pid in pids})
        else:
            self.command.send_signal(signal.Signals[f"SIG{event}"])

    def _has_saved_sigterm(self) -> bool:
        return any("SIGTERM" in path.read_text() for path in self.home.rglob("*.report"))

    def release_ranks(self) -> None:
        (self.home / "finish").touch()

    def run(self, *argv: str) -> Command:
        """Run an operator's command to completion."""
        command = self._test.command(*argv, environ=self._environ)
        command.wait()
        return command

    def read_ranks(self) -> list[str]:
        return [" ".join(path.read_text().split()) for path in sorted(self.home.glob("rank.?"))]

    def read_console(self) -> str:
        while not self.terminal.closed and (data := self.terminal.read(65536)):
            self._screen += data
        return self._screen.decode(errors="replace").replace("\r", "") + self.command.err

    def wait_until(self, condition: Callable[[], object], description: str, seconds: float = WAIT) -> None:
        """Poll ``condition``, while waking the ranks and draining the terminal."""

        def poll() -> object:
            with suppress(BlockingIOError):
                os.write(self._ticks, b"\n\n")
            self.read_console()
            return condition()

        try:
            until(poll, description, seconds)
        except AssertionError as error:
            raise TimeoutError(f"{error}\n{self.read_console()}") from None

    def _wait_for_console(self, text: str) -> None:
        self.wait_until(lambda: text in self.read_console(), repr(text))
