"""The first program on a host: it enters the job's directory and environment, and replaces itself with the agent."""

from __future__ import annotations

import json
import os
import signal
import sys
from typing import Any, Final, NoReturn

from flodl_tw.agent.workers.exec_wrapper import read_environ
from flodl_tw.core.errors import PERMANENT, TRANSIENT
from flodl_tw.core.version import VERSION
from flodl_tw.ssh.records import DONE, HELLO, LOG, build_python_arguments, decode_text, format_record

WAIT_SECS: Final = 3600
"""Time limit for the launcher's reply. sshd does not notice that a launcher has become unreachable."""


def greet(kind: str) -> dict[str, Any]:
    """Send a record and return the launcher's reply. Exit if the launcher no longer needs this host."""
    signal.alarm(WAIT_SECS)
    print(format_record(kind, version=VERSION), file=sys.stderr, flush=True)
    # Signals may follow the reply, and a buffer would keep them from the thread that reads them.
    with open(0, "rb", buffering=0, closefd=False) as stdin:
        data, length = b"", int(stdin.readline() or 0)
        while len(data) < length and (chunk := stdin.read(length - len(data))):
            data += chunk
    signal.alarm(0)
    if not length or len(data) < length:
        raise SystemExit(TRANSIENT)
    reply: dict[str, Any] = json.loads(data)
    return reply


def main() -> NoReturn:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        # The agent must act on the launcher's signals, even if the login shell has ignored them.
        signal.signal(number, signal.SIG_DFL)
    reply = greet(HELLO)
    directory = decode_text(reply["directory"])
    environ = read_environ() | {name.encode("latin-1"): text.encode("latin-1") for name, text in reply["environ"]}
    try:
        os.chdir(directory)
    except OSError as error:
        text = f"cannot enter {directory} ({error.strerror}); copy or mount the job's files at that path"
        print(format_record(LOG, text=text, level="error"), format_record(DONE), sep="\n", file=sys.stderr)
        sys.exit(PERMANENT)
    environ[b"PWD"] = os.getcwdb()
    # PYTHONPATH and the locale take effect only when Python starts.
    argv = [sys.executable, *build_python_arguments("flodl_tw.cli.ssh_agent", "main")]
    os.execve(sys.executable, argv, environ)  # noqa: S606
