"""The interface between a controller and a launcher in the same process."""

from __future__ import annotations

from twisted.logger import Logger

from flodl_tw.core.wire.notices import Notice

_log = Logger()


class JobHooks:
    """The defaults suit a controller without a launcher. The hooks apply to each of the controller's runs.

    For the other direction, a launcher calls the ``record_*`` methods of ``Controller``.
    """

    def show_notice(self, notice: Notice) -> None:
        """Receive each notice that the hosts print, except the summary."""

    def show_warning(self, line: str) -> None:
        """Show a warning that concerns only this process."""
        _log.warn("{line}", line=line)

    def get_report_command(self) -> str:
        """Return the shell command that shows the job's report, or an empty string if there is none."""
        return ""
