"""A controller that is started as a shell or a service manager would start it."""

from __future__ import annotations

import tempfile
from pathlib import Path

from tests.loopback.process import TWISTD, ProcessTestCase, Twistd


class ServiceTestCase(ProcessTestCase):
    def setUp(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        self.directory = Path(temp_dir.name)

    def serve(self, *options: str, command: tuple[str, ...] = TWISTD, **environ: str) -> Twistd:
        controller = Twistd("--min-rank-start", "8", *options, command=command, environ=environ)
        self.addCleanup(controller.close)
        return controller.listening()


def twistd_after(script: str) -> tuple[str, ...]:
    """Return a shell command that runs ``script`` and then executes ``twistd``."""
    return ("sh", "-c", f'{script} exec "$@"', "sh", *TWISTD)
