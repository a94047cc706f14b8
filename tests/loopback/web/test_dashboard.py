"""The dashboard's routes on a real controller. ``tests/system/web`` opens the page in a browser."""

import json
import re

from tests.loopback.process import ProcessTestCase
from tests.support.http_messages import HttpResponse


class DashboardTests(ProcessTestCase):
    def setUp(self):
        self.controller = self.start("--target-ranks", "2")
        self.admit_host(self.controller, "gpu-a")

    def get(self, path, accept="*/*"):
        response = HttpResponse(self.controller.http(f"GET {path} HTTP/1.0\r\nAccept: {accept}\r\n\r\n".encode()))
        self.assertEqual(response.code, 200, path)
        return response.body.decode()

    def test_page_and_every_file_that_it_loads_are_served(self):
        pending, served = set(re.findall(r"static/([\w.-]+)", self.get("/", "text/html"))), set()
        while pending:
            served.add(name := pending.pop())
            pending |= set(re.findall(r'from "\./([\w.-]+)"', self.get(f"/static/{name}"))) - served
        self.assertLessEqual({"page.css", "page.js", "hosts.js"}, served)

    def test_data_routes_show_the_joined_host(self):
        (member,) = json.loads(self.get("/run.json"))["members"]
        self.assertEqual(member["host"], "gpu-a")
        self.assertRegex(self.get("/metrics"), r"(?m)^flodl_\w*hosts\S* 1\.0$")
