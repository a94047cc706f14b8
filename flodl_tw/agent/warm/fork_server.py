"""The agent's handle on a fork server and on the ranks that it forks."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from signal import SIGCONT, SIGSTOP
from typing import Any, Final

from twisted.internet.interfaces import IProcessProtocol
from twisted.internet.process import Process

from flodl_tw.agent.rank_site.flodl_warm_server import IMPORTING, MAX_MESSAGE_BYTES, READY, REFUSED
from flodl_tw.agent.rank_site.sitecustomize import SERVER_VARIABLE
from flodl_tw.agent.warm.preloads import Preloads
from flodl_tw.agent.warm.program import add_hook, is_set_after_fork
from flodl_tw.agent.warm.reports import Changes, RankReport
from flodl_tw.agent.warm.sharing import select_shared
from flodl_tw.agent.workers.exec_wrapper import GO
from flodl_tw.agent.workers.guarded_process import GuardedProcess
from flodl_tw.agent.workers.spawn import Guardian, get_output_fds
from flodl_tw.util.reactor import IReactor

REPLY_SECS: Final = 5.0
"""Timeout for a request. Like any process creation, it blocks the reactor, normally for milliseconds."""
EXIT_SECS: Final = 1.0
"""Time for an idle server to remove its temporary files and exit."""
PR_SET_CHILD_SUBREAPER: Final = 36


class ColdStartError(Exception):
    """A rank cannot be forked. The message is the reason, and ``module`` is the preload at fault, if any."""

    def __init__(self, reason: str | None, module: str = "") -> None:
        super().__init__(reason)
        self.module = module


@contextmanager
def _adopt_orphans() -> Iterator[None]:
    """Act as a child subreaper inside the ``with`` block, so that orphaned descendants become children."""
    try:
        import ctypes
    except ImportError:
        raise ColdStartError("this Python was built without ctypes") from None
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    if prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise ColdStartError(f"PR_SET_CHILD_SUBREAPER failed ({os.strerror(ctypes.get_errno())})")
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class _AdoptedProcess(Process):
    """A rank created by the fork server. Twisted reads its pipes and reaps it like a process that it spawned."""

    def __init__(
        self, reactor: IReactor, protocol: IProcessProtocol, stdin: int, fork: Callable[[list[int]], int]
    ) -> None:
        self._request_fork = fork
        super().__init__(
            reactor, None, (), None, None, protocol, childFDs={0: stdin, **get_output_fds(protocol), GO: "w"}
        )

    def _fork(self, *args: Any, **kwargs: Any) -> None:
        with _adopt_orphans():
            self.pid = self._request_fork(list(kwargs["fdmap"].values()))


class ForkServer:
    """A Python process that imports ``preloads`` and forks ranks on request.

    ``changes`` maps each module to the environment variables to set or unset before importing it. ``learned`` is
    the same from another host, without the variables that earlier imports set.
    The constructor starts the process, and raises OSError if it cannot.
    """

    def __init__(
        self,
        reactor: IReactor,
        guardian: Guardian,
        argv: Sequence[str],
        preloads: Preloads,
        environ: Mapping[str, str],
        changes: Changes,
        learned: Changes,
    ) -> None:
        self.environ = environ
        self.modules: list[str] = []
        self._preloads = preloads
        self._changes: Changes = {}
        self._importing = ""
        self._should_pause = False
        self._is_paused = False
        self.has_loaded = False
        self.is_overdue = False
        """Whether a restart has already waited in vain for the imports."""
        self.failure: str | None = None
        """Why the server is unusable."""
        self._reactor = reactor
        self._guardian = guardian
        config = {"argv": argv, "path": environ.get("PYTHONPATH"), **self._add_modules(changes, learned)}
        variables = add_hook(environ) | {SERVER_VARIABLE: json.dumps(config)}
        self._channel, remote = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.settimeout(REPLY_SECS)
        with remote:
            empty_program = (argv[0], "-c", "")
            self.process = GuardedProcess(reactor, guardian, empty_program, variables, self._on_line, remote.fileno())
        self.process.ended.wait().addCallback(self._on_ended)

    @property
    def is_loading(self) -> bool:
        return not (self.has_loaded or self.failure)

    def extend(self, changes: Changes) -> None:
        """Start importing any new modules in a rank's report. The server is unavailable until it has finished."""
        request = self._add_modules(changes, {})
        if request["observed"]:
            self.has_loaded = False
            # If the server has died, its exit is reported next.
            with suppress(OSError):
                self._channel.send(json.dumps(request).encode())

    def has_changes(self, changes: Changes) -> bool:
        """Return whether the server imported its modules with the variables in a rank's report."""
        return all(self._changes.get(name) == changes.get(name) for name in self.modules)

    def lacks_torch_variables(self, changes: Changes) -> bool:
        """Return whether a rank set variables before it imported torch, and the server started without any."""
        return "torch" not in self._changes and not all(map(is_set_after_fork, changes.get("torch", ())))

    def check_files(self) -> None:
        """Raise ColdStartError if the preloaded code has changed on disk."""
        self._request({})

    def check_rank(self, environ: Mapping[str, str], report: RankReport) -> None:
        """Raise ColdStartError if the server cannot fork this rank. No process is started."""
        self._request(self._describe_rank(environ, report))

    def select_reproducible(self, environ: Mapping[str, str], report: RankReport) -> Changes:
        """Return the part of a rank's report that a spare can repeat with only the shared variables."""
        shared = {name: select_shared(report.changes[name]) for name in self.modules if name in report.changes}
        reply = self._request({"shared": shared, "per_rank": self._describe_rank(environ, report)["per_rank"]})
        return {name: shared[name] for name in reply["modules"]}

    def fork(
        self, protocol: IProcessProtocol, environ: Mapping[str, str], report: RankReport, stdin: int | None
    ) -> Process:
        """Start a rank as ``Guardian.spawn`` does, or raise ColdStartError."""

        def request_fork(descriptors: list[int]) -> int:
            return int(self._request(self._describe_rank(environ, report), descriptors)["pid"])

        with open(os.devnull, "rb") as devnull:
            process = _AdoptedProcess(
                self._reactor, protocol, devnull.fileno() if stdin is None else stdin, request_fork
            )
        self._guardian.register(process)
        return process

    def set_paused(self, should_pause: bool) -> None:
        """Suspend or resume the imports. A lower priority would not do, because forked ranks could not raise theirs."""
        self._should_pause = should_pause
        # Only an import is suspended: a starting process holds the guardian's pipe, and an idle one must reply.
        is_paused = should_pause and bool(self._importing) and not self.failure
        if is_paused != self._is_paused and self.process.exit_code is None:
            self._is_paused = is_paused
            self._guardian.sessions.signal(SIGSTOP if is_paused else SIGCONT, [self.process.pid])

    def stop(self) -> None:
        self.set_paused(False)
        self._channel.close()
        self.process.terminate(EXIT_SECS if self.has_loaded else 0)

    def _add_modules(self, changes: Changes, learned: Changes) -> dict[str, object]:
        requested = [name for name in self._preloads.list_requested() if name not in self.modules]
        observed = [name for name in self._preloads.list_observed(learned | changes) if name not in self.modules]
        added = {name: changes[name] for name in requested + observed if name in changes}
        self.modules += requested + observed
        self._changes |= added
        return {
            "modules": requested,
            "observed": observed,
            "changes": added,
            "learned": {name: variables for name, variables in learned.items() if name not in changes},
            "excluded": self._preloads.excluded,
        }

    def _describe_rank(self, environ: Mapping[str, str], report: RankReport) -> dict[str, object]:
        names = set(environ).union(*report.changes.values())
        return {
            "environ": environ,
            "differences": {name: value for name, value in environ.items() if is_set_after_fork(name)},
            "per_rank": list(filter(is_set_after_fork, names)),
            "changes": {name: report.changes[name] for name in self.modules if name in report.changes},
            "report": report.path,
        }

    def _request(self, request: Mapping[str, object], descriptors: Sequence[int] = ()) -> dict[str, Any]:
        if self.failure or not self.has_loaded:
            raise ColdStartError(self.failure or "the fork server is still importing", self._importing)
        try:
            socket.send_fds(self._channel, [json.dumps(request).encode()], descriptors)
            reply: dict[str, Any] = json.loads(self._channel.recv(MAX_MESSAGE_BYTES))
        except (OSError, ValueError) as error:
            self.failure = f"the fork server did not reply ({error if isinstance(error, OSError) else 'it exited'})"
            self.stop()
            raise ColdStartError(self.failure) from None
        if reply.get("reason"):
            raise ColdStartError(reply["reason"], reply.get("module", ""))
        return reply

    def _on_line(self, line: str) -> None:
        if line == READY:
            self.has_loaded = True
            self._importing = ""
        elif line.startswith(IMPORTING):
            self._importing = line.removeprefix(IMPORTING)
        elif line.startswith(REFUSED):
            self.failure = line.removeprefix(REFUSED)
        self.set_paused(self._should_pause)

    def _on_ended(self, _: None) -> None:
        self.failure = self.failure or f"the fork server {self.process.describe_exit()}"
