"""The responses that a page from another origin may read."""

from __future__ import annotations

from flodl_tw.testing import ClockedController
from flodl_tw.web.resource import ENDPOINTS
from tests.support.http_messages import HttpResponse, build_request
from tests.support.in_memory import InMemoryTestCase, window

ALLOW = "access-control-allow-origin"
KEY = "0a1b"
STRANGER = "https://other.example"
HTML = "Accept: text/html"
REQUESTS = (
    *(tuple(endpoint.split()) for endpoint in ENDPOINTS if endpoint != "GET /state.json"),
    ("GET", "/", HTML),
    ("GET", "/static/palette.css"),
    ("GET", "/run.json?since=x"),
    ("GET", "/run.json?/state.json"),
    ("GET", "/state.json/../run.json"),
    ("GET", "/unknown"),
    ("HEAD", "/events"),
    ("HEAD", "/run.json"),
    ("PUT", "/start"),
    ("OPTIONS", "/run.json", "Access-Control-Request-Method: GET"),
    ("OPTIONS", "/abort", "Access-Control-Request-Method: POST"),
)


class CorsTests(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        self.harness = ClockedController(window(min_rank_start=2), view_key=KEY)

    def send(self, method, path, *headers):
        connection = self.harness.dial("127.0.0.1")
        connection.send(build_request(method, path, *headers))
        self.harness.turn()
        self.data = connection.received()
        return HttpResponse(self.data)

    def test_every_origin_may_read_the_state_on_each_of_its_paths(self):
        for method in ("GET", "HEAD", "OPTIONS"):
            for path in ("/state.json", "/state.json?t=1", "/", "/?t=1"):
                for headers in ((), (f"Origin: {STRANGER}",), ("Origin: null",)):
                    self.assertEqual(self.send(method, path, *headers).headers[ALLOW], "*", (method, path, headers))
                    self.assertEqual(self.data.lower().count(ALLOW.encode()), 1)

    def test_other_responses_allow_no_origin(self):
        for request in REQUESTS:
            for headers in ((), (f"Origin: {STRANGER}",), ("Origin: null",)):
                self.assertNotIn(ALLOW, self.send(*request, *headers).headers, (request, headers))

    def test_cache_cannot_confuse_the_dashboard_with_the_state(self):
        for headers in ((), (HTML,)):
            self.send("GET", "/", *headers)
            self.assertIn(b"\r\nVary: Accept\r\n", self.data)

    def test_page_that_has_the_key_may_read_the_status(self):
        for path in ("/run.json", "/events", "/store.json", "/runs"):
            self.assertEqual(self.send("GET", f"{path}?view={KEY}", f"Origin: {STRANGER}").headers[ALLOW], "*", path)
            self.assertNotIn(ALLOW, self.send("GET", f"{path}?view=ffff", f"Origin: {STRANGER}").headers, path)

    def test_unmodified_response_has_the_same_headers(self):
        etag = self.send("GET", "/run.json").headers["etag"]
        for query, expected in ((f"?view={KEY}", "*"), ("", None)):
            response = self.send("GET", f"/run.json{query}", f"If-None-Match: {etag}", f"Origin: {STRANGER}")
            self.assertEqual((response.code, response.headers.get(ALLOW)), (304, expected))

    def test_page_that_has_the_key_may_not_act(self):
        self.assertEqual(self.send("POST", f"/abort?view={KEY}", f"Origin: {STRANGER}").code, 403)
