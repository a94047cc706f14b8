"""The wait for a fork server that is still importing."""

from __future__ import annotations

from unittest.mock import Mock, patch

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.warm.starter import WarmStarter


class WaitTests(SynchronousTestCase):
    def wait(self, *, is_loading: bool, is_overdue: bool = False) -> list[tuple[str, str]]:
        """Wait for a server whose state never changes, and return the logged lines with their levels."""
        clock = Clock()
        log = Mock()
        starter = WarmStarter(clock, Mock(), ("python", "train.py"), (), log)
        starter._server = Mock(is_loading=is_loading, is_overdue=is_overdue)
        with patch.object(starter, "_check_server"):
            waiting = Deferred.fromCoroutine(starter.wait_for_server(30))
            clock.pump([10] * 3)
        self.successResultOf(waiting)
        return [call.args for call in log.call_args_list]

    def test_wait_is_announced_once(self) -> None:
        line = "waiting up to 30 s for the fork server to finish importing"
        self.assertEqual(self.wait(is_loading=True), [(line, "info")])

    def test_nothing_is_announced_without_a_wait(self) -> None:
        self.assertEqual(self.wait(is_loading=False), [])
        self.assertEqual(self.wait(is_loading=True, is_overdue=True), [])
