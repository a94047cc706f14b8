"""Records why a rank calls ``sys.exit`` or ``exit`` with an error. It must run on Python 3.6.

Frameworks such as Hydra and click catch an exception, print it in a format of their own, and exit. Python has no hook
for SystemExit, and discards it before shutdown begins, so this module wraps the functions that raise it.
"""

import builtins
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
if TYPE_CHECKING or __package__:
    from flodl_tw.agent.rank_site import flodl_errors
else:
    import flodl_errors

SUFFIX = ".exit"
"""Appended to the path of torch's error file.

The file has a line with the PID and the exit code, the traceback of the SystemExit, a NUL character, and the exception
that was being handled, if any, in the format of ``flodl_errors``.
"""


def install(error_file: str) -> None:
    recorder = _Recorder(error_file)
    # The rank's wrapper script may have survived the exit of an earlier interpreter.
    recorder.discard()
    for module, name in ((sys, "exit"), (builtins, "exit"), (builtins, "quit")):
        setattr(module, name, _ExitFunction(module.__name__, name, getattr(module, name), recorder))


class _ExitFunction:
    """Stands in for a built-in function. Unlike a Python function, it does not become a method inside a class."""

    def __init__(self, module: str, name: str, function: "Callable[..., object]", recorder: "_Recorder") -> None:
        self.__module__ = module
        self.__doc__ = function.__doc__
        self.__wrapped__ = function
        self.__name__ = self.__qualname__ = name
        self._recorder = recorder

    def __call__(self, *args: object, **kwargs: object) -> object:
        # The traceback of the SystemExit keeps this variable alive.
        _pending = self._recorder.record(args[0] if args else kwargs.get("code"))
        return self.__wrapped__(*args, **kwargs)

    def __reduce__(self) -> str:
        return self.__name__

    def __repr__(self) -> str:
        return repr(self.__wrapped__)


class _Recorder:
    def __init__(self, error_file: str) -> None:
        import threading

        self._error_file = error_file
        self._path = error_file + SUFFIX
        self._pid = os.getpid()
        self._get_thread = threading.get_ident
        self._main_thread = threading.main_thread()
        self._count = 0
        self._crash = ""
        """The record of the exception that the latest exit handles, if its code is that of an uncaught exception."""

    def record(self, status: object) -> "_PendingExit | None":
        """Write the file if this exit would fail the rank."""
        self._crash = ""
        try:
            if status is None:
                return None
            code = status & 0xFF if isinstance(status, int) else 1
            if not code or not self._is_running() or self._get_thread() != self._main_thread.ident:
                return None
            text = _format_exit(status, sys._getframe(2))
            handled = _find_handled()
            error = "" if handled is None else flodl_errors.format_error(handled, handled.__traceback__)
            flodl_errors.write_record(self._path, f"{self._pid} {code}\n{text}{error}")
            # A wrapper may give other codes a meaning, such as a request to be requeued.
            if error and code == 1:
                self._crash = f"{self._pid}\n{error}"
        except Exception:
            # The agent falls back to stderr.
            return None
        self._count += 1
        return _PendingExit(self, self._count)

    def cancel(self, number: int) -> None:
        if number == self._count and self._is_running():
            self.discard()

    def confirm(self, number: int) -> None:
        """Report a crash. A handler's ``sys.exit(0)`` prevents that, but its ``raise SystemExit(0)`` goes unseen."""
        if number == self._count and self._crash and self._is_running():
            flodl_errors.report_crash(self._error_file, self._crash)

    def discard(self) -> None:
        try:  # noqa: SIM105  contextlib may not be loaded.
            os.unlink(self._path)
        except OSError:
            pass

    def _is_running(self) -> bool:
        """Return whether this is the rank's own process, and its program has not ended."""
        return not flodl_errors.is_shutting_down and os.getpid() == self._pid


class _PendingExit:
    """Lives as long as a SystemExit, and tells the recorder whether the program has caught it."""

    def __init__(self, recorder: _Recorder, number: int) -> None:
        self._recorder = recorder
        self._number = number

    def __del__(self) -> None:
        try:
            # If the exception ends the program, no Python code is running when it is freed.
            if sys._getframe().f_back is None:
                self._recorder.confirm(self._number)
            else:
                self._recorder.cancel(self._number)
        except Exception:  # noqa: S110  Shutdown has cleared the module's variables.
            pass


def _format_exit(status: object, caller: "FrameType") -> str:
    import traceback

    stack = "".join(traceback.format_stack(caller))
    # Python converts any other object to text itself, and doing so twice could have side effects.
    message = str(status)[: flodl_errors.MAX_PART_CHARS] if isinstance(status, (int, str, Exception)) else ""
    return f"Traceback (most recent call last):\n{stack}SystemExit: {message}\n".replace("\0", "") + "\0"


def _find_handled() -> "BaseException | None":
    """Return the exception that is being handled, skipping those that only request an exit, as click's Exit does."""
    error = sys.exc_info()[1]
    seen = set()
    while isinstance(error, (SystemExit, KeyboardInterrupt)) or type(error).__name__ in ("Exit", "Abort"):
        if error is None or id(error) in seen:
            return None
        seen.add(id(error))
        error = error.__context__
    return error
