"""``abort`` and ``restart`` wait for the ranks, and name those that are slow."""

import json
from functools import partial

from treq.testing import StubTreq
from twisted.internet.defer import Deferred

from flodl_tw.cli import operator
from tests.support.operator_commands import Canned, OperatorTestCase, Pages

DELAY = {"ranks": [1, 2], "rank_count": 2, "secs": 570}


class WaitTests(OperatorTestCase):
    def start(self):
        self.pages = Pages({b"/restart": b'{"round": 0}'})
        self.set_stop({"hosts": 1, "delay": None})
        client = self.client(StubTreq(self.pages))
        self.clock = client.clock
        self.result = Deferred.fromCoroutine(operator.send_restart(client, self.output.append, reason=None))

    def set_stop(self, stopping):
        self.pages.bodies[b"/run.json"] = json.dumps({"stopping": stopping}).encode()

    def wait(self, secs):
        self.clock.pump([0.5] * 2 * secs)

    def test_command_returns_once_the_ranks_have_exited(self):
        self.start()
        self.wait(10)
        self.assertNoResult(self.result)
        self.set_stop(None)
        self.wait(1)
        self.assertEqual(self.successResultOf(self.result), 0)
        self.assert_line("restarting the run")

    def test_command_names_the_slow_ranks_and_returns(self):
        self.start()
        self.wait(30)
        self.set_stop({"hosts": 1, "delay": DELAY})
        self.wait(3)
        self.assertEqual(self.successResultOf(self.result), 0)
        self.assert_lines(self.output, "restarting", "9 min 30 s for ranks 1-2 .* with --stop-grace 0")

    def test_command_does_not_wait_for_a_slow_health_check(self):
        self.start()
        self.wait(37)
        self.assertEqual(self.successResultOf(self.result), 0)

    def test_controller_that_has_exited_is_no_error(self):
        self.start()
        self.pages.bodies[b"/run.json"] = b"gone"
        self.wait(1)
        self.assertEqual(self.successResultOf(self.result), 0)


class CallerTests(OperatorTestCase):
    def test_command_in_a_rank_does_not_wait_for_that_rank(self):
        pages = Pages(dict.fromkeys((b"/abort", b"/restart"), b'{"round": 0, "joined_hosts": 1}'))
        client = self.client(StubTreq(pages))
        self.patch(operator, "_change_run", lambda options, send, **rest: self.command(client, send))
        for command in (operator.abort, operator.restart):
            self.assertEqual(command({}, [], {"TORCHELASTIC_RUN_ID": "none"}), 0)
        self.assertEqual(pages.requests, [b"/abort", b"/restart"])


class PeriodTests(OperatorTestCase):
    def test_period_of_zero_is_sent(self):
        for send in (operator.send_abort, operator.send_restart):
            self.output.clear()
            resource = Canned(200, b'{"shortened": true, "stopping_hosts": 2}')
            self.assertEqual(self.command(self.client(StubTreq(resource)), partial(send, reason=None, grace=0)), 0)
            self.assertEqual(resource.requests[0][2], b'{"stop_grace": 0}')
            self.assert_line("limited the stop", "2 hosts")
