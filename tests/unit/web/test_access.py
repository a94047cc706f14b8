"""Who may read the status, act as an operator and check admission."""

from __future__ import annotations

import json
from ipaddress import ip_network

from flodl_tw.core.tokens import sign_request
from flodl_tw.net.peer_uid import UNKNOWN_USER, Peer
from flodl_tw.testing import ClockedController, make_hello
from flodl_tw.web import access
from flodl_tw.web.auth import JobIdentity
from flodl_tw.web.hello_json import hello_to_json
from flodl_tw.web.resource import ENDPOINTS
from tests.support.http_messages import HttpResponse
from tests.support.in_memory import TOKEN, InMemoryTestCase, window

KEY = "0a1b2c"
JOB = JobIdentity("ab12", b"o" * 16)
HTML = "Accept: text/html"
PRIVATE = "patient-4711"
OPEN_PATHS = ("/state.json", "/healthz", "/readyz", "/metrics")
ROUTES = [endpoint.split() for endpoint in ENDPOINTS]
READS = [path for method, path in ROUTES if method == "GET" and path not in OPEN_PATHS]
ACTIONS = [path for method, path in ROUTES if method == "POST" and path != "/check"]
CONTROLLERS = ({}, {"open_admission": True}, {"token": TOKEN}, {"token": TOKEN, "job": JOB})
STRANGERS = (Peer.OTHER_USER, Peer.UNKNOWN, Peer.REMOTE)


class AccessTestCase(InMemoryTestCase):
    def start(self, peer, **fields):
        """Start a controller whose clients' sockets are all identified as ``peer``."""
        self.patch(access, "identify_peer", lambda transport: peer)
        self.address = "10.0.0.50" if peer is Peer.REMOTE else "127.0.0.1"
        self.harness = ClockedController(window(min_rank_start=2), view_key=KEY, **fields)

    def send(self, method, target, *headers, host="localhost", body=b"", prefix=b""):
        lines = [f"{method} {target} HTTP/1.1", f"Host: {host}", f"Content-Length: {len(body)}", *headers, "", ""]
        self.data = self.harness.http(prefix + "\r\n".join(lines).encode() + body, self.address)
        return HttpResponse(self.data)

    def list_readable(self, *headers, query="", **options):
        paths = [path for path in READS if self.send("GET", path + query, *headers, **options).code != 403]
        return paths + ["/"] * (self.send("GET", f"/{query}", HTML, *headers, **options).code != 403)

    def list_allowed_actions(self, *headers, query="", **options):
        return [path for path in ACTIONS if self.send("POST", path + query, *headers, **options).code != 403]


class OwnerTests(AccessTestCase):
    def test_owner_needs_no_credential(self):
        for fields in CONTROLLERS:
            self.start(Peer.OWNER, **fields)
            self.assertEqual((self.list_readable(), self.list_allowed_actions()), ([*READS, "/"], ACTIONS), fields)

    def test_nobody_else_may_read_or_act(self):
        for fields in CONTROLLERS:
            for peer in STRANGERS:
                self.start(peer, **fields)
                self.assertEqual((self.list_readable(), self.list_allowed_actions()), ([], []), (fields, peer))
                self.assertEqual(self.send("HEAD", "/events").code, 403)

    def test_another_sites_name_gives_the_owners_browser_nothing(self):
        for fields in CONTROLLERS:
            self.start(Peer.OWNER, **fields)
            self.assertEqual(self.list_readable(host="site.example"), [], fields)
            self.assertEqual(self.list_allowed_actions(host="site.example"), [], fields)

    def test_owner_may_follow_a_link_from_another_site(self):
        self.start(Peer.OWNER)
        self.assertEqual(self.send("GET", "/", HTML, "Sec-Fetch-Site: cross-site").code, 200)

    def test_separate_controllers_own_name_allows_only_reading(self):
        self.start(Peer.OWNER, advertised="head")
        self.assertEqual((self.list_readable(host="head"), self.list_allowed_actions(host="head")), ([*READS, "/"], []))

    def test_name_of_a_jobs_endpoint_allows_actions(self):
        self.start(Peer.OWNER, job=JOB, own_names=("head",))
        self.assertEqual(self.list_allowed_actions(host="head"), ACTIONS)

    def test_owners_proxy_does_not_pass_on_its_rights(self):
        self.start(Peer.OWNER)
        self.assertEqual(self.list_readable("X-Forwarded-For: 10.0.0.9"), [])

        self.start(Peer.OWNER, proxies=(ip_network("127.0.0.1/32"),))
        header = b"PROXY TCP4 127.0.0.1 127.0.0.1 40000 29500\r\n"
        self.assertEqual((self.list_readable(prefix=header), self.list_allowed_actions(prefix=header)), ([], []))

        for fields in ({}, {"job": JOB}):
            self.start(Peer.OWNER, loopback_needs_token=True, **fields)
            self.assertEqual((self.list_readable(), self.list_allowed_actions()), ([], []))

    def test_refusal_does_not_call_an_unidentified_user_another_user(self):
        self.start(Peer.UNKNOWN, token=TOKEN)
        for request in (("GET", "/run.json"), ("POST", "/abort")):
            error = json.loads(self.send(*request).body)["error"]
            self.assertIn(UNKNOWN_USER, error)
            self.assertIn("token", error)
            self.assertNotIn("another user", error)

    def test_cross_site_refusal_asks_for_the_token_only_if_it_would_help(self):
        self.start(Peer.REMOTE, token=TOKEN)
        for headers, would_help in (((), True), (("Origin: http://other.example",), False)):
            response = self.send("POST", "/abort", *headers, host="alias.example")
            self.assertIs(json.loads(response.body)["needs_token"], would_help)

    def test_check_is_open_to_those_who_could_join(self):
        hello = json.dumps(hello_to_json(make_hello(), 4)).encode()
        for peer in (Peer.OWNER, *STRANGERS):
            for fields, is_allowed in (
                ({}, peer is Peer.OWNER),
                ({"open_admission": True}, True),
                ({"token": TOKEN}, False),
            ):
                self.start(peer, **fields)
                self.assertEqual(
                    self.send("POST", "/check", body=hello).code, 200 if is_allowed else 403, (peer, fields)
                )


class OpenRouteTests(AccessTestCase):
    def test_stranger_sees_no_cause_of_a_failure(self):
        self.start(Peer.REMOTE, token=TOKEN)
        self.harness.controller.run.abort(PRIVATE, "127.0.0.1")
        self.harness.turn()
        self.assertIn(PRIVATE.encode(), self.send("GET", f"/run.json?view={KEY}").body)

        for path in (*OPEN_PATHS, "/", "/state.json?wait=", "/static/page.js"):
            self.assertEqual(self.send("GET", path).code, 503 if path == "/readyz" else 200, path)
            self.assertNotIn(PRIVATE.encode(), self.data, path)
        for method, path in (*ROUTES, ("GET", "/unknown"), ("PUT", "/")):
            for headers in ((), (HTML,)):
                self.send(method, path, *headers)
                self.assertNotIn(PRIVATE.encode(), self.data, path)
                self.assertNotIn(KEY.encode(), self.data, path)

    def test_browser_without_the_key_gets_an_explanation(self):
        self.start(Peer.OWNER)
        response = self.send("GET", "/", HTML, host="<b>")
        self.assertEqual((response.code, response.headers["content-type"]), (403, "text/html; charset=utf-8"))
        self.assertIn(b"?view=KEY", response.body)
        self.assertNotIn(b"<b>", response.body)


class ViewKeyTests(AccessTestCase):
    def test_key_allows_only_reading(self):
        query = f"?view={KEY}"
        for fields in CONTROLLERS:
            self.start(Peer.REMOTE, **fields)
            self.assertEqual(self.list_readable("Via: proxy", query=query, host="portal"), [*READS, "/"], fields)
            self.assertEqual(self.list_allowed_actions(f"Authorization: Bearer {KEY}", query=query), [], fields)

    def test_other_keys_are_refused(self):
        self.start(Peer.REMOTE)
        for key in ("", KEY[:-1], f"{KEY}0", "%C3%A9"):
            self.assertEqual(self.list_readable(query=f"?view={key}"), [], key)

    def test_owner_may_use_an_outdated_link(self):
        self.start(Peer.OWNER)
        self.assertEqual(self.list_readable(query="?view=ffff"), [*READS, "/"])

    def test_key_goes_into_no_cookie_or_referer(self):
        self.start(Peer.REMOTE)
        headers = self.send("GET", f"/?view={KEY}", HTML).headers
        self.assertEqual(headers["referrer-policy"], "strict-origin")
        self.assertNotIn("set-cookie", headers)

    def test_server_gives_an_embedder_its_link(self):
        self.start(Peer.REMOTE)
        self.assertEqual(self.harness.server.dashboard_url(), f"http://10.0.0.100:29500/?view={KEY}")


class TokenTests(AccessTestCase):
    def fetch_nonce(self):
        return self.send("GET", "/run.json").headers["flodl-nonce"].encode()

    def sign(self, nonce, method, target, body=b"", token=TOKEN):
        return f"Authorization: Flodl-Signature {sign_request(token, nonce, method.encode(), target.encode(), body)}"

    def test_either_token_of_a_job_allows_everything(self):
        for token in (TOKEN, JOB.operator_token):
            self.start(Peer.REMOTE, token=TOKEN, job=JOB)
            header = f"Authorization: Bearer {token.hex()}"
            self.assertEqual((self.list_readable(header), self.list_allowed_actions(header)), ([*READS, "/"], ACTIONS))

    def test_session_salt_is_no_credential_in_a_job(self):
        self.start(Peer.REMOTE, job=JOB)
        header = f"Authorization: Bearer {self.harness.controller.salt.hex()}"
        self.assertEqual((self.list_readable(header), self.list_allowed_actions(header)), ([], []))

    def test_signature_is_valid_for_one_request_to_one_controller(self):
        self.start(Peer.REMOTE, token=TOKEN)
        earlier_nonce = self.fetch_nonce()
        self.start(Peer.REMOTE, token=TOKEN)
        nonce = self.fetch_nonce()
        body = b'{"host":"a"}'
        for header in (
            self.sign(earlier_nonce, "POST", "/exclude", body),
            self.sign(nonce, "GET", "/exclude", body),
            self.sign(nonce, "POST", "/include", body),
            self.sign(nonce, "POST", "/exclude?a", body),
            self.sign(nonce, "POST", "/exclude", b'{"host":"b"}'),
            self.sign(nonce, "POST", "/exclude", body, token=bytes(16)),
            "Authorization: Flodl-Signature",
            f"Authorization: Flodl-Signature {TOKEN.hex()}",
        ):
            self.assertEqual(self.send("POST", "/exclude", header, body=body).code, 403, header)

        response = self.send("POST", "/exclude", self.sign(nonce, "POST", "/exclude", body), body=body)
        self.assertEqual((response.code, json.loads(response.body)["host"]), (200, "a"))
