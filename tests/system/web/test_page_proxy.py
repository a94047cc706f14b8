"""A launched job's dashboard behind a real nginx, configured by ``deploy/proxy/nginx-dashboard.conf``."""

import os
import shutil
import socket
import subprocess
import unittest
from contextlib import closing
from http.client import HTTPConnection

from flodl_tw.core.tokens import find_view_key
from tests.loopback.agents import BASE, SH
from tests.loopback.process import LOOPBACK, WAIT, until
from tests.support.ports import free_port
from tests.support.repository import DEPLOY
from tests.system.web.page import REMOTE_NAME, PageTestCase

NGINX = shutil.which("nginx", path=os.pathsep.join((BASE["PATH"], "/usr/sbin")))
# Without a master process nginx runs as the job's owner, so only the recipe withholds the owner's rights.
CONFIG = """daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    access_log access.log;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    server { listen 127.0.0.1:%d; include recipe.conf; }
}
"""


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((LOOPBACK, port)) == 0


@unittest.skipUnless(NGINX, "no nginx: apt-get install nginx")
class NginxTests(PageTestCase):
    def setUp(self):
        super().setUp()
        self.home, backend = self.create_temp_dir(), free_port()
        self.environ = BASE | {"HOME": str(self.home)}
        program = (*SH, "echo private-output; exec sleep 600")
        self.job = self.command("launch", f"--master-port={backend}", "--no-python", *program, environ=self.environ)
        self.job.wait_for_output(b"private-output")
        until(lambda: any(self.home.rglob("job.json")), "the job's record")
        self.view_key = find_view_key(self.job.wait_for_log("dashboard: ").strip())
        self.port = free_port()
        recipe = (DEPLOY / "proxy/nginx-dashboard.conf").read_text()
        (self.home / "recipe.conf").write_text(recipe.replace(":29500", f":{backend}"))
        (self.home / "nginx.conf").write_text(CONFIG % self.port)
        nginx = subprocess.Popen([NGINX, "-e", "stderr", "-p", self.home, "-c", self.home / "nginx.conf"])
        self.addCleanup(nginx.wait)
        self.addCleanup(nginx.kill)
        until(lambda: is_listening(self.port), "nginx")

    def request(self, method, path, **headers):
        with closing(HTTPConnection(LOOPBACK, self.port, timeout=WAIT)) as connection:
            connection.request(method, f"/flodl/{path}", headers=headers)
            response = connection.getresponse()
            return response.status, response.read()

    def enter_token(self, token):
        self.wait_for_text("owner", "dialog[open]")
        self.browser.driver.find_element("css selector", "dialog[open] .secret").send_keys(token + "\n")

    def test_visitors_get_no_logs_actions_or_arguments(self):
        for path in ("logs", "stacks", "abort", "restart", "exclude"):
            for host in ("localhost", REMOTE_NAME):
                self.assertEqual(self.request("POST", path, Host=host)[0], 403)
        for path in ("", "run.json", "runs"):
            self.assertEqual(self.request("GET", path, Accept="text/html", Host="localhost")[0], 403)
            status, body = self.request("GET", f"{path}?view={self.view_key}", Accept="text/html")
            self.assertEqual(status, 200)
            self.assertNotIn(b"private-output", body)

    def test_owner_follows_the_instructions_and_sees_the_final_state(self):
        self.show(f"{REMOTE_NAME}:{self.port}/flodl", self.view_key)
        self.browser.run("document.getElementById('logs-0').click()")
        self.enter_token("0" * 32)
        self.wait_for_text("token is wrong", "#inspector")
        token = subprocess.check_output([*SH, self.text("#inspector pre")], env=self.environ, text=True).strip()
        command = self.command(*self.text("#inspector pre:last-child").split()[1:], environ=self.environ)
        command.wait_for_output(b"private-output")
        self.enter_token(token)
        self.wait_for_text("private-output", "#inspector .content")
        foreign = self.request("POST", "stacks", Authorization=f"Bearer {token}", Origin="http://other.example")
        self.assertEqual(foreign[0], 403)
        self.browser.run("inspector.close()")
        self.click("#abort")
        self.click("dialog[open] [type=submit]")
        self.enter_token(token)
        self.wait_for_text("final state", "#live")
        self.assertEqual(self.text("#legend"), "1 stopped")
        self.assertNotIn(token, (self.home / "access.log").read_text() + self.job.err)

    def test_gateway_error_reads_as_no_connection(self):
        self.show(f"{LOOPBACK}:{self.port}/flodl", self.view_key)
        self.job.process.kill()
        self.wait_for_text("No connection", "#live")
        self.assertEqual(self.text("h1"), "Disconnected")
        self.assertFalse(self.browser.run("return abort.checkVisibility()"))
