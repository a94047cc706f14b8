"""Tells a main thread that works with its GPU from one that spins while it waits for it. Must run on Python 3.6.

Both use a whole core at the same line, such as ``loss.item()``, but only the first returns to Python. The interpreter
shows that by running a *pending call*, which it does only in the main thread, between two bytecodes. Unlike a signal,
such a call interrupts no system call. Ours is ``PySet_Clear``, so it runs no Python code, cannot fail, and frees
nothing. At most one is queued, because the program shares the small queue.

The tests are in ``tests/unit/agent/test_main_thread.py``.
"""

import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MIN_CPU_SHARE = 0.1
"""A thread that only wakes up to poll, as for a DataLoader's worker, uses less of a core."""
COMPUTING = "computing"
"""The thread has been busy, and has run Python."""
SPINNING = "spinning"
"""The thread has been busy in one native call, which may be a wait for the GPU."""


class _PendingCall:
    def __init__(self) -> None:
        # torch has imported ctypes. The prototypes are our own, because the program shares those of pythonapi.
        ctypes: "Any" = sys.modules["ctypes"]  # noqa: UP037
        add_type = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.py_object)
        keep_type = ctypes.PYFUNCTYPE(None, ctypes.py_object)
        self._add = add_type(("Py_AddPendingCall", ctypes.pythonapi))
        self._clear = ctypes.cast(ctypes.pythonapi["PySet_Clear"], ctypes.c_void_p)

        self._marks: "set[None]" = set()  # noqa: UP037
        # The queue holds no reference, and the call can run during the interpreter's shutdown.
        keep_type(("Py_IncRef", ctypes.pythonapi))(self._marks)

    def renew(self) -> bool:
        """Return whether the previous call has run, and then queue the next. Raise OSError if the queue is full."""
        if self._marks:
            return False

        self._marks.add(None)
        if self._add(self._clear, self._marks):
            self._marks.clear()
            raise OSError("the queue of pending calls is full")
        return True


class MainThreadMeter:
    """Judges the main thread between two consecutive polls of a pause."""

    def __init__(self, main_thread: int) -> None:
        self._thread = main_thread
        self._call: "_PendingCall | None" = None  # noqa: UP037
        self._polled_at: "float | None" = None  # noqa: UP037
        self._cpu_secs = 0.0

    def reset(self) -> None:
        """Forget the last poll, because the pause has ended."""
        self._polled_at = None

    def poll(self) -> str:
        """Return COMPUTING, SPINNING, or "" if the thread was mostly idle or cannot be judged."""
        # On older versions, a call that waits for the main thread slows down all other threads.
        if sys.version_info < (3, 9):  # noqa: UP036
            return ""

        try:
            return self._measure()
        except Exception:  # An audit hook can forbid ctypes, and a sandbox can lack the thread's clock.
            self.reset()
            return ""

    def _measure(self) -> str:
        polled_at = self._polled_at
        cpu_secs = self._cpu_secs
        self._polled_at = time.monotonic()
        self._cpu_secs = time.clock_gettime(time.pthread_getcpuclockid(self._thread))

        self._call = self._call or _PendingCall()
        has_run_python = self._call.renew()

        if polled_at is None or self._cpu_secs - cpu_secs < MIN_CPU_SHARE * (self._polled_at - polled_at):
            return ""
        return COMPUTING if has_run_python else SPINNING
