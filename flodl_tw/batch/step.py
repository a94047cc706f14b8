"""The ``srun`` process of a job step."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorFromThreads

from flodl_tw.agent.outcome import SIGNAL_BASE
from flodl_tw.core.errors import SettingError
from flodl_tw.util.threads import defer_to_daemon_thread


class Step:
    def __init__(self, command: Sequence[str], environ: Mapping[str, str], *, is_silent: bool = False) -> None:
        """Start ``srun``, or raise SettingError."""
        # srun passes its stdin on, so two of them would divide it.
        unused = subprocess.DEVNULL if is_silent else None
        try:
            # In a session of its own, srun does not get the batch script's signals. At SIGTERM, it would kill the
            # ranks. Twisted's spawnProcess cannot start a session without a terminal.
            self._process = subprocess.Popen(  # noqa: S603
                command, env=environ, stdin=unused, stderr=unused, start_new_session=True
            )
        except OSError as error:
            hint = "run batch outside any container, with Slurm's commands on PATH"
            raise SettingError("srun", "", f"it cannot be started ({error.strerror})", hint) from None

    def wait(self, reactor: IReactorFromThreads) -> Deferred[int]:
        """Return the exit status, as a shell would."""
        waiting = defer_to_daemon_thread(reactor, "srun", self._process.wait)
        return waiting.addCallback(lambda code: SIGNAL_BASE - code if code < 0 else code)

    def kill(self) -> None:
        self._process.kill()
