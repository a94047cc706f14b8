"""The fork server: preloads modules, then forks a rank for each JSON request on the socket that is its stdin.

A request without file descriptors is a dry run. An empty request checks whether the preloaded files have changed.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import signal
import socket
import sys
import time
import warnings
import weakref
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

if TYPE_CHECKING or __package__:
    from flodl_tw.agent.rank_site import flodl_warm_imports as imports
else:
    # In the server, this directory is on sys.path and flodl_tw may not be.
    imports = importlib.import_module("flodl_warm_imports")

READY = "flodl-tw fork server: ready"
REFUSED = "flodl-tw fork server: refused: "
"""Status lines that the server prints for the agent. ``REFUSED`` is followed by the reason."""
ABANDONED = ""
"""The module name under which a forked rank reports that it cannot use the preloaded modules."""
MAX_MESSAGE_BYTES = 1 << 20
JOB_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
"""A scheduler may send these to every process of the job."""


def _refuse(reason: str) -> NoReturn:
    print(f"\n{REFUSED}{' '.join(reason.split())}", flush=True)
    _exit_server()


def _exit_server() -> NoReturn:
    for finalizer in _find_directory_finalizers():
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            finalizer()
    os._exit(0)


def _find_directory_finalizers() -> list[Any]:
    """Return the finalizers of the imports' temporary directories, which must outlive each rank."""
    registry = vars(weakref.finalize)["_registry"]
    return [each for each, info in list(registry.items()) if type(info.weakref()).__name__ == "TemporaryDirectory"]


def _fork() -> int:
    with warnings.catch_warnings():
        # Python warns about threads, which _check_fork_safety() handles.
        warnings.simplefilter("ignore")
        return os.fork()


def _list_open_files() -> set[str]:
    files = set()
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            files.add(os.readlink(f"/proc/self/fd/{number}"))
    return files - {"/dev/null", "/dev/random", "/dev/urandom"}


def _get_random_states() -> dict[str, object]:
    readers: dict[str, Any] = {
        "random": lambda module: module.getstate(),
        "numpy.random": lambda module: module.get_state()[1].tobytes(),
        "torch": lambda module: module.default_generator.initial_seed(),
    }
    return {name: read(sys.modules[name]) for name, read in readers.items() if name in sys.modules}


def _check_fork_safety(name: str, files: set[str]) -> None:
    """Exit if importing ``name`` left state that a forked rank would lose or share."""
    for device in ("cuda", "xpu"):
        module = sys.modules.get(f"torch.{device}")
        if module is not None and module.is_initialized():
            _refuse(f"importing {name} initialized {device.upper()}")
    # This includes the device files that torch.cuda.is_available() opens.
    if opened := _list_open_files() - files:
        _refuse(f"importing {name} left {min(opened)} open")
    # A fork-aware thread pool, such as OpenBLAS's, stops its threads before a fork.
    if not (pid := _fork()):
        os._exit(0)
    os.waitpid(pid, 0)
    # A joined thread stays in /proc for a moment.
    for _ in range(20):
        if len(os.listdir("/proc/self/task")) == 1:
            return
        time.sleep(0.01)
    _refuse(f"importing {name} started a thread")


def _preload(config: dict[str, Any]) -> list[imports.Preload]:
    preloads: list[imports.Preload] = []
    environ, files = dict(os.environ), _list_open_files()
    for name in config["modules"]:
        if name in config["changes"]:
            wanted = imports.merge_environ(environ, config["changes"][name])
            imports.update_environ(imports.diff_environ(os.environ, wanted))
        states = _get_random_states()
        try:
            preloads.append(imports.Preload(name, preloads))
        except Exception as error:
            _refuse(f"cannot import {name} ({type(error).__name__}: {error}); only installed modules can be preloaded")
        _check_fork_safety(name, files)
        if not name.startswith("torch.") and states.items() - _get_random_states().items():
            _refuse(f"importing {name} changed a global random number generator")
    imports.update_environ(imports.diff_environ(os.environ, environ))
    trigger = preloads[0].trigger
    trigger.callback = lambda: None
    importlib.import_module(preloads[0].name)
    if trigger.callback is not None:
        _refuse("cannot observe imports; this needs CPython 3.11 or later, and no .pth file that imports torch")
    return preloads


def _stat(path: str) -> tuple[int, ...] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def _list_packages(directory: str) -> set[str]:
    return {name for name in imports.list_directory(directory) if name.endswith((".dist-info", ".egg-info", ".pth"))}


class Server:
    """The preloaded modules, and the state of the files that they came from."""

    def __init__(self, config: dict[str, Any]) -> None:
        self._argv: list[str] = config["argv"]
        self._packages = {entry: _list_packages(entry) for entry in sys.path}
        self._preloads = _preload(config)
        # Looking up an attribute of a lazy module could import it.
        modules = [module for module in list(sys.modules.values()) if issubclass(type(module), type(sys))]
        files = [object.__getattribute__(module, "__dict__").get("__file__") for module in modules]
        self._files = {file: _stat(file) for file in (sys.executable, *files) if isinstance(file, str)}
        self._names = {name for name in sys.modules if "." not in name} - {"sitecustomize"}
        for finalizer in _find_directory_finalizers():
            finalizer.atexit = False
        # Otherwise garbage collection in each rank would trigger copy-on-write for all these objects.
        gc.freeze()

    def run(self, channel: socket.socket) -> None:
        """Serve requests. Return only in a forked rank."""
        print(f"\n{READY}", flush=True)
        while True:
            data, descriptors, _, _ = socket.recv_fds(channel, MAX_MESSAGE_BYTES, 4)
            if not data:
                _exit_server()
            request = json.loads(data)
            reply: dict[str, object]
            if not request:
                reply = {"reason": self._find_changed_file()}
            elif (reason := self._find_conflict(request)) or not descriptors:
                reply = {"reason": reason}
            elif pid := self._fork_orphan():
                reply = {"pid": pid}
            else:
                channel.close()
                self._become_rank(request, descriptors)
                return
            for descriptor in descriptors:
                os.close(descriptor)
            channel.send(json.dumps(reply).encode())

    def _find_changed_file(self) -> str | None:
        for directory, packages in self._packages.items():
            if _list_packages(directory) != packages:
                return f"the packages in {directory} changed"
        return next((f"{file} changed" for file, status in self._files.items() if _stat(file) != status), None)

    def _find_conflict(self, request: dict[str, Any]) -> str | None:
        """Return why a forked rank would differ from a new interpreter, or None.

        It would if a preloaded module read an environment variable that has another value in the rank. ``changes``
        holds the variables that the script set before each import in the previous round.
        """
        start = environ = imports.merge_environ(os.environ, request["differences"])
        for preload in self._preloads:
            if preload.name in request["changes"]:
                environ = imports.merge_environ(start, request["changes"][preload.name])
            if names := preload.find_conflicts(environ, request["per_rank"]):
                return preload.describe_conflict(names)
            environ = imports.merge_environ(environ, preload.writes)
        importlib.invalidate_caches()
        first = os.getcwd() if sys.argv[0] in ("-m", "-c") else os.path.dirname(os.path.realpath(sys.argv[0]))
        file = imports.find_shadowing_file(self._names, [first, *sys.path], [first])
        return file and f"{file} hides a preloaded module"

    @staticmethod
    def _fork_orphan() -> int:
        """Double-fork a session leader, so that the agent adopts it. Return its PID, or 0 in the new process."""
        reader, writer = os.pipe()
        if middle := _fork():
            os.close(writer)
            os.waitpid(middle, 0)
            with open(reader, "rb") as pipe:
                return int(pipe.read())
        os.close(reader)
        if _fork():
            os._exit(0)
        os.setsid()
        os.write(writer, b"%d" % os.getpid())
        os.close(writer)
        return 0

    def _become_rank(self, request: dict[str, Any], descriptors: list[int]) -> None:
        *streams, go = descriptors
        if os.read(go, 1) != b"g":
            # The agent died or timed out before the guardian knew of this session.
            os._exit(1)
        for number, descriptor in enumerate(streams):
            os.dup2(descriptor, number)
        for descriptor in descriptors:
            os.close(descriptor)
        imports.update_environ(request["differences"])
        os.environ["PYTHONPATH"] = request["environ"]["PYTHONPATH"]
        # The random module reseeds itself after a fork.
        sys.modules["torch"].default_generator.seed()
        if "numpy.random" in sys.modules:
            sys.modules["numpy.random"].seed()
        abandon = partial(self._abandon, request, os.getpid(), os.getcwd())
        guard = imports.ImportGuard(self._preloads, request["per_rank"], abandon)
        if not request["changes"]:
            guard.check_assignments()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, JOB_SIGNALS)

    def _abandon(self, request: dict[str, Any], pid: int, directory: str, reason: str) -> NoReturn:
        """Re-execute this rank in a fresh interpreter, or fail it if its peers are already connected to it."""
        try:
            with suppress(OSError), open(request["report"], "a", encoding="ascii") as file:
                file.write(f"{(ABANDONED, reason)!a}\n")
            can_restart = os.getpid() == pid and not imports.has_process_group()
            action = "starting this rank again, cold" if can_restart else "exiting so that the next round starts cold"
            os.write(2, os.fsencode(f"flodl-tw: {reason}; {action}\n"))
            if can_restart:
                os.chdir(directory)
                os.execve(self._argv[0], self._argv, request["environ"])  # noqa: S606
        finally:
            os._exit(1)


def serve(variable: str) -> None:
    """Run the server with the JSON configuration in an environment variable. Return only in a forked rank."""
    signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
    config = json.loads(os.environ.pop(variable))
    if "channel" not in config:
        # The agent started an empty program, because a Python that skips sitecustomize would have run the real one.
        config["channel"] = os.dup(0)
        os.set_inheritable(config["channel"], True)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.execve(config["argv"][0], config["argv"], {**os.environ, variable: json.dumps(config)})  # noqa: S606
    os.set_inheritable(config["channel"], False)
    imports.update_environ({"PYTHONPATH": config["path"]})
    Server(config).run(socket.socket(fileno=config["channel"]))
