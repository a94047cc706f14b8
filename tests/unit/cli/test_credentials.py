"""What the reading commands do on another machine: with a token, with the link's key, and with neither."""

from __future__ import annotations

from functools import partial

from treq.testing import StubTreq
from twisted.internet.defer import Deferred

from flodl_tw.cli.client import READER_HINT, ControllerClient
from flodl_tw.cli.events import show_events
from flodl_tw.cli.operator import call_and_report
from flodl_tw.cli.runs import show_runs
from flodl_tw.cli.status import WATCH_SECS, show_status, wait_for_end, watch
from flodl_tw.core.run.settings import AfterRun
from flodl_tw.net.peer_uid import Peer
from flodl_tw.testing import ClockedController
from flodl_tw.web import access
from flodl_tw.web.notifier import EventNotifier
from flodl_tw.web.resource import StatusResource
from tests.support.in_memory import TOKEN, window
from tests.support.operator_commands import OperatorTestCase

KEY = "0a1b"
PRIVATE = "patient-4711"
STATUS = partial(show_status, as_json=False)
FOLLOWERS = (wait_for_end, partial(watch, as_json=False), partial(watch, as_json=True))


class CredentialTests(OperatorTestCase):
    def setUp(self):
        super().setUp()
        self.patch(access, "identify_peer", lambda transport: Peer.REMOTE)
        self.site = StubTreq(self.start_controller())

    def start_controller(self, after_run=AfterRun.HOLD):
        self.harness = ClockedController(window(target_ranks=1), token=TOKEN, after_run=after_run)
        controller = self.harness.controller
        policy = access.AccessPolicy(controller, access.AccessSettings(view_key=KEY))
        notifier = EventNotifier(self.harness.clock, controller.journal)
        return StatusResource(controller, self.harness.front, notifier, policy).app.resource()

    def connect(self, token=None, view_key=None):
        client = ControllerClient(self.site, self.harness.clock, "ctl", 29500, token)
        client.view_key = view_key
        return client

    def follow(self, operation):
        return Deferred.fromCoroutine(call_and_report(self.connect(), operation, *[self.output.append] * 2))

    def end_run(self, *, succeeds):
        host = self.harness.dial(token=TOKEN)
        host.join(devices=1)
        self.harness.turn()
        host.messages()
        if succeeds:
            host.send(host.talk.encode_exit(0))
        else:
            self.harness.controller.run.abort(PRIVATE, "127.0.0.1")
        host.hang_up()
        self.harness.turn()

    def advance(self):
        for _ in range(3):
            self.harness.clock.advance(WATCH_SECS)
            self.site.flush()

    def test_status_shows_the_cause_only_with_a_credential(self):
        self.end_run(succeeds=False)
        for credential, is_valid in (
            ({"token": TOKEN}, True),
            ({"view_key": KEY}, True),
            ({}, False),
            ({"token": bytes(16), "view_key": "ffff"}, False),
        ):
            self.output.clear()
            self.assertEqual(self.command(self.connect(**credential), STATUS), 0)
            text = "\n".join(self.output)
            self.assertEqual((PRIVATE in text, READER_HINT in text), (is_valid, not is_valid), text)

    def test_client_signs_again_for_a_restarted_controller(self):
        client = self.connect(TOKEN)
        self.assertEqual(self.successResultOf(client.request("GET", "/run.json?since=x"))[0], 400)
        client._http = StubTreq(self.start_controller())
        self.assertEqual(self.successResultOf(client.request("GET", "/run.json"))[0], 200)

    def test_events_and_runs_exit_with_2_and_the_remedy(self):
        for operation in (partial(show_events, show=max, follow=True), partial(show_runs, as_json=False)):
            self.output.clear()
            self.assertEqual(self.command(self.connect(), operation), 2)
            self.assert_line("from another host", READER_HINT)

    def test_result_needs_no_credential_and_is_not_that_of_a_later_run(self):
        for operation in FOLLOWERS:
            for succeeds in (True, False):
                self.site = StubTreq(self.start_controller(AfterRun.REARM))
                status = self.follow(operation)
                self.advance()
                self.assertNoResult(status)

                self.end_run(succeeds=succeeds)
                self.harness.clock.advance(WATCH_SECS)
                self.end_run(succeeds=not succeeds)
                self.assertEqual(len(self.harness.controller.results), 2)
                self.advance()
                self.assertEqual(self.successResultOf(status), 0 if succeeds else 1, self.output)
                self.assertNotIn(PRIVATE, "\n".join(self.output))

    def test_wait_learns_the_result_before_the_controller_could_exit(self):
        status = self.follow(wait_for_end)
        self.end_run(succeeds=True)
        self.site.flush()
        self.assertEqual(self.successResultOf(status), 0, self.output)
