"""Chooses between a warm and a cold start for each rank, and keeps the host's fork server current.

The process tests are in ``tests/system/agent/test_warm_restart.py``.
"""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from twisted.internet.interfaces import IProcessProtocol
from twisted.internet.process import Process
from twisted.internet.task import deferLater

from flodl_tw.agent.console import ROUTINE, Log
from flodl_tw.agent.rank_site.flodl_warm_imports import diff_environ
from flodl_tw.agent.rank_site.sitecustomize import OBSERVER_VARIABLE
from flodl_tw.agent.warm.fork_server import ColdStartError, ForkServer
from flodl_tw.agent.warm.preloads import Preloads
from flodl_tw.agent.warm.program import add_hook, get_server_environ
from flodl_tw.agent.warm.reports import Changes, RankReport
from flodl_tw.agent.warm.sharing import format_imports, parse_imports
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.wire.imports import CONFLICT
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.timers import create_loop

FIRST_ROUND: Final = "the first round records what the program imports"
POLL_SECS: Final = 0.25
QUIET_SECS: Final = 2.0
"""The ranks have finished importing if none has loaded a module for this long."""
PROGRESS_SECS: Final = 900.0
"""A round of this length counts as progress even if the probe saw no collective. It exceeds NCCL's timeout."""
MAX_ABANDONED_ROUNDS: Final = 2
"""Stop forking after this many consecutive rounds in which a running rank found its preloaded imports unusable."""


@dataclass(eq=False)
class WarmStarter:
    """Starts one host's ranks, by forking them (warm) or in fresh interpreters (cold).

    Ranks report their imports and their environment at each one, so that the fork server can import in the same way.
    Until a cold rank has done so, the server follows the imports of another host.
    """

    reactor: IReactor
    guardian: Guardian
    argv: Sequence[str]
    modules: Sequence[str]
    log: Log

    def __post_init__(self) -> None:
        self.share: Callable[[str], None] = lambda imports: None
        """Sends this host's imports to the controller. It is called only during a round."""
        self._learned: Changes = {}
        self._needs_sharing = False
        self._server: ForkServer | None = None
        self._preloads = Preloads(self.modules)
        self._retired: list[ForkServer] = []
        self._reports: defaultdict[int, RankReport] = defaultdict(RankReport)
        self._environs: dict[int, Mapping[str, str]] = {}
        """The latest environment of each local rank. The server is set up for the first."""
        self._needs_check = False
        self._cold_reason: str | None = None
        """Why all ranks of the current or upcoming round start cold."""
        self._warm_since: float | None = None
        self._abandoned_rounds = 0
        self._logged: set[str] = set()
        self._is_in_round = False
        self._importing_until = -math.inf
        self._poll = create_loop(self.reactor, self._on_poll)

    def start(self, environ: Mapping[str, str], imports: str = "") -> None:
        """Start a fork server for ranks that are expected to have ``environ`` and another host's ``imports``."""
        self._learned = parse_imports(imports, self.modules)
        self._environs[0] = environ
        self._renew_server()
        self._poll.start(POLL_SECS, now=False)

    def learn(self, imports: str) -> None:
        """Preload another host's imports, unless this host's own are known."""
        learned = parse_imports(imports, self.modules)
        if imports and learned != self._learned and not self._has_own_imports:
            self._learned = learned
            self._renew_server()

    @property
    def _has_own_imports(self) -> bool:
        # A forked rank does not report the modules that were preloaded.
        return "torch" in self._reports[0].changes

    def start_round(self, number: int) -> None:
        self._logged.clear()
        self._is_in_round = True
        if not number:
            self._cold_reason = FIRST_ROUND

    def spawn(
        self, index: int, protocol: IProcessProtocol, argv: Sequence[str], environ: Mapping[str, str], stdin: int | None
    ) -> Process:
        """Start local rank ``index`` as ``Guardian.spawn`` does."""
        report = self._reports[index]
        self._environs[index] = environ
        self._needs_check = True
        if not index:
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
            line = f"cold start: {error}"
            self._log_once_per_round(line, ROUTINE if self._cold_reason == FIRST_ROUND else "info")
            self._pace_server(has_activity=True)
            return self.guardian.spawn(protocol, argv, environ, stdin)
        self._warm_since = self.reactor.seconds()
        lacking = f", which cannot preload {', '.join(self._preloads.excluded)}" if self._preloads.excluded else ""
        self._log_once_per_round(f"warm start: forking ranks from the fork server{lacking}")
        return process

    def end_round(self, *, reloads_code: bool, has_progress: bool) -> None:
        """Decide whether the round that just ended rules out a warm start of the next one."""
        self._is_in_round = False
        self._importing_until = -math.inf
        self._pace_server()
        self._check_server()
        abandoned = [report for report in self._reports.values() if report.abandon_reason]
        self._cold_reason = None
        if self._warm_since is not None:
            self._abandoned_rounds = self._abandoned_rounds + 1 if abandoned else 0
            if not has_progress and self.reactor.seconds() < self._warm_since + PROGRESS_SECS:
                self._cold_reason = "the last warm round showed no progress in a process group"
        # A rank that re-executed itself has already reported its new variables.
        self._cold_reason = next((each.abandon_reason for each in abandoned if not each.changes), self._cold_reason)
        if reloads_code:
            self._cold_reason = "an operator's restart reloads all code"
            self._abandoned_rounds = 0
            self._preloads = Preloads(self.modules)
            self._renew_server()
        elif self._abandoned_rounds >= MAX_ABANDONED_ROUNDS:
            self._cold_reason = "the program's imports keep differing from the fork server's"
        self._warm_since = None
        for report in self._reports.values():
            report.reset()

    async def wait_for_server(self, secs: float) -> None:
        """Wait up to ``secs`` for a server that is still importing, because cold ranks would start from nothing.

        Its import may hang, so a server that misses this limit is not awaited again.
        """
        deadline = self.reactor.seconds() + secs
        while (server := self._server) and server.is_loading and not self._cold_reason:
            if server.is_overdue or self.reactor.seconds() >= deadline:
                server.is_overdue = True
                return
            self._log_once_per_round(f"waiting up to {secs:g} s for the fork server to finish importing")
            await deferLater(self.reactor, POLL_SECS / 5)
            self._check_server()

    async def close(self) -> None:
        if self._poll.running:
            self._poll.stop()
        self._retire_server()
        for report in self._reports.values():
            report.close()
        for server in self._retired:
            await server.process.ended.wait()

    def _on_poll(self) -> None:
        active = [report for report in self._reports.values() if report.poll_activity()]
        self._pace_server(has_activity=self._is_in_round and bool(active))
        self._check_server()
        if any(report.needs_new_round for report in self._reports.values()):
            # This repeats until the round ends, because a reconnection can lose the frame.
            self.share(CONFLICT)
        elif self._needs_sharing and self._is_in_round and self.reactor.seconds() >= self._importing_until:
            self._share_imports()

    def _share_imports(self) -> None:
        if self._server is not None and not self._needs_check and self._has_own_imports:
            self._needs_sharing = False
            with suppress(ColdStartError):
                changes = self._server.select_reproducible(self._environs[0], self._reports[0])
                self.share(format_imports(changes, self.modules))

    def _pace_server(self, *, has_activity: bool = False) -> None:
        """Suspend the server's imports while the ranks import, if the ranks leave no core for it."""
        if has_activity:
            self._importing_until = self.reactor.seconds() + QUIET_SECS
        if self._server is not None:
            is_crowded = len(self._environs) >= len(os.sched_getaffinity(0))
            self._server.set_paused(is_crowded and self.reactor.seconds() < self._importing_until)

    def _renew_if_stale(self) -> str | None:
        """Replace the fork server if it is missing or its environment or files are outdated. Return why, or None."""
        server = self._server
        reason = None
        if server is None:
            reason = "there is no fork server"
        elif names := diff_environ(server.environ, get_server_environ(self._environs[0])):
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
        """Make the fork server follow the imports of local rank 0, without the modules that some rank cannot use."""
        for report in self._reports.values():
            self._needs_check |= report.read()
            if report.needs_new_round:
                self._forget_learned()
            elif report.abandon_reason and report.abandoned_module not in self.modules:
                self._exclude(report.abandoned_module, report.abandon_reason)
        server = self._server
        changes = self._reports[0].changes
        if server is not None and not server.has_loaded and server.lacks_torch_variables(changes):
            # Do not wait for an import that will be discarded. Lightning, for one, sets a variable before torch.
            self._renew_server()
            return
        if server is None or not self._needs_check or server.is_loading:
            return
        self._needs_check = False
        self._needs_sharing = False
        try:
            server.check_rank(self._environs[0], self._reports[0])
        except ColdStartError as error:
            if not server.has_changes(changes):
                self._renew_server()
            elif not self._exclude(error.module, str(error)):
                self._log_once_per_round(f"restarts will be cold: {error}")
            return
        if self._exclude_for_other_ranks(server):
            return
        server.extend(changes)
        self._needs_check = not server.has_loaded
        if server.has_loaded:
            self._needs_sharing = True
            packages = ", ".join(dict.fromkeys(name.partition(".")[0] for name in server.modules))
            self._log_once_per_round(f"the fork server is ready (PID {server.process.pid}) with {packages}", ROUTINE)

    def _forget_learned(self) -> None:
        """Replace the fork server with one that follows only this host's imports."""
        if self._learned:
            self._learned = {}
            self._renew_server()

    def _exclude_for_other_ranks(self, server: ForkServer) -> bool:
        for index in range(1, len(self._environs)):
            try:
                server.check_rank(self._environs[index], self._reports[index])
            except ColdStartError as error:
                # A rank that has not reached the import may still set the variables.
                has_reached = all(error.module in self._reports[each].changes for each in (0, index))
                if has_reached and self._exclude(error.module, str(error)):
                    return True
        return False

    def _exclude(self, module: str, reason: str) -> bool:
        """Replace the fork server with one that lacks ``module``, if possible."""
        if not self._preloads.exclude(module):
            return False
        line = f"not preloading {module}: {reason}"
        self.log(line, "info" if module in self.modules else ROUTINE)
        self._renew_server()
        return True

    def _renew_server(self) -> None:
        self._retire_server()
        self._needs_check = True
        environ = get_server_environ(self._environs[0])
        try:
            changes = self._reports[0].changes
            learned = {} if self._has_own_imports else self._learned
            self._server = ForkServer(self.reactor, self.guardian, self.argv, self._preloads, environ, changes, learned)
        except OSError as error:
            self.log(f"cannot start the fork server: {error.strerror}")
        self._pace_server()

    def _retire_server(self) -> None:
        if self._server is not None:
            self._server.stop()
            self._retired = [each for each in (*self._retired, self._server) if each.process.exit_code is None]
            self._server = None

    def _log_once_per_round(self, line: str, level: str = "info") -> None:
        if line not in self._logged:
            self._logged.add(line)
            self.log(line, level)
