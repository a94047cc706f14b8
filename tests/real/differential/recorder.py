"""The program of every rank: records what it can observe, writes output, and ends as ``plan.json`` says."""

import sys

MODULES = sorted(sys.modules)

# ruff: noqa: E402  The modules above were loaded before the program started.
import faulthandler
import fcntl
import json
import locale
import os
import resource
import signal
import stat
import threading
import time
from contextlib import suppress
from pathlib import Path

LINGER_SECS = 0.3
"""How long a signaled process waits for a repeat of the signal."""
MAX_WAIT_SECS = 600
KINDS = {stat.S_IFIFO: "pipe", stat.S_IFREG: "file", stat.S_IFSOCK: "socket"}
STATUS_FIELDS = ("Umask", "Uid", "Gid", "Groups", "Threads", "CapEff", "NoNewPrivs", "Cpus_allowed_list")

RECORDS = Path("../records")
PLAN = json.loads(Path("../plan.json").read_text())
RANK, ROUND = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
NAME = f"{RANK}.{ROUND}"


def describe_descriptor(number):
    status = os.fstat(number)
    if os.isatty(number):
        return "terminal {}x{}".format(*os.get_terminal_size(number))
    kind = KINDS.get(stat.S_IFMT(status.st_mode)) or os.readlink(f"/proc/self/fd/{number}")
    return kind + ("" if os.get_blocking(number) else ", non-blocking")


def observe_descriptors():
    others = []
    for number in sorted(map(int, os.listdir("/proc/self/fd"))):
        with suppress(OSError):
            if number <= 2:
                yield f"fd {number}", describe_descriptor(number)
            else:
                is_private = fcntl.fcntl(number, fcntl.F_GETFD)
                others.append(describe_descriptor(number) + ("" if is_private else ", inheritable"))
    yield "other descriptors", "; ".join(others)
    yield "stdout is stderr", os.path.sameopenfile(1, 2)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        yield f"sys.{name}", (stream.encoding, stream.errors)
        yield f"sys.{name} buffering", "none" if stream.write_through else "default"


def observe_process():
    status = dict(line.split(":\t") for line in Path("/proc/self/status").read_text().splitlines() if ":\t" in line)
    for field in STATUS_FIELDS:
        yield field, status.get(field)
    for field, state in (("SigBlk", "blocked"), ("SigIgn", "ignored"), ("SigCgt", "caught")):
        for number in signal.valid_signals():
            if int(status[field], 16) >> (number - 1) & 1:
                yield f"{state} {getattr(number, 'name', f'SIGRTMIN+{number - signal.SIGRTMIN}')}", True
    for name in dir(resource):
        if name.startswith("RLIMIT_"):
            yield name, resource.getrlimit(getattr(resource, name))
    for name in ("oom_score_adj", "cgroup", "personality"):
        with suppress(OSError):
            yield name, Path("/proc/self", name).read_text()
    yield "nice", os.nice(0)
    yield "scheduler", os.sched_getscheduler(0)
    yield "timers", [signal.getitimer(timer) for timer in (signal.ITIMER_REAL, signal.ITIMER_PROF)]
    yield "cwd", os.getcwd()
    leaders = {os.getpid(): "rank", os.getppid(): "parent"}
    yield "session", leaders.get(os.getsid(0), "other")
    yield "process group", leaders.get(os.getpgrp(), "other")
    yield "controlling terminal", Path("/proc/self/stat").read_text().rpartition(")")[2].split()[4] != "0"


def observe_python():
    yield "argv[0]", sys.argv[0]
    yield "arguments", ascii(sys.argv[1:])
    yield "interpreter", sys.orig_argv[0]
    yield "interpreter options", sys.orig_argv[1 : len(sys.orig_argv) - len(sys.argv)]
    yield "sys.path", ":".join(sys.path)
    for name in ("executable", "prefix", "flags", "warnoptions", "_xoptions"):
        yield f"sys.{name}", getattr(sys, name)
    yield "__main__", (__name__, __package__, __spec__ and __spec__.name)
    yield "import hooks", [getattr(hook, "__name__", type(hook).__name__) for hook in sys.meta_path + sys.path_hooks]
    yield "hooks", (sys.excepthook is sys.__excepthook__, sys.gettrace(), sys.getprofile(), sys.getswitchinterval())
    yield "faulthandler", faulthandler.is_enabled()
    yield "threading.enumerate", [thread.name for thread in threading.enumerate()]
    yield "locale", (locale.setlocale(locale.LC_CTYPE), sys.getfilesystemencoding())
    yield "sitecustomize", getattr(sys.modules.get("sitecustomize"), "__file__", None)
    for name in MODULES:
        yield f"module {name}", "loaded"


def observe_environment():
    for name, value in os.environb.items():
        yield f"${name.decode('ascii', 'backslashreplace')}", value.decode("ascii", "backslashreplace")
    # The path is each launcher's own choice.
    path = Path(os.environ["TORCHELASTIC_ERROR_FILE"])
    is_usable = os.access(path.parent, os.W_OK) and not path.exists() and path.name != "launcher-error.json"
    yield "$TORCHELASTIC_ERROR_FILE", "a new file" if is_usable else path


def save(suffix, text):
    (temporary := RECORDS / f"new.{os.getpid()}").write_text(text)
    temporary.rename(RECORDS / f"{NAME}.{suffix}")


def wait_until(condition):
    deadline = time.monotonic() + MAX_WAIT_SECS
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.02)


def write_output():
    for number, stream in ((1, "out"), (2, "err")):
        for line in (b"@first", *(bytes.fromhex(line) for line in PLAN["lines"]), b"@last"):
            os.write(number, line.replace(b"@", f"@{NAME}.{stream} ".encode()) + b"\n")
    if PLAN["has_unfinished_line"]:
        os.write(1, f"@{NAME}.out unfinished".encode())


def catch_signals():
    received = []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1):
        signal.signal(number, lambda number, frame: received.append(number))
    return received


def await_signal(suffix, received):
    """Record the first signal and its repeats, and exit. The test releases processes that get no signal."""
    wait_until(lambda: received or (RECORDS / "release").exists())
    time.sleep(LINGER_SECS)
    save(suffix, " ".join(signal.Signals(number).name for number in received if number == received[0]))
    os._exit(128 + received[0] if received else 0)


def start_child(suffix, received, *, is_daemon=False):
    if not os.fork():
        if is_daemon:
            os.setsid()
        save(f"{suffix}.pid", str(os.getpid()))
        await_signal(suffix, received)
    wait_until((RECORDS / f"{NAME}.{suffix}.pid").exists)


def write_error_file():
    """Write what torch's ``@record`` writes, which would need torch."""
    details = {"py_callstack": "Traceback (most recent call last):\nValueError: bad batch\n", "timestamp": "1700000000"}
    content = {"message": {"message": "ValueError: bad batch", "extraInfo": details}}
    Path(os.environ["TORCHELASTIC_ERROR_FILE"]).write_text(json.dumps(content))


def fail(ending):
    if ending == "exit 3":
        sys.exit(3)
    if ending == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if ending in ("recorded exception", "restart"):
        write_error_file()
    raise ValueError("bad batch")


def main():
    save("pid", str(os.getpid()))
    observers = (observe_descriptors, observe_process, observe_python, observe_environment)
    observed = {key: str(value) for observe in observers for key, value in observe()}
    if os.environ["RANK"] == "0" and sys.stdin and not sys.stdin.isatty():
        observed["stdin"] = ascii(sys.stdin.buffer.read())
    write_output()
    ending = "success" if ROUND else PLAN["ending"]
    received = catch_signals()
    if ending == "children":
        start_child("child", received)
        start_child("daemon", received, is_daemon=True)
    elif ending.startswith("SIG"):
        start_child("child", received)
    save("json", json.dumps(observed))
    wait_until(lambda: len(list(RECORDS.glob(f"*.{ROUND}.json"))) == int(os.environ["WORLD_SIZE"]))
    if ending in ("success", "children"):
        return
    if ending.startswith("SIG") or (RANK and os.environ["GROUP_RANK"] == "0"):
        await_signal("rank", received)
    if not RANK:
        # Let the ranks of other nodes finish first.
        others = [f"{rank}.0.pid" for rank in range(int(os.environ["LOCAL_WORLD_SIZE"]), int(os.environ["WORLD_SIZE"]))]
        wait_until(lambda: not any(Path("/proc", (RECORDS / name).read_text()).exists() for name in others))
        fail(ending)


if __name__ == "__main__":
    main()
