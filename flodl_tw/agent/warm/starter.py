"""Chooses between a warm and a cold start for each rank, and keeps the host's fork server current."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from twisted.internet.interfaces import IProcessProtocol
from twisted.internet.process import Process

from flodl_tw.agent.rank_site.flodl_warm_imports import diff_environ
from flodl_tw.agent.rank_site.sitecustomize import OBSERVER_VARIABLE
from flodl_tw.agent.warm.fork_server import ColdStartError, ForkServer
from flodl_tw.agent.warm.program import add_hook, get_server_environ
from flodl_tw.agent.warm.reports import RankReport
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.timers import create_loop

POLL_SECS: Final = 0.25
PROGRESS_SECS: Final = 900.0
"""A round of this length counts as progress even if the probe saw no collective. It exceeds NCCL's timeout."""
MAX_ABANDONED_ROUNDS: Final = 2
"""Stop forking after this many consecutive rounds in which a running rank found its preloaded imports unusable."""


@dataclass(eq=False)
class WarmStarter:
    """Starts one host's ranks, by forking them (warm) or in fresh interpreters (cold).

    Cold ranks report their environment at each import, so that the fork server can import with the same values.
    """

    reactor: IReactor
    guardian: Guardian
    argv: Sequence[str]
    modules: Sequence[str]
    log: Callable[[str], None]

    def __post_init__(self) -> None:
        self._server: ForkServer | None = None
        self._retired: list[ForkServer] = []
        self._reports: defaultdict[int, RankReport] = defaultdict(RankReport)
        self._environ: Mapping[str, str] = {}
        """The latest environment of local rank 0, for which the server is set up."""
        self._needs_check = False
        self._cold_reason: str | None = None
        """Why all ranks of the current or upcoming round start cold."""
        self._warm_since: float | None = None
        self._abandoned_rounds = 0
        self._logged: set[str] = set()
        self._poll = create_loop(self.reactor, self._check_server)

    def start(self, environ: Mapping[str, str]) -> None:
        """Start a fork server for ranks that are expected to have ``environ``."""
        self._environ = environ
        self._renew_server()
        self._poll.start(POLL_SECS, now=False)

    def start_round(self, number: int) -> None:
        self._logged.clear()
        if not number:
            self._cold_reason = "the first round records which environment variables are set before each import"

    def spawn(
        self, index: int, protocol: IProcessProtocol, argv: Sequence[str], environ: Mapping[str, str], stdin: int | None
    ) -> Process:
        """Start local rank ``index`` as ``Guardian.spawn`` does."""
        report = self._reports[index]
        if not index:
            self._environ, self._needs_check = environ, True
            reason = self._renew_if_stale()
            self._cold_reason = self._cold_reason or reason
        environ = add_hook(environ) | {OBSERVER_VARIABLE: ",".join((report.path, *self.modules))}
        try:
            if self._cold_reason or self._server is None:
                raise ColdStartError(self._cold_reason)
            if tuple(argv) != tuple(self.argv):
                raise ColdStartError("the program's arguments depend on the rank; read LOCAL_RANK instead")
            process = self._server.fork(protocol, environ, report, stdin)
        except ColdStartError as error:
            self._log_once(f"cold start: {error}")
            return self.guardian.spawn(protocol, argv, environ, stdin)
        self._warm_since = self.reactor.seconds()
        self._log_once("warm start: forking ranks from the fork server")
        return process

    def end_round(self, *, reloads_code: bool, has_progress: bool) -> None:
        """Decide whether the round that just ended rules out a warm start of the next one."""
        self._check_server()
        abandoned = [report for report in self._reports.values() if report.abandon_reason]
        self._cold_reason = None
        if self._warm_since is not None:
            self._abandoned_rounds = self._abandoned_rounds + 1 if abandoned else 0
            if not has_progress and self.reactor.seconds() < self._warm_since + PROGRESS_SECS:
                self._cold_reason = "the last warm round showed no progress"
        # A rank that re-executed itself has already reported its new variables.
        self._cold_reason = next((each.abandon_reason for each in abandoned if not each.changes), self._cold_reason)
        if reloads_code:
            self._cold_reason, self._abandoned_rounds = "an operator's restart reloads all code", 0
            self._renew_server()
        elif self._abandoned_rounds >= MAX_ABANDONED_ROUNDS:
            self._cold_reason = "the program's imports keep differing from the fork server's"
        self._warm_since = None
        for report in self._reports.values():
            report.reset()

    async def close(self) -> None:
        if self._poll.running:
            self._poll.stop()
        self._retire_server()
        for report in self._reports.values():
            report.close()
        for server in self._retired:
            await server.process.ended.wait()

    def _renew_if_stale(self) -> str | None:
        """Replace the fork server if it is missing or its environment or files are outdated. Return why, or None."""
        server, reason = self._server, None
        if server is None:
            reason = "there is no fork server"
        elif names := diff_environ(server.environ, get_server_environ(self._environ)):
            reason = f"the fork server started with a different {', '.join(sorted(names))}"
        elif server.has_loaded or server.process.exit_code:
            # A server that refused to load exits with 0, and would only refuse again.
            try:
                server.check_files()
            except ColdStartError as error:
                reason = str(error)
        if reason:
            self._renew_server()
        return reason

    def _check_server(self) -> None:
        """Replace the fork server if its import-time environment conflicts with the one that local rank 0 reported."""
        for report in self._reports.values():
            self._needs_check |= report.read()
        server = self._server
        if server is None or not self._needs_check or not (server.has_loaded or server.failure):
            return
        self._needs_check = False
        try:
            server.check_rank(self._environ, self._reports[0])
        except ColdStartError as error:
            if server.changes == self._reports[0].changes:
                self._log_once(f"restarts will be cold: {error}")
            else:
                self._renew_server()
        else:
            self._log_once(f"the fork server is ready (PID {server.process.pid}) with {', '.join(self.modules)}")

    def _renew_server(self) -> None:
        self._retire_server()
        self._needs_check = True
        environ = get_server_environ(self._environ)
        try:
            changes = self._reports[0].changes
            self._server = ForkServer(self.reactor, self.guardian, self.argv, self.modules, environ, changes)
        except OSError as error:
            self.log(f"cannot start the fork server: {error.strerror}")

    def _retire_server(self) -> None:
        if self._server is not None:
            self._server.stop()
            self._retired = [each for each in (*self._retired, self._server) if each.process.exit_code is None]
            self._server = None

    def _log_once(self, line: str) -> None:
        if line not in self._logged:
            self._logged.add(line)
            self.log(line)
