"""Asks a child process what ``accelerate launch`` would start. This blocks, and precedes the reactor."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from flodl_tw.core.environ import BOOTSTRAP_VARIABLE
from flodl_tw.core.errors import SettingError, TemporaryError
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.tokens import TOKEN_VARIABLE

COMMAND: Final = "accelerate launch"
CHILD: Final = Path(__file__).with_name("child.py")
MAX_DETAIL_CHARS: Final = 600
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
_DIRECT_HINT: Final = "flodl-tw launch SCRIPT runs the script as a distributed job, without accelerate's file"
_CPU_HINT: Final = f"On CPUs, ACCELERATE_USE_CPU=1 {_DIRECT_HINT}"
_REFUSALS: Final = {
    "processes": (
        "it would start only one of its {} processes",
        f"pass accelerate --multi_gpu for several GPUs or --num_processes 1 for one. {_CPU_HINT}",
    ),
    "machines": (
        "it would start a plain process instead of torchrun on each of its {} machines",
        f"pass accelerate --multi_gpu for several machines or --num_machines 1 for one. {_CPU_HINT}",
    ),
    "mpirun": ("it would call mpirun instead of torchrun", f"on every host, {_DIRECT_HINT}"),
    "deepspeed": (
        "it would use DeepSpeed's launcher {} instead of torchrun",
        "pass accelerate --deepspeed_multinode_launcher standard, and run this command on every host",
    ),
    "unknown": (
        "it would use its {} instead of torchrun",
        "configure it for several GPUs, FSDP or DeepSpeed, or run it without flodl-tw",
    ),
    "missing": (
        "accelerate is not installed for {}",
        "install it there, or set PYTHON_EXEC to the Python of your training environment",
    ),
    "import": ("an import failed: {}", "install that package for the ranks' Python, or set PYTHON_EXEC"),
    "error": ("it raised {}", "check its options"),
}
"""The problem and the fix for each refusal of the child, whose detail replaces the braces."""


@dataclass(frozen=True, slots=True, repr=False)
class Answer:
    """The job that accelerate would start. It may hold secrets, so never print or store it."""

    script: list[str]
    """The script and its arguments."""
    options: dict[str, str]
    """torchrun's options, by the names of their flags."""
    variables: dict[str, str]
    """The environment variables that accelerate has added or changed."""
    machines: int
    address: str
    """The address at which several machines meet, or an empty string."""
    is_plain: bool = False
    """Whether accelerate would run the script as one plain process, without torchrun."""


def query_accelerate(python: str, arguments: Sequence[str], environ: Mapping[str, str], *, checks_port: bool) -> Answer:
    """Return the job that these arguments of the command describe. Raise SettingError if launch cannot run it."""
    argv = [python, str(CHILD), "check-port" if checks_port else "ignore-port", *arguments]
    inherited = {name: text for name, text in environ.items() if name not in (TOKEN_VARIABLE, BOOTSTRAP_VARIABLE)}
    try:
        line, status = _Child().run(argv, inherited)
    except OSError as error:
        problem = f"cannot run {make_printable(python)} ({error.strerror})"
        raise TemporaryError(f"{COMMAND}: {problem}; check PYTHON_EXEC and the limits on processes") from None

    if not line.endswith(b"\n"):
        if status < 0:
            raise TemporaryError(f"{COMMAND}: signal {-status} killed it before it had described a job; try again")
        raise SettingError(COMMAND, "", f"it exited with code {status}, and described no job", "see its output above")

    fields = json.loads(line)
    if "refusal" in fields:
        problem, hint = _REFUSALS[fields["refusal"]]
        if fields.get("file"):
            # Imported here, because a job that starts needs no YAML parser.
            from flodl_tw.launch.accelerate.config_file import suggest_fix

            hint = suggest_fix(fields["file"])
        raise SettingError(COMMAND, "", problem.format(_format_detail(fields.get("detail", ""))), hint)
    return Answer(**fields)


def _format_detail(text: str) -> str:
    one_line = " ".join(redact_secrets(text).split())
    return make_printable(one_line.removesuffix("."), MAX_DETAIL_CHARS)


class _Child:
    """One run of the child. It has its own session, so that a stop also reaches whatever it has started."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._received = 0

    def run(self, argv: Sequence[str], environ: Mapping[str, str]) -> tuple[bytes, int]:
        """Return the child's answer and its exit status."""
        own_end, child_end = socket.socketpair()
        with own_end, own_end.makefile("rb") as reader, self._deferring_signals():
            with child_end:
                stdin = child_end.fileno()
                self._process = subprocess.Popen(argv, stdin=stdin, env=environ, start_new_session=True)  # noqa: S603
            if self._received:
                self._kill()

            # A wrapper that reads stdin must not wait for input.
            own_end.shutdown(socket.SHUT_WR)
            line = reader.readline()
            return line, self._process.wait()

    @contextmanager
    def _deferring_signals(self) -> Iterator[None]:
        """Let a stop signal kill the child first, and have its usual effect once the child has exited."""
        handled = [number for number in STOP_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
        previous = {number: signal.signal(number, self._handle_signal) for number in handled}
        try:
            yield
        finally:
            for number, handler in previous.items():
                signal.signal(number, handler)
            if self._received:
                signal.raise_signal(self._received)

    def _handle_signal(self, number: int, frame: object) -> None:
        self._received = self._received or number
        self._kill()

    def _kill(self) -> None:
        if self._process is not None and self._process.returncode is None:
            with suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)
