"""Records a ``launch`` or ``run`` command before it reads its options, so that no earlier job passes for its result."""

from __future__ import annotations

import argparse
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from flodl_tw.config.command_options import COMMANDS
from flodl_tw.config.reader import environment_name, normalize_flags
from flodl_tw.config.shell_commands import hide_shell_commands
from flodl_tw.core.errors import SettingError, UsageError
from flodl_tw.core.redaction import redact_command, redact_secrets, register_secrets
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status.report import FAILED, INTERRUPTED, MAX_CAUSE_CHARS, Report
from flodl_tw.core.tokens import redact_token_like
from flodl_tw.launch.arguments import split_arguments
from flodl_tw.launch.slurm import read_slurm_ids
from flodl_tw.storage.job_dir import JobDirectory
from flodl_tw.storage.latest_attempt import Attempt, write_attempt

MAX_WAIT_SECS: Final = 0.25
"""The time limit for each write. On a slow or hung file system, the write then continues in a thread."""
_OPTIONS: Final = ("state-dir", "rdzv-id")


class AttemptRecorder:
    """Writes the attempt where ``flodl-tw report`` looks. Disk errors are ignored."""

    def __init__(self, attempt: Attempt, environ: Mapping[str, str], state_dir: Path | None) -> None:
        self._attempt = attempt
        self._environ = environ
        self._state_dir = state_dir

    def record_start(self) -> None:
        self._write(self._attempt)

    def record_failure(self, reason: str, *, is_interrupted: bool = False) -> None:
        report = self._attempt.report
        text = make_printable(redact_secrets(reason), MAX_CAUSE_CHARS)
        secs = max(0, round(time.time() - report.began_at, 3))
        result = INTERRUPTED if is_interrupted else FAILED
        self._write(self._attempt._replace(report=replace(report, result=result, reason=text, secs=secs)))

    def _write(self, attempt: Attempt) -> None:
        for state_dir in dict.fromkeys((None, self._state_dir)):
            directory = JobDirectory(self._environ, state_dir)
            if not _try_briefly(partial(_write_if_needed, directory, attempt, can_create=state_dir is None)):
                _try_briefly(partial(write_attempt, directory.get_fallback(), attempt))


def _write_if_needed(directory: JobDirectory, attempt: Attempt, *, can_create: bool) -> None:
    """Write the attempt. Raise OSError only if the directory could hold an earlier job."""
    try:
        if can_create or directory.path.parent.exists():
            write_attempt(directory, attempt)
    except OSError:
        if directory.path.exists():
            raise


def _try_briefly(work: Callable[[], object]) -> bool:
    """Return whether ``work`` finished within ``MAX_WAIT_SECS``, without an OSError."""
    done = threading.Event()

    def run() -> None:
        with suppress(OSError):
            work()
            done.set()

    thread = threading.Thread(target=run, name="attempt", daemon=True)
    try:
        thread.start()
    except RuntimeError:
        # At the process limit, the job is about to fail anyway.
        run()
    else:
        thread.join(MAX_WAIT_SECS)
    return done.is_set()


def format_command(argv: Sequence[str]) -> tuple[str, ...]:
    return ("flodl-tw", *map(make_printable, redact_command(hide_shell_commands(argv))))


@contextmanager
def record_attempt(argv: Sequence[str], environ: Mapping[str, str]) -> Iterator[None]:
    """Record the start of the command ``argv``, unless it asks for help, and any exception or signal that ends it."""
    own = _find_own_arguments(argv)
    if "--help" in own or "-h" in own:
        yield
        return

    state_dir, rdzv_id = _read_options(argv[0], own, environ)
    register_secrets(environ, argv)
    # The command line has not been checked for a token yet.
    report = Report(command=tuple(map(redact_token_like, format_command(argv))), began_at=time.time())
    aliases = tuple(map(make_printable, filter(None, (rdzv_id, *read_slurm_ids(environ)))))
    recorder = AttemptRecorder(Attempt(report, aliases), environ, Path(state_dir) if state_dir else None)

    with _record_signal(recorder, signal.SIGINT), _record_signal(recorder, signal.SIGTERM):
        recorder.record_start()
        try:
            yield
        except (Exception, UsageError) as error:
            recorder.record_failure(str(error) or type(error).__name__)
            raise


@contextmanager
def _record_signal(recorder: AttemptRecorder, number: signal.Signals) -> Iterator[None]:
    """Record the signal before it takes effect, until the reactor installs its own handler."""
    previous = signal.getsignal(number)

    def handle(received: int, frame: object) -> None:
        signal.signal(number, previous)
        recorder.record_failure(f"received {number.name}", is_interrupted=True)
        signal.raise_signal(number)

    if previous is not signal.SIG_IGN:
        signal.signal(number, handle)
    try:
        yield
    finally:
        if signal.getsignal(number) is handle:
            signal.signal(number, previous)


def _find_own_arguments(argv: Sequence[str]) -> list[str]:
    """Return the arguments that certainly are not the program's."""
    if argv[0] == "run":
        if "--" not in argv:
            return [argument for argument in argv if argument in ("-h", "--help")]
        return normalize_flags(argv[1 : argv.index("--")], COMMANDS["run"].options)

    own: list[str] = []
    valid: list[str] = []
    for argument in argv[1:]:
        # Skip unknown options. The command reports them.
        with suppress(SettingError):
            own, rest = split_arguments([*valid, argument])
            valid.append(argument)
            if rest:
                break
    return own


def _read_options(command: str, own: list[str], environ: Mapping[str, str]) -> list[str | None]:
    """Return the values of ``_OPTIONS``, whether or not the rest of the command line is valid."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for name in _OPTIONS:
        is_inherited = command == "launch" and name != "state-dir"
        inherited = environ.get(f"PET_{name.upper().replace('-', '_')}") if is_inherited else None
        parser.add_argument(f"--{name}", dest=name, nargs="?", default=environ.get(environment_name(name)) or inherited)
    parsed = parser.parse_known_args(own)[0]
    return [getattr(parsed, name) for name in _OPTIONS]
