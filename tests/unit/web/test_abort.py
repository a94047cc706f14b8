"""``POST /abort``: effects, authorization and validation."""

from __future__ import annotations

import json
from unittest import mock

from twisted.logger import LogLevel

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.run.run import RunEnd
from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.messages import Abort
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import MANUAL, TOKEN, join_hosts, run_iterations, window
from tests.unit.web.web_actions import LOOPBACK, REMOTE, WRONG_TOKEN, AbortTestCase, post

ABORT_REASON = "aborted by the operator: wrong data set"


class EffectTests(AbortTestCase):
    def assert_aborted(self, harness: ClockedController, reason: str = ABORT_REASON) -> None:
        self.assertEqual((harness.state()["phase"], harness.controller.run.failure), ("failed", reason))
        for conn in self.hosts:
            self.assertEqual(conn.messages(), [Abort(reason)])
            self.assertTrue(conn.closed)
        if self.hosts:
            self.line(f"the run was {reason}", level=LogLevel.error)
        else:
            # No host is affected, so this is not an error.
            self.line(f"the run was {reason}", level=LogLevel.info)

    def test_abort_closes_window_and_notifies_hosts(self) -> None:
        harness = self.create_harness()
        self.assertEqual(self.send(harness, post()), (200, {"aborted": True, "joined_hosts": 2}))
        self.assert_aborted(harness)
        self.assertTrue(harness.controller.run.is_over)
        self.assertEqual(harness.state()["joined_hosts"], 2)

    def test_abort_during_training_fails_run(self) -> None:
        harness = self.create_harness(target=2)
        self.assertEqual(harness.state()["phase"], "training")
        self.assertEqual(self.send(harness, post()), (200, {"aborted": True, "joined_hosts": 2}))
        self.assert_aborted(harness)

    @mock.patch("flodl_tw.core.run.run.ASSIGNMENT_BATCH_SIZE", 2)
    def test_abort_during_formation_stops_assignments(self) -> None:
        harness = ClockedController(window(target_ranks=5))
        self.hosts = join_hosts(harness, 5)
        for conn in self.hosts:
            conn.messages()
        operator = harness.dial(LOOPBACK)

        def after_iteration(turn: int) -> None:
            if turn == 1:
                self.assertEqual(harness.state()["phase"], "forming")
                operator.send(post())

        run_iterations(harness, after_iteration, 4)
        self.assertTrue(operator.received().endswith(b'{"aborted":true,"joined_hosts":5}'))
        self.assertEqual([type(message).__name__ for message in self.hosts[0].messages()], ["WorldFormed", "Abort"])
        self.assertEqual(self.hosts[-1].messages(), [Abort(ABORT_REASON)])
        self.assertTrue(harness.controller.run.is_over)

    def test_empty_window_fails_too(self) -> None:
        harness = self.create_harness(hosts=0)
        self.assertEqual(self.send(harness, post()), (200, {"aborted": True, "joined_hosts": 0}))
        self.assert_aborted(harness)
        self.assertTrue(harness.controller.run.is_over)

    def test_hosts_are_notified_in_next_iteration(self) -> None:
        harness = self.create_harness()
        conn = harness.dial(LOOPBACK)
        conn.send(post())
        self.assertEqual(self.hosts[0].messages(), [])
        self.assertEqual(harness.state()["phase"], "failed")
        late = harness.dial(token=TOKEN).join(host="late")
        self.assertTrue(late.reason.startswith("window-closed: the run has failed"), late)
        harness.turn()
        self.assert_aborted(harness)

    def test_abort_takes_precedence_over_reaching_target(self) -> None:
        harness = self.create_harness(hosts=1, target=2)
        self.hosts.append(harness.dial(token=TOKEN))
        self.hosts[1].join(host="h1")
        self.assertEqual(self.send(harness, post())[0], 200)
        self.assert_aborted(harness)

    def test_later_disconnect_does_not_replace_abort_reason(self) -> None:
        harness = self.create_harness(target=2)
        conn = harness.dial(LOOPBACK)
        conn.send(post())
        self.hosts[0].reset()
        harness.turn()
        self.assertEqual((self.hosts[0].messages(), self.hosts[1].messages()), ([], [Abort(ABORT_REASON)]))
        self.assertEqual(harness.controller.run.failure, ABORT_REASON)

    def test_after_run_policy_applies(self) -> None:
        harness = self.create_harness(target=2, after_run=AfterRun.EXIT)
        over = harness.server.when_over()
        self.send(harness, post())
        self.assertEqual(self.successResultOf(over), RunEnd(Phase.FAILED, ABORT_REASON))
        harness = self.create_harness(after_run=AfterRun.REARM)
        self.send(harness, post())
        self.assertEqual((harness.state()["phase"], harness.state()["joined_hosts"]), ("waiting", 0))
        self.assertEqual(harness.controller.previous_runs()[-1]["failure"], ABORT_REASON)
        self.assertEqual(self.send(harness, post())[0], 200)

    def test_log_has_pending_joins_then_abort_source(self) -> None:
        harness = self.create_harness()
        harness.dial(token=TOKEN).join(host="h2")
        self.send(harness, post(token=TOKEN.hex()), REMOTE)
        lines = self.lines()
        self.assertTrue(lines[0].startswith("joined: 'h2' from "), lines)
        self.assertIn(f"abort from {REMOTE} (wrong data set): 3 ranks", lines[1])
        self.assertEqual(lines[2], f"the run was {ABORT_REASON}")

    def test_status_has_the_reason(self) -> None:
        harness = self.create_harness()
        self.send(harness, post(b'{"reason":"<b>no</b>"}'))
        run = harness.http(b"GET /run.json HTTP/1.1\r\nHost: localhost\r\n\r\n")
        self.assertIn(b'"headline":"aborted by the operator: <b>no</b>"', run)


class RefusalTests(AbortTestCase):
    def test_error_precedence(self) -> None:
        evil = {"Origin": "http://evil.example"}
        table: tuple[tuple[str, bytes, str, int, str], ...] = (
            (
                "cross-site first",
                post(b"x", token=WRONG_TOKEN, **evil),
                REMOTE,
                403,
                "cross-site request may not abort",
            ),
            ("no token, before the body", post(b"x"), REMOTE, 403, "none was sent"),
            ("a wrong token, before the body", post(b"x", token=WRONG_TOKEN), REMOTE, 403, "is wrong"),
            ("the body, before the phase", post(b"x"), LOOPBACK, 400, "the body is not JSON"),
            ("the phase", post(), LOOPBACK, 409, "ended (failed)"),
        )
        for name, request, peer, code, reason in table:
            harness = self.create_harness()
            harness.controller.run.fail(RunFailure(FailureKind.STOPPED, "the first cause"))
            harness.turn()
            response = self.send(harness, request, peer)
            self.assertEqual(
                (response[0], list(response[1])[:2]),
                (code, ["error", "needs_token"] if code == 403 else ["error"]),
                name,
            )
            self.assertIn(reason, response[1]["error"], name)
            self.assertEqual(harness.controller.run.failure, "the first cause", name)

    def test_authorization_matches_start(self) -> None:
        token = TOKEN.hex()
        table = (
            ("from loopback without a token", post(), LOOPBACK, 200),
            ("from loopback with a wrong one", post(token=WRONG_TOKEN), LOOPBACK, 200),
            ("by query", post(token=token), REMOTE, 200),
            ("by Bearer", post(Authorization=f"Bearer {token}"), REMOTE, 200),
            ("without one", post(), REMOTE, 403),
            ("with a wrong one", post(Authorization=f"Bearer {WRONG_TOKEN}"), REMOTE, 403),
            ("cross-site", post(Sec_Fetch_Site="cross-site"), LOOPBACK, 403),
            ("an unknown name", post(host="evil.example:29500"), LOOPBACK, 403),
            ("another Origin with the token", post(token=token, Origin="http://evil.example"), LOOPBACK, 403),
            ("an allowed name with the token", post(host="ctl.example:29500", token=token), LOOPBACK, 200),
        )
        for name, request, peer, code in table:
            harness = self.create_harness(own_names=("ctl.example",))
            self.assertEqual(self.send(harness, request, peer)[0], code, name)
            self.assertEqual(harness.state()["phase"], "failed" if code == 200 else "waiting", name)

    def test_under_open_admission_the_token_is_the_session_salt(self) -> None:
        harness = ClockedController(window(start_mode=MANUAL))
        self.assertEqual(self.send(harness, post(), REMOTE)[0], 403)
        self.assertEqual(self.send(harness, post(token=harness.controller.run.session_salt.hex()), REMOTE)[0], 200)

    def test_abort_of_finished_run_is_409(self) -> None:
        harness = self.create_harness(hosts=1, target=1)
        self.hosts[0].send(self.hosts[0].talk.encode_exit(0))
        self.hosts[0].hang_up()
        harness.turn()
        code, body = self.send(harness, post())
        self.assertEqual((code, harness.state()["phase"]), (409, "done"))
        self.assertIn("ended (done)", body["error"])
        harness = self.create_harness(hosts=1, target=1)
        first, second = harness.dial(LOOPBACK), harness.dial(LOOPBACK)
        first.send(post())
        second.send(post(b'{"reason":"again"}'))
        harness.turn()
        self.assertIn(b" 200 ", first.received()[:20])
        self.assertIn(b" 409 ", second.received()[:20])
        self.assertEqual(self.hosts[0].messages(), [Abort(ABORT_REASON)])

    def test_late_abort_is_ignored(self) -> None:
        harness = self.create_harness(hosts=0)
        harness.controller.run.fail(RunFailure(FailureKind.STOPPED, "the first cause"))
        harness.controller.run.abort("late", LOOPBACK)
        self.assertEqual(harness.controller.run.failure, "the first cause")
        self.assertEqual([line for line in self.lines() if "abort" in line], [])

    def test_token_is_never_logged(self) -> None:
        harness = self.create_harness()
        for peer in (REMOTE, LOOPBACK):
            self.send(harness, post(b"[]", token=TOKEN.hex()), peer)
        self.send(harness, post(Authorization=f"Bearer {TOKEN.hex()}"), REMOTE)
        for event in self.events:
            self.assertNotIn(TOKEN.hex(), repr(event))


class BodyTests(AbortTestCase):
    def test_valid_reason_is_sent_verbatim(self) -> None:
        for reason in ("x", "wrong data set ü 😀", "a" * 512, "ü" * 256, ' "quoted" \\ <b>'):
            harness = self.create_harness()
            body = json.dumps({"reason": reason}).encode()
            self.assertEqual(self.send(harness, post(body))[0], 200, reason)
            self.assertEqual(self.hosts[0].messages(), [Abort(f"aborted by the operator: {reason}")])

    def test_empty_body_uses_default_reason(self) -> None:
        for request in (post(b""), b"POST /abort HTTP/1.1\r\nHost: localhost\r\n\r\n"):
            harness = self.create_harness()
            self.assertEqual(self.send(harness, request)[0], 200)
            self.assertEqual(self.hosts[0].messages(), [Abort("aborted by the operator")])

    def test_invalid_body_is_400_and_does_not_abort(self) -> None:
        table: tuple[tuple[bytes, str], ...] = (
            (b"{", "the body is not JSON"),
            (b" ", "the body is not JSON"),
            (b"\xff", "the body is not UTF-8"),
            (b"reason=x", "the body is not JSON"),
            (b'"why"', "the body is not a JSON object"),
            (b'{"stop_grace":-1}', "stop_grace -1:"),
            (b'{"stop_grace":"5"}', "stop_grace '5':"),
            (b'{"reason":"a","force":true}', "unknown key 'force'"),
            (b'{"reason":"a","reason":"b"}', "duplicate key 'reason'"),
            (b'{"reason":null}', "reason null:"),
            (b'{"reason":["a"]}', "reason (a list of 1):"),
            (b'{"reason":"\\ud800"}', "reason '\\ud800':"),
            (b'{"reason":""}', "reason '': it is blank"),
            (b'{"reason":" \\t "}', "reason ' \\t ': it is blank"),
            (b'{"reason":"a\\nb"}', "reason 'a\\nb': it has unprintable"),
            (b'{"reason":"\\u202e"}', "reason '\\u202e': it has unprintable"),
            (json.dumps({"reason": "a" * 513}).encode(), f"reason '{'a' * 100}…': it has 513 bytes, the limit is 512"),
            (json.dumps({"reason": "ü" * 257}).encode(), "it has 514 bytes, the limit is 512"),
            (b'{"a":' * 800, "the body is not"),
            (b"[" * 2000 + b"]" * 2000, "the body is nested deeper than 64"),
        )
        for body, error in table:
            harness = self.create_harness()
            code, response = self.send(harness, post(body))
            self.assertEqual((code, list(response)), (400, ["error"]), body[:40])
            self.assertIn(error, response["error"])
            self.assertEqual((harness.state()["phase"], self.hosts[0].messages()), ("waiting", []), body[:40])

    def test_body_over_4_kib_is_refused_before_it_is_read(self) -> None:
        harness = self.create_harness()
        head = b"POST /abort HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4097\r\n\r\n"
        self.assertEqual(self.send(harness, head)[0], 413)
        self.assertEqual(harness.state()["phase"], "waiting")

    def test_other_methods_abort_nothing(self) -> None:
        for method in (b"GET", b"PUT", b"DELETE", b"PATCH"):
            harness = self.create_harness()
            self.assertEqual(self.send(harness, post().replace(b"POST", method))[0], 405)
            self.assertEqual(harness.state()["phase"], "waiting", method)


class OpenAdmissionTests(AbortTestCase):
    def test_host_receives_abort_with_open_admission(self) -> None:
        harness = ClockedController()
        conn = harness.dial()
        conn.join(make_hello())
        self.assertEqual(self.send(harness, post())[0], 200)
        self.assertEqual(conn.messages(), [Abort(ABORT_REASON)])
