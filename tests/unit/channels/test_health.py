"""The controller's reports of unhealthy hosts, mixed NCCL versions and a store that fills up."""

from __future__ import annotations

from twisted.logger import LogLevel

from flodl_tw.core.status.diagnostics import _check_store_usage
from flodl_tw.core.store.wire import Opcode
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import window
from tests.unit.channels.store_channel import MIB, StoreTestCase
from tests.unit.core.store.queries import q


class HealthTests(StoreTestCase):
    def test_unhealthy_host_is_refused_with_a_bounded_printable_reason(self) -> None:
        harness = ClockedController(window(target_ranks=2))
        link = harness.dial("10.0.0.1")
        link.send(link.talk.hello(make_hello(devices=0), JoinOptions(unhealthy="Xid 79\x1b" + "x" * 1500)))
        harness.turn()
        self.assertLess(len(self.line("gpu-a", "unhealthy: Xid 79\\x1b")), 600)
        self.assertEqual(harness.state()["joined_ranks"], 0)

    def test_nccl_patch_mismatch_warns_only_if_nccl_rejects_it(self) -> None:
        for minor, patch, count in ((27, 5, 1), (27, 3, 0), (27, 0, 0), (21, 5, 0)):
            self.clear_log()
            harness = ClockedController(window(target_ranks=6))
            for index in range(6):
                harness.dial("10.0.0.1").join(host=f"h{index}", nccl_version=(2, minor, patch if index == 5 else 3))
            harness.turn()
            self.assertEqual(harness.state()["phase"], "training")
            self.assertEqual(len(self.lines(LogLevel.warn)), count)
            if count:
                self.line("2.27.5 on 'h5'; 2.27.3 on 'h0', 'h1', 'h2', 'h3' and 1 more")

    def test_store_warns_once_and_the_failure_names_its_limit(self) -> None:
        for unit, size in (("keys", 1), ("bytes", MIB // 97)):
            harness = self.create_harness()
            writes = [q(Opcode.SET, b"/%d" % index, bytes(size)) for index in range(101)]
            client = self.client(harness, data=b"".join(writes[:70]))
            self.assertEqual(self.lines(LogLevel.warn), [])
            client.send(b"".join(writes[70:95]))
            self.line("nearly full", f"--store-max-{unit}")
            self.assertIn(unit, list(_check_store_usage({"store": self.view(harness)}))[-1].todo)
            client.send(b"".join(writes[95:]))
            self.links[0].send(self.links[0].talk.encode_exit(0, 1))
            harness.turn()
            self.line("the run has failed", f"--store-max-{unit}")
