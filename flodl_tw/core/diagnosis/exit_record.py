"""Explains the failure of a rank that called ``sys.exit``, from the record that ``flodl_exits`` wrote."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final

from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.diagnosis.stderr import read_traceback_file
from flodl_tw.core.wire.rank_errors import HANDLED, RankError, remove_remarks, sanitize_field

_HEADER: Final = re.compile(rb"(?P<pid>[0-9]{1,9}) (?P<code>[0-9]{1,3})(?=\n)")


@dataclass(frozen=True, slots=True)
class ExitRecord:
    pid: int
    code: int
    call: RankError
    """The SystemExit, with the line that raised it."""
    handled: RankError | None
    """The exception that the program was handling."""

    @property
    def message(self) -> str:
        """The argument of ``sys.exit``, unless it is only an exit code."""
        return "" if re.fullmatch(r"-?[0-9]*|True", self.call.message) else self.call.message

    @property
    def error(self) -> RankError | None:
        """The reason for the exit, if the record shows one."""
        if self.handled is None:
            return self.call if self.message else None
        message = self.message
        handled = self.handled.message
        # runpy exits with the interpreter's path followed by the exception's message.
        is_repeated = message in handled or (bool(handled) and message.endswith(f": {handled}"))
        return self.handled.with_remark("" if is_repeated else f"exit message: {self.message}")

    def explain(self, printed: RankError | None, code: int) -> RankError | None:
        """Return the rank's error, given its exit code and what its stderr shows."""
        error = self.error
        if error is None:
            return self._explain_bare_exit(printed)

        # A subprocess's own traceback says more than its exit status.
        if _has_traceback(printed) and Symptom.SUBPROCESS in classify(error):
            return printed

        if printed is not None and not self.message:
            words = _find_last_words(printed)
            if words and error.message not in words:
                # The exception may be a harmless one, and the program's last words the real reason.
                error = error.with_remark(f"followed by: {words}")

        # Python would have exited with 1 anyway. Any other code is the program's own choice.
        if self.handled is not None and code != 1:
            return replace(error, type=sanitize_field("type", HANDLED + error.type))
        return error

    def _explain_bare_exit(self, printed: RankError | None) -> RankError | None:
        """Return the error of a rank that exited without a message, and was not handling an exception.

        A printed traceback is returned unchanged.
        """
        frame = self.call.frame
        if frame is not None and frame.function == "<module>" and not re.search(r"exit\([0-9]+\)", frame.code):
            # A line such as sys.exit(main()) explains nothing.
            return printed
        if printed is None:
            return self.call
        if Symptom.NO_EXCEPTION in classify(printed):
            return replace(printed, frame=frame, path=self.call.path)
        return printed


def _has_traceback(printed: RankError | None) -> bool:
    return printed is not None and bool(printed.frame) and Symptom.NO_EXCEPTION not in classify(printed)


def _find_last_words(printed: RankError) -> str:
    """Return a plain message, without its remarks if they have a symptom, or else an empty string."""
    candidates = (printed, replace(printed, message=remove_remarks(printed.message)))
    return next((each.message for each in candidates if _is_plain_message(each)), "")


def _is_plain_message(error: RankError) -> bool:
    """Return whether the error is a last line that has no other symptom, and is not a log, which starts with "["."""
    return classify(error) == {Symptom.NO_EXCEPTION, Symptom.EXITED} and not error.message.startswith("[")


def read_exit_file(data: bytes) -> ExitRecord | None:
    """Return the record, or None if the file is malformed."""
    header = _HEADER.match(data)
    if header is None:
        return None
    stack, _, handled = data[header.end() :].partition(b"\0")
    call = read_traceback_file(stack)
    if call is None:
        return None
    return ExitRecord(int(header["pid"]), int(header["code"]), call, read_traceback_file(handled))
