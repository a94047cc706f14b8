"""Runs a user's shell command with a time limit, for ``--health-check`` and ``--notify``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from flodl_tw.agent.workers.guarded_process import GuardedProcess
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.redaction import register_secrets

POLL_SECS: Final = 0.1
_VARIABLE: Final = "FLODL_INTERNAL_SHELL_COMMAND"
_SHELL: Final = ("/bin/sh", "-c", f'eval "unset {_VARIABLE}; ${_VARIABLE}"')
"""The command may contain a secret, and every user of the machine can read a process's arguments."""


async def run_shell_command(
    clock: IReactorTime,
    guardian: Guardian,
    command: str,
    environ: Mapping[str, str],
    timeout: float,
    on_line: Callable[[str], None] = lambda line: None,
    stdin: bytes | None = None,
    *,
    awaits_children: bool = False,
) -> int | None:
    """Return the exit code, or None after the timeout. Raise OSError if the shell cannot start.

    The command's whole session is killed when it ends, when it times out, and when the caller cancels. With
    ``awaits_children``, it ends only with its last process.
    """
    register_secrets(environ, (command,))
    environ = {**environ, _VARIABLE: command}
    process = GuardedProcess(clock, guardian, _SHELL, environ, on_line, stdin, keeps_children=awaits_children)

    async def wait() -> int | None:
        await process.ended.wait()
        while awaits_children and guardian.sessions.poll_remaining([process.pid]):
            await deferLater(clock, POLL_SECS)
        return process.exit_code

    try:
        # Do not wait for the exit after a timeout: a process that is stuck in a driver survives SIGKILL.
        return await Deferred.fromCoroutine(wait()).addTimeout(timeout, clock, lambda result, secs: None)
    finally:
        # After the last notification, this process exits before a timer could escalate to SIGKILL.
        if awaits_children:
            process.kill()
        else:
            process.terminate()
