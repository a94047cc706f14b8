"""``POST /check``: a dry run of admission."""

from __future__ import annotations

import json
import re
from typing import Any

from flodl_tw.core.membership.constraints import CONSTRAINTS
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.wire.messages import Accept, Hello, Reject
from flodl_tw.core.wire.negotiation import PROTOCOL
from flodl_tw.testing import ClockedController, make_hello
from flodl_tw.web.hello_json import hello_to_json
from tests.support.in_memory import TOKEN, window
from tests.unit.web.web_actions import LOOPBACK, REMOTE, WRONG_TOKEN, ActionTestCase
from tests.unit.web.web_actions import post as abort_request

VALID = make_hello("gpu-b", 2)
FIRST = make_hello("gpu-a", 2, nccl_version=(2, 27, 3), run_id="publish-7", model_sig=bytes(range(32)))
OTHER = bytes(range(1, 33))

# (hello, version, refusal code) after FIRST has joined
REFUSED: tuple[tuple[Hello, int, str], ...] = (
    (make_hello(" "), 4, "bad-host"),
    (make_hello("x" * 256), 4, "bad-host"),
    (make_hello("a\nb"), 4, "bad-host"),
    (make_hello("gpu-b", gpus=("x" * 256,)), 4, "bad-label"),
    (make_hello("gpu-b", gpus=("x",) * 257), 4, "bad-label"),
    (make_hello("gpu-b", 0), 4, "no-devices"),
    (make_hello("gpu-b", local_devices=bytes(257)), 4, "too-many-devices"),
    (make_hello("gpu-b", local_devices=b"\7\7"), 4, "repeated-device"),
    (make_hello("gpu-b"), 2, "version-mismatch"),
    (make_hello("gpu-b"), 3, "unspoken-version"),
    (make_hello("gpu-b"), 6, "unspoken-version"),
    (make_hello("gpu-a"), 4, "duplicate-host"),
    (make_hello("gpu-b", dataset_sig=OTHER), 4, "dataset-mismatch"),
    (make_hello("gpu-b", libtorch="rocm6.2"), 4, "vendor-mismatch"),
    (make_hello("gpu-b", run_id="publish-8"), 4, "run-mismatch"),
    (make_hello("gpu-b", nccl_version=(2, 26, 0)), 4, "nccl-mismatch"),
    (make_hello("gpu-b", model_sig=OTHER), 4, "model-mismatch"),
)


def post(body: bytes, **options: Any) -> bytes:
    return abort_request(body, **options).replace(b"/abort", b"/check", 1)


def body_of(hello: Hello = VALID, version: int = 4) -> bytes:
    return json.dumps(hello_to_json(hello, version)).encode()


def snapshot_state(harness: ClockedController) -> tuple[Any, ...]:
    """Return the run state that a hello could change."""
    run = harness.controller.run
    return (
        harness.controller.state_json(),
        run.ledger.moves,
        [run.ledger.expected(constraint) for constraint in CONSTRAINTS],
        run.window.refused,
        list(run.window.refused_hosts),
        set(run.links),
        run.phase,
    )


class CheckTestCase(ActionTestCase):
    def create_harness(self, settings: RunSettings | None = None, **options: Any) -> ClockedController:
        harness = ClockedController(settings or window(min_rank_start=99), **options)
        credentials = {"token": options["token"]} if "token" in options else {}
        self.first = harness.dial(**credentials)
        self.first.join(FIRST)
        harness.turn()
        self.clear_log()
        return harness


class ResponseTests(CheckTestCase):
    def test_valid_hello_returns_prospective_ranks(self) -> None:
        harness = self.create_harness()
        self.assertEqual(self.send(harness, post(body_of())), (200, {"admitted": True, "ranks": [2, 3]}))
        self.assertEqual(harness.dial().join(VALID).ranks, (2, 3))

    def test_rejection_matches_real_join(self) -> None:
        for hello, version, refusal in REFUSED:
            harness = self.create_harness()
            code, result = self.send(harness, post(body_of(hello, version)))
            self.assertEqual(code, 200, refusal)
            self.assertEqual(list(result), ["admitted", "word", "retry", "reason"])
            retry = refusal in ("duplicate-host", "run-mismatch")
            self.assertEqual((result["admitted"], result["word"], result["retry"]), (False, refusal, retry))
            conn = harness.dial(version=version)
            self.assertEqual(conn.join(hello), Reject(result["reason"]))

    def test_too_many_ranks_matches_real_join(self) -> None:
        harness = self.create_harness(window(min_rank_start=3, target_ranks=3))
        _, result = self.send(harness, post(body_of(make_hello("gpu-b", 2))))
        self.assertEqual((result["admitted"], result["word"], result["retry"]), (False, "too-many-ranks", True))
        self.assertEqual(harness.dial().join(make_hello("gpu-b", 2)), Reject(result["reason"]))

    def test_check_has_no_side_effects(self) -> None:
        harness = self.create_harness()
        before = snapshot_state(harness)
        for hello, version in [(VALID, 4), *((hello, version) for hello, version, _ in REFUSED)]:
            self.assertEqual(self.send(harness, post(body_of(hello, version)))[0], 200)
            self.assertEqual(snapshot_state(harness), before, hello)
        self.assertEqual(self.lines(), [])

    def test_check_sets_no_constraints(self) -> None:
        harness = ClockedController(window(min_rank_start=99))
        self.assertEqual(self.send(harness, post(body_of(FIRST))), (200, {"admitted": True, "ranks": [0, 1]}))
        self.assertIsInstance(harness.dial().join(make_hello(nccl_version=(2, 1, 1), dataset_sig=OTHER)), Accept)

    def test_checks_do_not_count_toward_max_rejects(self) -> None:
        harness = self.create_harness(window(min_rank_start=99, max_rejects=2))
        for _ in range(9):
            self.assertFalse(self.send(harness, post(body_of(make_hello("gpu-a"))))[1]["admitted"])
        self.assertEqual(harness.state()["phase"], "waiting")

    def test_closed_window_rejects_every_hello(self) -> None:
        formed = self.create_harness(window(target_ranks=2))
        failed = self.create_harness(window(min_rank_start=99))
        failed.clock.advance(600)
        for harness, phase in ((formed, "training"), (failed, "failed")):
            for hello in (VALID, make_hello("gpu-a"), make_hello("gpu-c", 0)):
                code, result = self.send(harness, post(body_of(hello)))
                self.assertEqual((code, result["word"], result["retry"]), (200, "window-closed", True))
                self.assertIn(f"{phase}, and its join window is closed", result["reason"])
                self.assertEqual(harness.dial().join(hello), Reject(result["reason"]))

    def test_version_error_precedes_window_closed(self) -> None:
        harness = self.create_harness(window(target_ranks=2))
        self.assertEqual(self.send(harness, post(body_of(version=3)))[1]["word"], "unspoken-version")

    def test_agent_of_another_protocol_is_refused(self) -> None:
        harness = self.create_harness()
        for number, word in ((PROTOCOL, None), (PROTOCOL + 1, "unspoken-version")):
            body = json.dumps(hello_to_json(VALID, 4) | {"protocol": number}).encode()
            self.assertEqual(self.send(harness, post(body))[1].get("word"), word)

    def test_window_is_closed_as_soon_as_target_is_reached(self) -> None:
        harness = ClockedController(window(target_ranks=1))
        harness.dial().join(host="gpu-a")
        conn = harness.dial(LOOPBACK)
        conn.send(post(body_of()))
        self.assertIn(b'"word":"window-closed"', conn.received())

    def test_body_of_64_kib_is_read_and_more_is_not(self) -> None:
        harness = self.create_harness()
        gpus = ("x" * 250,) * 250
        full = body_of(make_hello("gpu-b", gpus=gpus))
        complete = full[:-1] + b" " * (65_536 - len(full)) + b"}"
        self.assertEqual(self.send(harness, post(complete)), (200, {"admitted": True, "ranks": [2]}))
        conn = harness.dial(LOOPBACK)
        conn.send(post(complete + b" ")[:-65_537])
        self.assertIn(b" 413 ", conn.received()[:20])

    def test_fragmented_and_chunked_bodies_are_accepted(self) -> None:
        harness = self.create_harness()
        body = body_of()
        conn = harness.dial(LOOPBACK)
        for byte in post(body):
            conn.send(bytes((byte,)))
        harness.turn()
        self.assertTrue(conn.received().endswith(b'{"admitted":true,"ranks":[2,3]}'))
        chunked = (
            b"POST /check HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"5\r\n" + body[:5] + b"\r\n%x\r\n" % (len(body) - 5) + body[5:] + b"\r\n0\r\n\r\n"
        )
        self.assertEqual(self.send(harness, chunked), (200, {"admitted": True, "ranks": [2, 3]}))

    def test_invalid_body_is_400(self) -> None:
        harness = self.create_harness()
        before = snapshot_state(harness)
        for body, error in (
            (b"", "the body is not JSON"),
            (b"[" * 65_536, "the body is nested deeper than 64"),
            (b'{"host":"a"}', "missing key 'local_devices'"),
            (
                body_of().replace(b"[0, 1]", b"[0, 999]"),
                "local_devices[1] 999: it must be an integer from 0 to 255",
            ),
        ):
            code, result = self.send(harness, post(body))
            self.assertEqual((code, list(result)), (400, ["error"]), body[:40])
            self.assertIn(error, result["error"])
        self.assertEqual(snapshot_state(harness), before)


class AccessTests(CheckTestCase):
    def test_open_admission_needs_no_token(self) -> None:
        harness = self.create_harness()
        for peer, request in (
            (LOOPBACK, post(body_of())),
            (REMOTE, post(body_of(), host="10.0.0.100:29500")),
            (REMOTE, post(body_of(), token=WRONG_TOKEN)),
        ):
            self.assertEqual(self.send(harness, request, peer)[0], 200)

    def test_token_is_required_even_from_loopback(self) -> None:
        token = TOKEN.hex()
        harness = self.create_harness(token=TOKEN)
        for peer in (LOOPBACK, "::1", REMOTE):
            for request, code in (
                (post(body_of(), token=token), 200),
                (post(body_of(), Authorization=f"Bearer {token}"), 200),
                (post(body_of()), 403),
                (post(body_of(), token=WRONG_TOKEN), 403),
                (post(body_of(), Authorization=f"Bearer {WRONG_TOKEN}"), 403),
            ):
                self.assertEqual(self.send(harness, request, peer)[0], code, (peer, request))

    def test_unauthorized_response_reveals_no_state(self) -> None:
        formed = self.create_harness(window(target_ranks=2), token=TOKEN)
        harnesses = (self.create_harness(token=TOKEN), ClockedController(token=TOKEN), formed)
        for token, fragment in ((None, "none was sent"), (WRONG_TOKEN, "the one sent is wrong")):
            responses = {
                # The date and the nonce may differ between responses.
                re.sub(rb"(Date|Flodl-Nonce): [^\r]+\r\n", b"", harness.http(post(body, token=token), peer))
                for harness in harnesses
                for peer in (LOOPBACK, REMOTE)
                for body in (body_of(), body_of(make_hello("gpu-a")), body_of(version=3), b"", b"[" * 60_000)
            }
            self.assertEqual(len(responses), 1, responses)
            self.assertIn(f"a check needs the token, and {fragment}".encode(), responses.pop())

    def test_cross_site_request_is_403(self) -> None:
        for options, token in (({}, None), ({"token": TOKEN}, TOKEN.hex())):
            harness = self.create_harness(**options)
            for request in (
                post(body_of(), token=token, Origin="http://evil.example"),
                post(body_of(), token=token, Sec_Fetch_Site="cross-site"),
                post(body_of(), host="evil.example:29500", token=WRONG_TOKEN),
            ):
                code, result = self.send(harness, request)
                self.assertEqual((code, list(result)[:2]), (403, ["error", "needs_token"]))
                self.assertIn("cross-site request may not check a host", result["error"])
