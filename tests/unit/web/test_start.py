"""``POST /start``: authorization and error precedence."""

from __future__ import annotations

import socket
from typing import Any

from twisted.logger import formatEvent

from flodl_tw.core.membership.window_policy import StartMode
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.testing import ClockedController, make_hello
from flodl_tw.web.auth import PROXY_HEADERS, AuthRequest, detect_cross_site, has_foreign_host, parse_host_header
from tests.support.in_memory import HYBRID, MANUAL, TOKEN, InMemoryTestCase, window
from tests.unit.web.web_actions import LOOPBACK, REMOTE, WRONG_TOKEN, ActionTestCase

AUTO = StartMode.AUTO
HOSTNAME = "node-a"


def post(host: str | None = "localhost:29500", token: str | None = None, **headers: str) -> bytes:
    """Build a request. Underscores in header names become hyphens."""
    target = "/start" if token is None else f"/start?token={token}"
    lines = [f"POST {target} HTTP/1.1"]
    if host is not None:
        lines.append(f"Host: {host}")
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode("latin-1")


class StartTestCase(ActionTestCase):
    def create_harness(
        self, mode: StartMode = MANUAL, quorum: int = 1, joined: int = 1, **options: Any
    ) -> ClockedController:
        harness = ClockedController(window(start_mode=mode, min_rank_start=quorum), token=TOKEN, **options)
        if joined:
            self.member = harness.dial(token=TOKEN)
            self.member.join(devices=joined)
        harness.turn()
        return harness


class OrderTests(StartTestCase):
    def test_error_precedence(self) -> None:
        evil = {"Origin": "http://evil.example"}
        table: tuple[tuple[str, bytes, str, StartMode, str, int, str], ...] = (
            ("cross-site first", post(token=WRONG_TOKEN, **evil), REMOTE, AUTO, "done", 403, "cross-site"),
            ("no token, before auto", post(), REMOTE, AUTO, "done", 403, "token"),
            ("a wrong token, before auto", post(token=WRONG_TOKEN), REMOTE, AUTO, "done", 403, "token"),
            ("auto, before the window", post(), LOOPBACK, AUTO, "done", 409, "auto"),
            ("the window, before the quorum", post(), LOOPBACK, MANUAL, "failed", 409, "window is not open"),
            ("the quorum", post(), LOOPBACK, MANUAL, "open", 409, "quorum not met: 1 of 2"),
            ("the quorum in hybrid", post(), LOOPBACK, HYBRID, "open", 409, "quorum not met: 1 of 2"),
        )
        for name, request, peer, mode, stage, code, reason in table:
            harness = self.create_harness(mode, quorum=2)
            if stage in ("done", "failed"):
                harness.clock.advance(600)
                self.assertEqual(harness.state()["phase"], "failed")
            response = self.send(harness, request, peer)
            self.assertEqual(
                (response[0], list(response[1])[:2]),
                (code, ["error", "needs_token"] if code == 403 else ["error"]),
                name,
            )
            self.assertIn(reason, response[1]["error"], name)
            self.assertFalse(harness.state()["start_armed"], name)

    def test_late_start_error_names_phase(self) -> None:
        harness = self.create_harness()
        harness.controller.run.arm("127.0.0.1")
        harness.turn()
        code, body = self.send(harness, post())
        self.assertEqual(code, 409)
        self.assertIn("training", body["error"])

    def test_start_with_quorum_forms_world_immediately(self) -> None:
        for mode in (MANUAL, HYBRID):
            harness = self.create_harness(mode, joined=3, quorum=2)
            self.member.messages()
            conn = harness.dial(LOOPBACK)
            conn.send(post())
            harness.clock.advance(0)
            self.assertIsInstance(self.member.messages()[0], WorldFormed)
            response = conn.received()
            self.assertTrue(response.startswith(b"HTTP/1.1 200 OK\r\n"))
            self.assertTrue(response.endswith(b'\r\n\r\n{"armed":true,"joined_ranks":3,"min_rank_start":2}'), response)
            self.assertTrue(harness.state()["start_armed"])

    def test_start_source_is_logged(self) -> None:
        harness = self.create_harness()
        self.send(harness, post(token=TOKEN.hex()), REMOTE)
        self.line(f"operator start from {REMOTE}", "1 rank", "quorum 1")


class TokenTests(StartTestCase):
    def test_token_is_accepted_as_query_or_bearer(self) -> None:
        token = TOKEN.hex()
        table = (
            ("by query", post(token=token), REMOTE, 200),
            ("by Bearer", post(Authorization=f"Bearer {token}"), REMOTE, 200),
            ("by bearer in lower case", post(Authorization=f"bearer {token}"), REMOTE, 200),
            ("the wrong one by query", post(token=WRONG_TOKEN), REMOTE, 403),
            ("the wrong one by Bearer", post(Authorization=f"Bearer {WRONG_TOKEN}"), REMOTE, 403),
            ("by Basic", post(Authorization=f"Basic {token}"), REMOTE, 403),
            ("none", post(), REMOTE, 403),
            ("an empty one", post(token=""), REMOTE, 403),
            ("an empty Bearer", post(Authorization="Bearer "), REMOTE, 403),
            ("half of it", post(token=token[:16]), REMOTE, 403),
            ("more than it", post(token=token + "00"), REMOTE, 403),
            ("zeros", post(token="00" * 16), REMOTE, 403),
            ("no hex", post(token="%C3%BC"), REMOTE, 403),
            ("none, from loopback", post(), LOOPBACK, 200),
            ("none, from loopback by IPv6", post(host="[::1]:29500"), "::1", 200),
            ("none, from mapped loopback", post(), "::ffff:127.0.0.1", 200),
            ("a wrong one, from loopback", post(token=WRONG_TOKEN), LOOPBACK, 200),
            ("a wrong Bearer, from loopback", post(Authorization=f"Bearer {WRONG_TOKEN}"), LOOPBACK, 200),
            ("the right one, from loopback", post(token=token), LOOPBACK, 200),
        )
        for name, request, peer, code in table:
            harness = self.create_harness()
            self.assertEqual(self.send(harness, request, peer)[0], code, name)
            self.assertEqual(harness.state()["start_armed"], code == 200, name)

    def test_under_open_admission_the_token_is_the_session_salt(self) -> None:
        harness = ClockedController(window(start_mode=MANUAL))
        harness.dial().join()
        harness.turn()
        self.assertEqual(self.send(harness, post(), REMOTE)[0], 403)
        salt_hex = harness.controller.run.session_salt.hex()
        self.assertEqual(self.send(harness, post(token=salt_hex), REMOTE)[0], 200)

    def test_token_never_appears_in_logs_or_responses(self) -> None:
        secret = TOKEN.hex()
        harness = self.create_harness(own_names=("ctl.example",))
        responses = b""
        for peer in (REMOTE, LOOPBACK):
            for request in (
                post(token=secret, Origin="http://evil.example"),
                post(host="evil.example", token=WRONG_TOKEN),
                post(Authorization=f"Bearer {secret}", Sec_Fetch_Site="cross-site"),
                post(token=secret).replace(b"POST /start", b"GET /start"),
                post(token=secret).replace(b"/start", b"/nothing"),
                post(token=secret).replace(b"/start", b"/%ff"),
                post(token=secret, Content_Length="5000"),
                post(token=secret + "a" * 2048),
                b"GET /?token=" + secret.encode() + b" HTTP/1.1\r\nAccept: text/html\r\n\r\n",
                post(token=secret).replace(b"HTTP/1.1", b"HTTP/9.9 rubbish"),
                post(token=secret),
                post(token=secret),
            ):
                responses += harness.http(request, peer)
        cut_off = harness.dial(REMOTE)
        cut_off.send(post(token=secret)[:-2])
        harness.clock.advance(10)
        bad = harness.dial()
        bad.send(bad.talk.hello(make_hello()))
        harness.turn()
        self.member.reset()
        harness.turn()
        self.assertEqual(self.flushLoggedErrors(), [])
        self.assertGreater(len(self.events), 10)
        for event in self.events:
            formatted = (formatEvent(event) + repr(event)).lower()
            self.assertNotIn(secret, formatted)
            self.assertNotIn(repr(TOKEN).lower(), formatted)
        self.assertNotIn(secret.encode(), responses)


class CrossSiteTests(StartTestCase):
    def test_origin_fetch_site_and_host(self) -> None:
        token = TOKEN.hex()
        same = "http://localhost:29500"
        table = (
            ("no Origin", post(), LOOPBACK, 200),
            ("the same Origin", post(Origin=same), LOOPBACK, 200),
            ("the same in capitals", post(Origin="http://LOCALHOST:29500"), LOOPBACK, 200),
            ("another host", post(Origin="http://evil.example:29500"), LOOPBACK, 403),
            ("another port", post(Origin="http://localhost:8080"), LOOPBACK, 403),
            ("the default port in Origin only", post(Origin="http://localhost"), LOOPBACK, 403),
            ("the default port on both", post(host="localhost", Origin="http://localhost"), LOOPBACK, 200),
            ("https", post(Origin="https://localhost:29500"), LOOPBACK, 200),
            ("null", post(Origin="null"), LOOPBACK, 403),
            ("rubbish", post(Origin="http://[::1"), LOOPBACK, 403),
            ("an invalid port", post(Origin="http://localhost:99999"), LOOPBACK, 403),
            ("an IPv6 Origin", post(host="[::1]:29500", Origin="http://[::1]:29500"), LOOPBACK, 200),
            ("another Origin with the token", post(token=token, Origin="http://evil.example"), LOOPBACK, 403),
            ("null with the token", post(token=token, Origin="null"), REMOTE, 403),
            ("an Origin without a Host", post(host=None, Origin=same).replace(b"1.1", b"1.0"), LOOPBACK, 403),
            ("cross-site", post(Sec_Fetch_Site="cross-site"), LOOPBACK, 403),
            ("cross-site with the token", post(token=token, Sec_Fetch_Site="cross-site"), REMOTE, 403),
            ("same-origin", post(Sec_Fetch_Site="same-origin"), LOOPBACK, 200),
            ("none, the address bar", post(Sec_Fetch_Site="none"), LOOPBACK, 200),
            ("a loopback address", post(host="127.0.0.9:29500"), LOOPBACK, 200),
            ("an address without a port", post(host="127.0.0.1"), LOOPBACK, 200),
            ("an IPv6 address", post(host="[::1]:29500"), LOOPBACK, 200),
            ("an IPv6 address without a port", post(host="[::1]"), LOOPBACK, 200),
            ("localhost in capitals", post(host="LocalHost:1"), LOOPBACK, 200),
            ("an unknown name", post(host="evil.example:29500"), LOOPBACK, 403),
            ("an address in front of a name", post(host="127.0.0.1.evil.example"), LOOPBACK, 403),
            ("localhost in front of a name", post(host="localhost.evil.example"), LOOPBACK, 403),
            ("an empty Host", post(host=""), LOOPBACK, 403),
            ("no Host, HTTP/1.0", post(host=None).replace(b"1.1", b"1.0"), LOOPBACK, 200),
            ("an unknown name with a wrong token", post(host="evil.example", token=WRONG_TOKEN), LOOPBACK, 403),
            ("any name with the token", post(host="head-node.cluster:29500", token=token), REMOTE, 200),
            ("any name with the token as Bearer", post(host="x.y", Authorization=f"Bearer {token}"), REMOTE, 200),
            ("any name with the token, from loopback", post(host="evil.example", token=token), LOOPBACK, 200),
        )
        for name, request, peer, code in table:
            harness = self.create_harness(own_names=("ctl.example",))
            response = self.send(harness, request, peer)
            self.assertEqual(response[0], code, f"{name}: {response}")
            self.assertEqual(harness.state()["start_armed"], code == 200, name)
            if code == 403:
                self.assertIn("cross-site", response[1]["error"], name)

    def test_two_hosts_are_a_bad_request(self) -> None:
        harness = self.create_harness()
        code, _ = self.send(harness, post().replace(b"\r\n\r\n", b"\r\nHost: evil.example\r\n\r\n"))
        self.assertEqual((code, harness.state()["start_armed"]), (400, False))

    def test_other_methods_do_not_start(self) -> None:
        for method in (b"GET", b"HEAD", b"PUT", b"DELETE", b"PATCH", b"OPTIONS"):
            harness = self.create_harness()
            harness.http(post().replace(b"POST", method))
            self.assertFalse(harness.state()["start_armed"], method)

    def test_empty_host_does_not_make_null_the_same_origin(self) -> None:
        harness = self.create_harness()
        code, _ = self.send(harness, post(host="", token=TOKEN.hex(), Origin="null"), REMOTE)
        self.assertEqual((code, harness.state()["start_armed"]), (403, False))


class ProxyTests(StartTestCase):
    def test_proxied_request_needs_token(self) -> None:
        self.patch(socket, "gethostname", lambda: HOSTNAME)
        token = TOKEN.hex()
        table = (
            *((name, post(**{name.replace("-", "_"): "10.0.0.9"})) for name in PROXY_HEADERS),
            ("X-Forwarded-For", post(host="127.0.0.1", x_forwarded_for="")),
            ("10.1.2.3", post(host="10.1.2.3:29500")),
            ("fd00::1", post(host="[fd00::1]:29500")),
            (HOSTNAME, post(host=f"{HOSTNAME}:29500")),
            ("ctl.example", post(host="ctl.example")),
        )
        for named, request in table:
            harness = self.create_harness(own_names=("ctl.example",))
            for path in (b"/start", b"/abort", b"/restart"):
                code, body = self.send(harness, request.replace(b"/start", path))
                self.assertEqual(code, 403, named)
                self.assertIn(named, body["error"])
                self.assertIn("needs the token", body["error"], named)
            self.assertEqual(harness.state()["phase"], "staging")
            bearer = request.replace(b"\r\n\r\n", f"\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
            self.assertEqual(self.send(harness, bearer)[0], 200, named)


class WrongTokenTests(StartTestCase):
    def test_wrong_tokens_do_not_lock_out_the_right_one(self) -> None:
        for peer in (REMOTE, LOOPBACK):
            harness = self.create_harness(loopback_needs_token=True)
            self.assertEqual([self.send(harness, post(token=WRONG_TOKEN), peer)[0] for _ in range(9)], [403] * 9)
            self.assertEqual(self.send(harness, post(token=TOKEN.hex()), peer)[0], 200)


class HeaderParsingTests(InMemoryTestCase):
    def test_host_header_is_normalized(self) -> None:
        for host, name in (
            ("localhost", "localhost"),
            ("Localhost.:29500", "localhost"),
            ("10.0.0.1:1", "10.0.0.1"),
            ("[::1]", "::1"),
            ("[FD00::1]:29500", "fd00::1"),
            ("", ""),
            ("localhost:evil", None),
        ):
            self.assertEqual(parse_host_header(host), name, host)

    def test_ip_literal_with_suffix_is_refused(self) -> None:
        for host, allowed in (
            ("127.0.0.1:29500", True),
            ("[::1]:29500", True),
            ("127.0.0.1%evil.example", False),
            ("[::1%evil.example]", False),
            ("127.0.0.1:80@evil.example", False),
            ("localhost:evil", False),
        ):
            attempt = AuthRequest("127.0.0.1", host=host)
            self.assertEqual(not has_foreign_host(attempt, frozenset({"localhost"})), allowed, host)

    def test_origin_is_foreign_unless_it_is_the_host(self) -> None:
        for origin, host, foreign in (
            ("http://127.0.0.1:1", "127.0.0.1:1", False),
            ("https://127.0.0.1", "127.0.0.1", False),
            ("http://127.0.0.1:1", "127.0.0.1:2", True),
            ("http://evil@127.0.0.1:1", "127.0.0.1:1", True),
            ("ftp://127.0.0.1:1", "127.0.0.1:1", True),
            ("http://127.0.0.1:1", None, True),
            ("http://", "", True),
            ("null", "127.0.0.1", True),
        ):
            attempt = AuthRequest("127.0.0.1", host=host, origin=origin)
            self.assertEqual(detect_cross_site(attempt) is not None, foreign, (origin, host))
