"""Builds the service tree for twistd. Checks that can fail run before the process daemonizes.

A daemon prints its startup lines on standard error before it forks, always as plain text. Later errors go only to the
log, so a script must check twistd's exit status. After SIGTERM, the controller terminates by that signal, except as
PID 1.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import socket
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from twisted.application.service import MultiService, Service
from twisted.internet.error import ReactorNotRunning
from twisted.internet.interfaces import IReactorCore, IReactorFDSet, IReactorTime
from twisted.logger import Logger

from flodl_tw.controller.token_watcher import TokenFile, load_file_token
from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.run.run import RunEnd
from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.tokens import derive_view_key
from flodl_tw.daemon.banner import StartupBanner, print_to_stderr
from flodl_tw.net import sockets
from flodl_tw.net.resolver import use_thread_resolver
from flodl_tw.settings import ControllerSettings
from flodl_tw.storage.state_dir import (
    adopt_state_dir,
    create_runs_dir,
    default_state_dir,
    load_state_token,
    lock_state_dir,
    service_state_dir,
    state_dir_path,
)
from flodl_tw.util.files import check_writable, write_atomically
from flodl_tw.util.process import (
    drop_stale_events,
    exit_with,
    install_pid1_handlers,
    on_hangup,
    skip_log_context,
    tune_gc,
)
from flodl_tw.util.systemd import SystemdNotifier
from flodl_tw.util.timers import use_monotonic_clock

if TYPE_CHECKING:
    from flodl_tw.daemon.handover import PredecessorClient
    from flodl_tw.logs.observers import LogOutput
    from flodl_tw.server import ControllerServer

EXIT_START_REFUSED: Final = 2
BIND_SECS: Final = 5
"""Timeout for a failover controller to bind its port, on which a ``launch`` node may be checking for a restart."""
_log = Logger()


class StartRefusedError(SystemExit, Exception):
    """A startup error. twistd reports only an ``Exception`` to a daemon's parent, which would otherwise hang."""

    # twistd truncates that report to 100 bytes. Tracebacks omit "builtins.", which leaves room for the reason.
    __module__ = "builtins"

    def __init__(self, line: object) -> None:
        super().__init__(EXIT_START_REFUSED)
        self._line = line

    def __str__(self) -> str:
        return str(self._line)


def refuse_start(line: object) -> SystemExit:
    """Print an error and return the exception that exits the process."""
    print_to_stderr(line)
    return StartRefusedError(line)


def build_services(settings: ControllerSettings, log: LogOutput | None, token_file: TokenFile | None) -> MultiService:
    # Only twistd and twist give the plugin a log. Otherwise, an application such as a .tac file owns the process.
    owns_process = log is not None
    if owns_process:
        # The imports below would otherwise trigger a full garbage collection.
        tune_gc()
    # Importing the reactor installs it, so wait until twistd has handled --reactor.
    from twisted.internet import reactor

    from flodl_tw.server import ControllerServer

    use_monotonic_clock(reactor)
    if owns_process:
        use_thread_resolver(reactor)
        skip_log_context()
        drop_stale_events(reactor)
    _ignore_rank_signals()

    port_file = settings.port_file
    if port_file is not None:
        check_writable("--port-file", port_file)
    sockets.raise_descriptor_limit()
    predecessor = _find_predecessor(settings)
    if predecessor is not None:
        settings = _apply_predecessor(settings, predecessor)
    bound = _acquire_socket(settings, predecessor)

    notifier = SystemdNotifier(os.environ)
    configured_token = settings.token
    settings = _load_state(settings, bound)
    if settings.token is not None and configured_token is None:
        token_file = str(settings.token_source), load_file_token
    settings = _keep_view_key(settings, bound)

    server = ControllerServer(reactor, settings, bound, token_file=token_file, predecessor=predecessor)
    on_hangup(lambda: _reload(server, log))
    IReactorCore(reactor).callWhenRunning(install_pid1_handlers)

    services = MultiService()
    if settings.drain:
        _create_handover(server, settings, predecessor).setServiceParent(services)
    StartupBanner(settings, bound, server, token_file).setServiceParent(services)
    server.setServiceParent(services)

    server.when_listening().addCallback(lambda _: notifier.notify_ready(IReactorTime(reactor)))
    if port_file is not None:
        server.when_listening().addCallback(lambda _: _write_port(port_file, server.port))
    if settings.after_run is AfterRun.EXIT:
        server.when_over().addCallback(_stop_with_status, server)
    return services


def _ignore_rank_signals() -> None:
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) is signal.SIG_DFL:
            # These signals are meant for ranks, but schedulers send them to every process in a job.
            signal.signal(number, _NullHandler())


class _NullHandler:
    """A signal handler that does nothing, and that twistd may replace with the rotation of an application's log."""

    def __call__(self, number: int, frame: object) -> None:
        pass

    def __bool__(self) -> bool:
        # twistd installs its handler for SIGUSR1 only if the current one is false, as SIG_DFL is.
        return False


def _find_predecessor(settings: ControllerSettings) -> PredecessorClient | None:
    if not settings.drain:
        return None
    from flodl_tw.daemon.handover import find_predecessor

    return find_predecessor(state_dir_path(settings.state_dir or default_state_dir(os.environ), settings.port))


def _apply_predecessor(settings: ControllerSettings, predecessor: PredecessorClient) -> ControllerSettings:
    """Return ``settings`` with the predecessor's run, and a warning if its socket overrides ``--interface``."""
    settings = replace(settings, drained_run=predecessor.run_id)
    if predecessor.listener is None:
        return settings
    return replace(settings, warnings=(*settings.warnings, *_check_interface(settings, predecessor.listener)))


def _check_interface(settings: ControllerSettings, inherited: socket.socket) -> tuple[str, ...]:
    if sockets.is_bound_to(inherited, settings.interface):
        return ()
    problem = f"--drain reuses the existing socket, which listens on {sockets.format_binding(inherited)}"
    hint = "to change the interface, stop the old controller before starting the new one"
    return (f"--interface {settings.interface or '(all)'}: {problem}; {hint}",)


def _acquire_socket(settings: ControllerSettings, predecessor: PredecessorClient | None) -> socket.socket:
    """Return the listening socket: the predecessor's, an inherited one, or a new one."""
    if predecessor is not None and predecessor.listener is not None:
        return predecessor.listener
    if inherited := sockets.get_inherited_socket(settings.limits):
        return inherited
    bind_secs = BIND_SECS if settings.run.rounds.resume_secs else 0
    return sockets.listen(settings.interface, settings.port, settings.limits, bind_secs)


def _create_handover(
    server: ControllerServer, settings: ControllerSettings, predecessor: PredecessorClient | None
) -> Service:
    from twisted.internet import reactor

    from flodl_tw.daemon.handover import Handover

    def on_handover() -> None:
        _log.info("another controller took over the port; this one exits when its run ends")
        if server.controller.run.is_open:
            IReactorCore(reactor).stop()
        elif settings.after_run is not AfterRun.EXIT:
            server.when_over().addCallback(_stop_with_status, server)

    assert settings.said_hellos is not None
    return Handover(IReactorFDSet(reactor), settings.said_hellos.parent, server, predecessor, on_handover, refuse_start)


def _write_port(path: Path, port: int) -> None:
    try:
        write_atomically(path, f"{port}\n")
    except OSError as error:
        _log.error("--port-file {path} cannot be written ({why})", path=str(path), why=error.strerror)


def _reload(server: ControllerServer, log: LogOutput | None) -> None:
    if log is not None:
        log.reopen()
    server.reload()


def _load_state(settings: ControllerSettings, bound: socket.socket) -> ControllerSettings:
    """Create and lock the state directory, if it is needed. Return ``settings`` with its token and paths."""
    needs_token = _needs_stored_token(settings, bound)
    explicit_dir = settings.state_dir or service_state_dir(os.environ)
    # An ephemeral port, and therefore the directory name, differs on every start.
    keeps_runs = explicit_dir is not None and settings.port != 0
    if not (needs_token or keeps_runs or settings.drain):
        return settings

    warnings = list(settings.warnings)
    port = bound.getsockname()[1]
    base = explicit_dir or default_state_dir(os.environ)
    if keeps_runs:
        # Reuse state saved under another host name, but not in the default location: hosts often share a home.
        adopt_state_dir(base, port, warnings.append)
    if settings.drained_run is not None:
        # The predecessor has already passed the lock.
        directory = state_dir_path(base, port)
    else:
        directory = lock_state_dir(base, port, warnings.append, only_for_token=not (keeps_runs or settings.drain))

    settings = replace(settings, said_hellos=directory / "hellos")
    if keeps_runs:
        settings = replace(settings, history=create_runs_dir(directory), state_dir=base)
    if needs_token:
        token, path = load_state_token(directory, port)
        settings = replace(settings, token=token, token_source=str(path))
    return replace(settings, warnings=tuple(warnings))


def _keep_view_key(settings: ControllerSettings, bound: socket.socket) -> ControllerSettings:
    """Return ``settings`` with a key that is the same at the next start, if there is a token to derive it from."""
    if settings.token is None:
        return settings
    address, port = bound.getsockname()[:2]
    return replace(settings, view_key=derive_view_key(settings.token, f"{socket.gethostname()} {address} {port}"))


def _needs_stored_token(settings: ControllerSettings, bound: socket.socket) -> bool:
    """Return whether admission needs a token, and the user has given none."""
    can_resume = bool(settings.run.rounds.resume_secs)
    is_private = sockets.is_bound_to_loopback(bound) and not (settings.loopback_needs_token or can_resume)
    return not (settings.token or settings.open_admission or is_private)


def _stop_with_status(result: RunEnd, server: ControllerServer) -> None:
    """Exit with the run's status, or 0 if another controller took the port, so systemd does not restart this one."""
    from twisted.internet import reactor

    if not server.running:
        # A shutdown is already in progress and sets its own status.
        return
    if result.phase is not Phase.DONE and not server.replaced:
        # twistd cannot exit with 1. atexit runs after it has removed the pidfile and flushed the log.
        atexit.register(exit_with, 1)
    # A signal may have stopped the reactor in this iteration.
    with contextlib.suppress(ReactorNotRunning):
        IReactorCore(reactor).stop()
