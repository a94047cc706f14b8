"""A real controller whose coordinator is a shell script."""

import tempfile
from pathlib import Path

from tests.loopback.process import ProcessTestCase

TOKEN = bytes(range(16))


class CoordinatorTestCase(ProcessTestCase):
    def start_with(self, script, *options):
        self.program = Path(self.enterContext(tempfile.TemporaryDirectory()), "train")
        self.program.write_text(f'#!/bin/sh\n[ -z "$FLODL_INTERNAL_MODEL_SIG_PROBE" ] || exit\n{script}\n')
        self.program.chmod(0o755)
        options = ("--coordinator", str(self.program), "--target-ranks", "2", *options)
        self.controller = self.start(*options, environ={"FLODL_JOIN_TOKEN": TOKEN.hex()})

    def form(self):
        host = self.connect_client(self.controller, token=TOKEN)
        host.join("a", 2)
        return host

    def failure(self):
        (abort,) = self.form().read_remaining()
        self.assertEqual(self.controller.wait(), 1)
        return abort.reason
