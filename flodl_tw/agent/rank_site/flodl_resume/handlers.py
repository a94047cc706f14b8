"""The signal handlers that are in place while Trainer trains, and a status file for the agent.

The file exists once the rank has called ``Trainer.train``. It holds the rank's PID while SIGTERM's handler is ours, and
is otherwise empty. A rank that is blocked in a collective cannot run that handler, so after a failure the agent kills
that process.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import suppress
from typing import Any

MAX_WAIT_SECS = 20.0
"""The maximum time that a rank waits, after a save, for the signaled ranks to exit."""
POLL_SECS = 0.02
WORKER_WATCHER = "torch.utils.data._utils.signal_handling"
"""The module of the SIGCHLD handler that raises an error if a DataLoader's worker has died."""
_DEFAULTS: dict[int, Any] = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}


class StopHandlers:
    def __init__(self, status_file: str) -> None:
        self.received = 0
        """The number of the first signal, or 0."""
        self._status_file = status_file
        self._status: str | None = None
        self.update_status()

    def install(self) -> None:
        """Handle the signals that the program has left at their defaults."""
        if threading.current_thread() is threading.main_thread():
            for number, default in _DEFAULTS.items():
                if signal.getsignal(number) == default:
                    signal.signal(number, self)
        self.update_status()

    def remove(self) -> None:
        if threading.current_thread() is threading.main_thread():
            for number, default in _DEFAULTS.items():
                if signal.getsignal(number) is self:
                    signal.signal(number, default)
        self.update_status()

    def wait_for_signal(self) -> None:
        """Delay this rank's exit until it is signaled too. The round's first exit is reported as its cause."""
        deadline = time.monotonic() + MAX_WAIT_SECS
        # This rank is not blocked, so the agent must not kill it.
        self._status_file = ""
        self.install()
        while not self.received and time.monotonic() < deadline:
            time.sleep(POLL_SECS)
        self.remove()

    def update_status(self) -> None:
        """Write the status file if it has changed. The program may replace the handler at any time."""
        status = str(os.getpid()) if signal.getsignal(signal.SIGTERM) is self else ""
        if status != self._status and self._status_file:
            self._status = status
            # Without the file, a restart only takes longer.
            with suppress(OSError), open(self._status_file, "w", encoding="ascii") as file:
                file.write(status)

    def __call__(self, number: int, frame: object) -> None:
        self.received = self.received or int(number)
        # The signal may have killed the DataLoader's workers too. The step has its batches, and can do without them.
        if getattr(signal.getsignal(signal.SIGCHLD), "__module__", None) == WORKER_WATCHER:
            # With SIG_DFL, Python would print a traceback if that signal has already arrived.
            signal.signal(signal.SIGCHLD, lambda number, frame: None)


def _restore_defaults() -> None:
    for number, default in _DEFAULTS.items():
        if isinstance(signal.getsignal(number), StopHandlers):
            signal.signal(number, default)


# A forked child has no step to finish, and Pool.terminate() waits for its workers to die of SIGTERM.
os.register_at_fork(after_in_child=_restore_defaults)
