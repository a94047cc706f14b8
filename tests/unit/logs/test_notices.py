"""The events that ``run`` and ``launch`` print."""

from functools import partial

from flodl_tw.logs.notices import log_notice
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import Cluster


class NoticeTests(InMemoryTestCase):
    def test_restart_policy_decisions_are_printed(self):
        cluster, lines = Cluster("abs", max_backoff_secs=5), []
        cluster.harness.controller.journal.listen(partial(log_notice, lambda text, level: lines.append(text)))
        cluster.play("timeout:b+throw:a crash:a post:include:a")
        for text in ("quarantined 'a'", "--restart-backoff", "released 'a'"):
            self.assertIn(text, "\n".join(lines))
