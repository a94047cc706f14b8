"""The dashboard's wording, colors and layout in a real Chromium."""

from __future__ import annotations

import re
import socketserver
from threading import Lock, Thread

from flodl_tw.cli.report_html import format_html
from flodl_tw.core.wire.extensions import Present, RollCall
from flodl_tw.core.wire.messages import Abort
from flodl_tw.testing import ClockedController
from tests.loopback.process import LOOPBACK
from tests.support.displays import hang_twice, restart
from tests.support.examiner import CUDA, FULL, RESET, ExaminerTestCase
from tests.support.in_memory import MANUAL, window
from tests.support.ports import free_port
from tests.support.restarts import rounds
from tests.system.web.page import PageTestCase
from tests.unit.core.run.reporting import ReportingWorld

LOCATION = "a.py:7 in step"
LIST_COLORS = "return [...document.querySelectorAll(arguments[0])].map((e) => getComputedStyle(e).backgroundColor)"
LIST_CLIPPED = """
const width = document.documentElement.clientWidth;
const getRight = (e) => e?.getBoundingClientRect().right ?? width;
const isClipped = (e) => getRight(e) > getRight(e.closest(".body")) + 1;
const buttons = [...document.querySelectorAll("button")].filter((e) => e.checkVisibility());
return [document.documentElement.scrollWidth - width, buttons.filter(isClipped).map((e) => e.id)];
"""


class ContentTests(PageTestCase):
    def show_in_memory(self, harness: ClockedController) -> None:
        """Serve a controller whose clock stands still. Each event stream ends after the past events."""

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                if request := self.rfile.readline():
                    while self.rfile.readline().strip():
                        pass
                    with lock:
                        client = harness.dial()
                        client.send(request.replace(b"HTTP/1.1", b"HTTP/1.0") + b"Accept: text/html\r\n\r\n")
                        harness.turn()
                        response = client.received()
                        client.hang_up()
                    self.wfile.write(response)

        lock = Lock()
        server = socketserver.ThreadingTCPServer((LOOPBACK, 0), Handler)
        server.daemon_threads = True
        Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        self.addCleanup(self.browser.driver.get, "about:blank")
        self.browser.driver.get(f"http://{LOOPBACK}:{server.server_address[1]}/")
        self.wait_for_text("started", "#run")
        self.wait_for_text("Show routine events", "#events")

    def test_stall_is_described_once(self) -> None:
        self.show_in_memory(ReportingWorld().train().report(4, 3, 4, secs=65).harness)
        self.wait_for_text("no progress for", "#events")
        text = self.text("body")
        self.assertEqual([text.count(fact) for fact in (LOCATION, "on h1 has stalled", "--hang-timeout")], [1, 1, 1])
        self.assertNotIn("of host", text)

    def test_repeated_hang_is_located_once(self) -> None:
        self.show_in_memory(hang_twice().harness)
        self.wait_for_text("the run has failed", "#events")
        self.assertEqual(self.text("body").count(LOCATION), 1)
        self.assertRegex(self.text("#figures"), r"\brestart\s+1\b")
        self.click("#rounds summary")
        self.assertIn(LOCATION, self.text("#rounds"))

    def test_healthy_job_has_one_word_and_no_routine_details(self) -> None:
        self.show_in_memory(ReportingWorld().train().harness)
        self.assertEqual(self.text("h1"), "Training")
        self.assertNotRegex(self.text("body"), r"progressing|running|quorum|digest|\d open")

    def test_restart_has_one_word(self) -> None:
        self.show_in_memory(restart(ReportingWorld(5, restarts=2).train().report(4, 3, 4, secs=8)).harness)
        self.assertEqual((self.text("h1"), self.text("#legend")), ("Restarting", "3 restarting"))
        self.assertNotRegex(self.text("#ranks"), r"\bstarting")

    def test_hang_stays_located_after_a_restart(self) -> None:
        self.show_in_memory(restart(ReportingWorld(5, restarts=2).train().report(4, 3, 4, secs=8)).train().harness)
        self.assertIn("making progress after 1 restart", self.text("#headline"))
        self.assertIn(LOCATION, self.text("#rounds"))
        self.assertRegex(self.text("#figures"), r"\brestart left\s+1\b")

    def test_host_fault_is_shown_once_and_blames_only_its_host(self) -> None:
        for restarts, legend in ((0, ["1 failed", "1 stopped", "1 spare"]), (1, ["1 quarantined", "2 training"])):
            hosts = ExaminerTestCase()
            hosts.form(rounds(2, restarts=restarts, spare_ranks=1))
            hosts.changes.update(a=(FULL,), b=(RESET,))
            hosts.crash(CUDA)
            self.show_in_memory(hosts.harness)
            self.wait_for_text("b reported a problem", "#events")
            text = self.text("body")
            self.assertEqual(
                [text.count(fact) for fact in ("on b needs a reset", "on a is full", CUDA.message)], [1] * 3, text
            )
            self.assertEqual(self.text("#legend").splitlines(), legend)
            self.assertNotIn("failed", self.text("#ranks tbody tr"))

    def test_title_and_labels_before_the_start(self) -> None:
        harness = ClockedController(window(min_rank_start=2, start_mode=MANUAL))
        harness.dial().join(host="a")
        harness.turn()
        self.show_in_memory(harness)
        self.assertEqual(self.browser.driver.title, "1 of 2 ranks, waiting · flodl")
        self.assertRegex(self.text("#figures"), r"^rank joined\s+1\s+host\s+1\s")
        self.assertEqual(self.browser.run("return grid.firstChild.title"), "a, rank 0, joined")
        self.assertEqual(self.browser.run("return document.querySelectorAll('#window svg').length"), 0)

    def test_join_chart_spans_the_joins(self) -> None:
        harness = ClockedController(window(start_mode=MANUAL))
        harness.clock.advance(100)
        for number in range(4):
            harness.dial().join(host=f"h{number}")
            harness.clock.pump([0, 0.2])
        self.show_in_memory(harness)
        self.assertEqual(self.browser.driver.title, "4 ranks, staging · flodl")
        path = self.browser.run("return document.querySelector('#window .line').getAttribute('d')")
        self.assertEqual(re.findall(r"H(\d+)\.\dV", path), ["20", "140", "260", "380"])

    def test_successful_run_has_the_result_of_the_report(self) -> None:
        world = ReportingWorld().train()
        for rank, host in enumerate(world.hosts):
            host.send(host.talk.encode_exit(rank, 0))
        for _ in range(3):
            world.harness.turn()
            for host in world.hosts:
                for message in host.messages():
                    if isinstance(message, RollCall):
                        host.send(host.talk.encode_extension(Present(message.id)))
                    elif isinstance(message, Abort):
                        host.hang_up()
        self.show_in_memory(world.harness)
        self.assertEqual((self.text("h1"), self.browser.driver.title), ("Succeeded", "succeeded · flodl"))

    def test_timeline_matches_the_report(self) -> None:
        harness, path = hang_twice().harness, self.create_temp_dir() / "report.html"
        path.write_text(format_html(harness.controller.reporter.build(harness.clock.seconds())))
        self.addCleanup(self.browser.command, "Emulation.setEmulatedMedia", features=[])

        def describe() -> list[object]:
            found: list[object] = [self.text(".keys").splitlines()]
            for theme in ("light", "dark"):
                self.browser.command(
                    "Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": theme}]
                )
                found.append(self.browser.run(LIST_COLORS, ".strip span"))
                found.append(self.browser.run("return getComputedStyle(document.body).color"))
            return found

        self.browser.driver.get(path.as_uri())
        expected = describe()
        self.assertGreaterEqual(len(set(expected[1])), 3)
        self.show_in_memory(harness)
        self.assertEqual(describe(), expected)

    def test_stack_omits_the_frames_of_importlib(self):
        port, directory = free_port(), self.create_temp_dir()
        (directory / "train.py").write_text("import slow")
        (directory / "slow.py").write_text("import time; print('up'); time.sleep(600)")
        self.command("launch", f"--master-port={port}", str(directory / "train.py")).wait_for_output(b"up")
        self.show(f"{LOOPBACK}:{port}")
        self.wait_for_text("Stack", "#ranks")
        self.click("#stacks-0")
        self.wait_for_text("slow.py", "#inspector")
        self.assertNotIn("frozen importlib", self.text("#inspector"))

    def test_long_host_name_clips_no_button(self) -> None:
        port = free_port()
        argv = (f"--master-port={port}", f"--host={'W' * 200}", "--no-python", "sh", "-c", "echo up; exec sleep 600")
        self.command("launch", *argv).wait_for_output(b"up")
        self.show(f"{LOOPBACK}:{port}")
        self.wait_for_text("not monitored", "#ranks")
        self.addCleanup(self.browser.command, "Emulation.clearDeviceMetricsOverride")
        for width in (*range(390, 1400, 30), 1024, 2200):
            self.browser.command(
                "Emulation.setDeviceMetricsOverride", width=width, height=800, deviceScaleFactor=1, mobile=False
            )
            self.assertEqual(self.browser.run(LIST_CLIPPED), [0, []], width)
        self.click("#logs-0")
        self.wait_for_text("Round 0 on W", "#inspector")
