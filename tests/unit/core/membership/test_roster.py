"""A cluster file's roster determines the rank order and when the world is complete."""

from __future__ import annotations

import json

from flodl_tw.core.run.events import DevicesDiffer
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.settings import ControllerSettings
from flodl_tw.testing import ClockedController, FakeDial, make_hello
from tests.support.cluster_files import ClusterFileTestCase

ROSTER = """\
controller: {host: head}
workers:
  - {host: NODE-A, ranks: [1], local_devices: [1], env: {A: b}}
  - {host: node-b, ranks: [0], local_devices: [0]}
"""


class RosterTests(ClusterFileTestCase):
    def start(self, options: dict[str, object]) -> None:
        self.read(ROSTER)
        settings = ControllerSettings.from_options({"cluster": self.directory / "fdl.yml", **options})
        self.clocked = ClockedController(settings.run)
        self.window = self.clocked.controller.run.window

    def join(self, host: str, devices: int) -> FakeDial:
        client = self.clocked.dial()
        client.join(make_hello(host, devices))
        self.clocked.turn()
        return client

    def get_goal(self) -> tuple[int, int | None]:
        return self.window.settings.min_rank_start, self.window.settings.target_ranks

    def test_extra_devices_do_not_replace_a_listed_host(self) -> None:
        self.start({"nccl-socket-ifname": "ib0"})
        first = self.join("node-a", 2)
        self.assertEqual(first.messages(), [])
        self.join("node-b", 1)
        (formed,) = first.messages()
        assert isinstance(formed, WorldFormed)
        envelope = json.loads(bytes.fromhex(formed.envelope_hex))
        self.assertEqual((envelope["worker"]["ranks"], envelope["worker"]["nccl_socket_ifname"]), ([1, 2], "ib0"))
        self.assertEqual(envelope["flodl_tw"]["environ"], {"A": "b"})
        events = [event.payload for event in self.clocked.controller.journal.since(0) or ()]
        (warning,) = (event for event in events if isinstance(event, DevicesDiffer))
        self.assertEqual(warning, DevicesDiffer("node-a", (0, 1), (1,)))
        self.assertIn("--devices 1", warning.text)

    def test_goal_drops_when_the_host_leaves(self) -> None:
        self.start({})
        client = self.join("node-a", 4)
        self.assertEqual(self.get_goal(), (5, 5))
        client.hang_up()
        self.clocked.turn()
        self.assertEqual(self.get_goal(), (2, 2))

    def test_explicit_options_are_not_adjusted(self) -> None:
        for name, value, goal in (("min-rank-start", 1, (1, 3)), ("target-ranks", 8, (3, 8))):
            self.start({name: value})
            self.join("node-a", 2)
            self.assertEqual(self.get_goal(), goal)

    def test_unlisted_hosts_follow_listed_ones(self) -> None:
        self.start({})
        self.join("other", 1)
        self.join("node-a", 1)
        self.assertEqual([member.host for member in self.window.ledger.world()], ["node-a", "other"])
