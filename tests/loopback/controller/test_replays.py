"""Replay protection for flodl's agents, whose hello is identical on every connection."""

from __future__ import annotations

import tempfile
from pathlib import Path

from flodl_tw.core.wire.messages import Accept, Reject
from tests.loopback.process import ProcessTestCase
from tests.support.ports import free_port

TOKEN = bytes(range(16))
OTHER_ADDRESS = "127.0.0.66"


class ReplayTests(ProcessTestCase):
    def test_replayed_hello_is_refused_before_and_after_a_restart(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        directory, port = Path(temp_dir.name), free_port()
        for start in range(2):
            # The restart uses a new interpreter, so that the stored cache cannot depend on the hash seed.
            controller = self.start(
                *("--target-ranks", "9"),
                port=port,
                directory=directory,
                environ={"FLODL_JOIN_TOKEN": TOKEN.hex()},
                fresh=start > 0,
            )
            if not start:
                host = self.connect_client(controller, token=TOKEN)
                self.assertIsInstance(host.join("gpu-a"), Accept)
                host.close()
                controller.wait_for_state(joined_hosts=0)
            replayer = self.connect_client(controller, token=TOKEN, source=OTHER_ADDRESS)
            response = replayer.join("gpu-a")
            assert isinstance(response, Reject)
            self.assertTrue(response.reason.startswith("replayed: 127.0.0.1 "), response)
            host = self.connect_client(controller, token=TOKEN)
            self.assertIsInstance(host.join("gpu-a"), Accept)
            host.close()
            controller.stop()
