"""The interface between a controller and a launcher in the same process."""

from __future__ import annotations

from flodl_tw.core.wire.notices import Notice


class JobHooks:
    """The defaults suit a controller without a launcher. The hooks apply to each of the controller's runs.

    For the other direction, a launcher calls the ``record_*`` methods of ``Controller``.
    """

    def show_notice(self, notice: Notice) -> None:
        """Receive each notice that the hosts print, except the summary."""

    def get_report_command(self) -> str:
        """Return the shell command that shows the job's report, or an empty string if there is none."""
        return ""
