"""Runs Python programs as forks of an interpreter that has already imported their modules, to save CPU time.

usage: fork_server.py serve SOCKET MODULE...    serve until stdin closes
       fork_server.py run SOCKET ARGUMENT...    a stand-in for ``python ARGUMENT...``

A client sends one JSON request with three standard streams, and receives the PID and then the exit status. The program
is killed if its client disconnects. Do not preload a module that stores per-process state when it is imported.
If the server has SKIP_TEARDOWN=1, programs exit right after their atexit handlers.
"""

import atexit
import gc
import json
import os
import select
import signal
import socket
import sys
from contextlib import suppress

REACTOR = "twisted.internet.reactor"


def request_fork(path: str, streams: list[int], **request: object) -> tuple[socket.socket, int]:
    """Start a program, given ``args``, ``cwd`` and ``env``. Return the connection and the PID."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(path)
    socket.send_fds(connection, [json.dumps(request).encode()], streams)
    return connection, int(connection.recv(16))


def run_stand_in(path: str, args: list[str]) -> None:
    """Exit as the program does. It receives SIGTERM and SIGINT, and is killed if another signal ends this process."""
    connection, pid = request_fork(path, [0, 1, 2], args=args, cwd=os.getcwd(), env=dict(os.environ))
    for stop_signal in (signal.SIGTERM, signal.SIGINT):
        signal.signal(stop_signal, lambda number, frame: os.kill(pid, number))
    status = int(connection.recv(16))
    if status < 0:
        with suppress(OSError):
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    os._exit(status)


def preload(modules: list[str]) -> None:
    """Import the modules. ``package.*`` includes submodules, and ``-name`` hides a module during these imports."""
    import importlib
    import pkgutil

    gc.disable()
    # Klein imports the reactor but uses it only in `run`. Children must not share an epoll descriptor.
    hidden = {REACTOR: type(sys)(REACTOR)} | {name[1:]: None for name in modules if name[0] == "-"}
    sys.modules.update(hidden)
    for name in ("runpy", *(name for name in modules if name[0] != "-")):
        module = importlib.import_module(name.removesuffix(".*"))
        if name.endswith(".*"):
            for submodule in pkgutil.walk_packages(module.__path__, f"{module.__name__}."):
                importlib.import_module(submodule.name)
    for name in hidden:
        del sys.modules[name]
    # Otherwise each child's first full collection would copy every inherited page.
    gc.freeze()
    gc.enable()


def report_exits(running: dict[socket.socket, int]) -> None:
    """Send exit statuses. A child stays a zombie until its client disconnects, so that its PID is not reused."""
    for client, pid in list(running.items()):
        if result := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            del running[client]
            with suppress(OSError):
                client.send(b"%d" % (result.si_status if result.si_code == os.CLD_EXITED else -result.si_status))


def serve(path: str) -> dict:
    """Handle requests. Return only in a forked child, with its request."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen()
    exits, wakeup = socket.socketpair()
    wakeup.setblocking(False)
    signal.set_wakeup_fd(wakeup.fileno())
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    print("ready", flush=True)
    children: dict[socket.socket, int] = {}
    running: dict[socket.socket, int] = {}
    while True:
        readable = select.select([0, listener, exits, *children], [], [])[0]
        for client in [client for client in children if client in readable or 0 in readable]:
            os.kill(children[client], signal.SIGKILL)
            os.waitpid(children.pop(client), 0)
            running.pop(client, None)
            client.close()
        if 0 in readable:
            os._exit(0)
        if exits in readable:
            exits.recv(4096)
            report_exits(running)
        if listener in readable:
            client = listener.accept()[0]
            request, streams, _, _ = socket.recv_fds(client, 1 << 18, 3)
            ready_read, ready_write = os.pipe()
            if not (pid := os.fork()):
                break
            children[client] = running[client] = pid
            for descriptor in (*streams, ready_write):
                os.close(descriptor)
            # Like Popen, report the PID only once the child has its own session and has closed inherited descriptors.
            os.read(ready_read, 1)
            os.close(ready_read)
            with suppress(OSError):
                client.send(b"%d" % pid)
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.setsid()
    for inherited in (listener, exits, wakeup, client, *children):
        inherited.close()
    for target, descriptor in enumerate(streams):
        os.dup2(descriptor, target)
    for descriptor in (*streams, ready_read, ready_write):
        os.close(descriptor)
    # The request is empty if the client was killed before it could send one.
    return json.loads(request) if request else os._exit(1)


def run_program(request: dict) -> None:
    """Start as a new interpreter would, including PYTHONPATH and sitecustomize, then run a script or ``-c CODE``."""
    import runpy
    import site

    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    if tempfile := sys.modules.get("tempfile"):
        # Importing torch._dynamo caches the server's temporary directory, which would override TMPDIR.
        tempfile.tempdir = None
    sys.stdout.reconfigure(line_buffering="PYTHONUNBUFFERED" in os.environ)
    if "PYTHONPATH" in os.environ:
        sys.path[:0] = os.environ["PYTHONPATH"].split(os.pathsep)
        sys.modules.pop("sitecustomize", None)
        site.execsitecustomize()
    sys.argv = request["args"]
    if sys.argv[0] == "-c":
        exec(sys.argv.pop(1), {"__name__": "__main__"})
    else:
        runpy.run_path(sys.argv[0], run_name="__main__")


def exit_without_teardown(statuses: list[object]) -> None:
    """Exit after the other atexit handlers. Destroying the modules would copy most of the inherited pages."""
    if statuses and isinstance(statuses[0], int):
        with suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(statuses[0])


if __name__ == "__main__":
    mode, socket_path, *arguments = sys.argv[1:]
    if mode == "run":
        run_stand_in(socket_path, arguments)
    # Keep this directory off the programs' search path. Python 3.10 has no -P option.
    sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(os.path.realpath(__file__))]
    exit_statuses: list[object] = []
    if os.environ.get("SKIP_TEARDOWN"):
        atexit.register(exit_without_teardown, exit_statuses)
    preload(arguments)
    try:
        run_program(serve(socket_path))
        sys.exit()
    except SystemExit as error:
        exit_statuses.append(error.code or 0)
        raise
