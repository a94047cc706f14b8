"""The dashboard in a real Chromium, while a job prints, fails, stops or loses a host."""

from __future__ import annotations

import signal
from urllib.parse import urljoin

from flodl_tw.core.tokens import find_view_key
from tests.loopback.agents import SH
from tests.loopback.process import LOOPBACK, Client, until
from tests.support.failover import ENVIRON, FailoverTestCase
from tests.support.ports import free_port
from tests.system.web.page import PageTestCase

PRINTER = "n=0; while :; do n=$((n+1)); seq $((n*40)) $((n*40+39)); sleep 0.5; done"


class UpdateTestCase(PageTestCase):
    def launch_job(self, *argv):
        """Start a job whose ranks print "up", and open its page."""
        port = free_port()
        job = self.command("launch", f"--master-port={port}", *argv)
        job.wait_for_output(b"up")
        self.show(f"{LOOPBACK}:{port}")
        return job

    def wait_for_change(self, selector):
        before = self.text(selector)
        until(lambda: self.text(selector) != before, f"a change in {selector}")

    def read_color(self, selector):
        script = "return getComputedStyle(document.querySelector(arguments[0])).getPropertyValue('--color')"
        return self.browser.run(script, selector)


class EndTests(UpdateTestCase):
    def assert_no_internal_error(self, command):
        self.assertNotRegex(command.err, "Unhandled|internal error")

    def launch_script(self, ending):
        """Start two ranks that run ``ending`` once the returned file exists."""
        flag = self.create_temp_dir() / "end"
        script = flag.with_name("train.py")
        wait = f"while not os.path.exists({str(flag)!r}): time.sleep(0.05)"
        script.write_text(f"import os, time\nprint('up')\n{wait}\n{ending}\n")
        self.launch_job("--nproc-per-node=2", str(script))
        self.wait_for_text("up", "#output")
        return flag

    def test_last_lines_reach_the_page_and_an_open_log(self):
        flag = self.launch_script("print('bye', os.environ['RANK'])")
        self.click("#logs-1")
        self.wait_for_text("up", "#inspector")
        flag.touch()
        self.wait_for_text("final state", "#live")
        self.assertRegex(self.text("#output"), r"bye 0\s+Round 0 on [^ ]+$")
        self.assertIn("bye 1", self.text("#inspector"))

    def test_traceback_of_the_failed_rank_reaches_the_page_and_closes_the_abort_dialog(self):
        flag = self.launch_script("if os.environ['RANK'] == '0': time.sleep(600)\nraise ValueError('a\\u200db\\nc')")
        self.click("#abort")
        flag.touch()
        self.wait_for_text("final state", "#live")
        self.assertRegex(self.text("#output"), r"(?s)^Output of rank 1.*Traceback.*ValueError: a\u200db\nc")
        self.assertIn("ValueError: a\u200db\nc", self.text("#details"))
        self.assertEqual(self.text("dialog[open]"), "")

    def test_page_that_the_user_leaves_closes_its_stream(self):
        self.launch_script("")
        self.browser.run("AbortController.prototype.abort = () => sessionStorage.setItem('aborted', 'yes')")
        self.browser.driver.get(urljoin(self.browser.driver.current_url, "healthz"))
        self.assertEqual(self.browser.run("return sessionStorage.getItem('aborted')"), "yes")

    def test_interrupted_job_keeps_its_world_and_has_one_result(self):
        job = self.launch_job("--nproc-per-node=2", "--max-restarts=1", "--no-python", *SH, "echo up; exec sleep 600")
        self.wait_for_text("Stack", "#ranks")
        job.send_signal(signal.SIGINT)
        self.wait_for_text("final state", "#live")
        self.assertEqual((self.text("h1"), self.text("#legend")), ("Interrupted", "1 stopped"))
        self.assertRegex(self.text("#figures"), r"^ranks\s+2\s+host\s+1\s")
        self.assertEqual(self.text("#ranks tbody").count("stopped"), 2)
        self.assertIn("the run was interrupted", self.text("#events"))
        self.assertNotIn("failed", self.text("body"))


class PrintingTests(UpdateTestCase, FailoverTestCase):
    def test_scroll_position_and_focus_stay(self):
        from selenium.webdriver import Keys

        # The job must outlast the abort below, because the page hides its buttons at the end.
        flag = self.create_temp_dir() / "end"
        linger = f"trap 'until [ -e {flag} ]; do sleep 0.1; done; exit 1' TERM"
        self.launch_job("--no-python", *SH, f"{linger}; echo up; {PRINTER}")
        self.wait_for_text("119", "#output")
        position = "const e = document.querySelector('.tail'); return [e.scrollTop, e.scrollHeight - e.clientHeight]"
        self.assertAlmostEqual(*self.browser.run(position), delta=1)

        self.browser.run("const tail = document.querySelector('.tail'); tail.scrollTop = 50; tail.focus()")
        self.wait_for_change("#output")
        self.assertEqual(self.browser.run(position)[0], 50)
        self.assertEqual(self.browser.run("return document.activeElement.className"), "tail")

        self.browser.run("window.opener0 = document.getElementById('logs-0'); opener0.focus()")
        self.press(Keys.ENTER)
        self.wait_for_text("119", "#inspector")
        # This changes the row in the table.
        self.browser.run("return fetch('abort', {method: 'POST'}).then(() => null)")
        self.wait_for_text("stopping", "#ranks")
        self.press(Keys.ESCAPE)
        self.assertTrue(self.browser.run("return document.activeElement === opener0"))
        flag.touch()

    def test_open_log_continues_after_a_failover(self):
        state, port = self.create_temp_dir(), free_port()
        options = ("--resume-timeout=10m", "--target-ranks=1")
        controller = self.start_controller(state, port, *options).listening()
        self.command(
            "join", f"{LOOPBACK}:{port}", "--nproc=1", "--master-addr=rank0", "--", *SH, PRINTER, environ=ENVIRON
        )
        self.show(f"{LOOPBACK}:{port}")
        self.wait_for_text("Logs", "#ranks")
        self.wait_for_text("yes", "#figures")
        self.click("#logs-0")
        self.wait_for_text("79", "#inspector")

        self.kill(controller)
        self.wait_for_text("did not respond", "#inspector")
        self.start_controller(state, port, *options)
        self.wait_for_change("#inspector .content")
        numbers = list(map(int, self.text("#inspector pre").split()))
        self.assertEqual(numbers, list(range(40, 40 + len(numbers))))
        self.assertNotIn("did not respond", self.text("#inspector"))


class HostTests(UpdateTestCase):
    def test_suspended_agent_is_not_green(self):
        controller = self.start("--target-ranks=2")
        agents = [self.join(controller.port, host, "--nproc=1", program=("sleep", "600")) for host in "ab"]
        self.show(f"{LOOPBACK}:{controller.port}")
        self.wait_for_text("2 training", "#legend")
        green = self.read_color("#summary")
        agents[1].send_signal(signal.SIGSTOP)
        self.addCleanup(agents[1].send_signal, signal.SIGCONT)
        self.wait_for_text("Degraded", "h1")
        self.assertEqual(self.text("#legend").splitlines(), ["1 not responding", "1 training"])
        self.assertRegex(self.text("#ranks tr.odd"), "b\tnot responding")
        self.assertNotIn(green, (self.read_color("#summary"), self.read_color("#grid .silent")))

    def test_window_names_the_missing_host_and_becomes_overdue(self):
        cluster = self.create_temp_dir() / "cluster.yml"
        workers = "".join(f"    - {{host: {host}, local_devices: [0]}}\n" for host in "abc")
        cluster.write_text(f"cluster:\n  controller: {{host: {LOOPBACK}}}\n  workers:\n{workers}")
        controller = self.start(f"--cluster={cluster}", "--target-ranks=4", "--join-timeout=4")
        for host in "ab":
            client = Client(controller.port)
            self.addCleanup(client.close)
            client.join(host)
        self.show(f"{LOOPBACK}:{controller.port}")
        self.wait_for_text("host 'c' is missing", "#headline")
        self.click("#grid .missing")
        self.assertRegex(self.text("#detail"), r"c\s+State\s+missing")
        self.wait_for_text("overdue", "#figures")
        self.assert_no_console_errors()


class TabTests(UpdateTestCase):
    def test_seven_tabs_follow_a_job_to_its_end(self):
        driver = self.browser.driver
        job = self.launch_job("--no-python", *SH, "echo up; exec sleep 600")
        first = driver.current_window_handle
        self.addCleanup(driver.switch_to.window, first)
        view_key = find_view_key(job.wait_for_log("dashboard: ").strip())
        tabs = []
        try:
            for _ in range(6):
                driver.switch_to.new_window("tab")
                tabs.append(driver.current_window_handle)
                self.show(self.address, view_key)
            job.send_signal(signal.SIGTERM)
            self.wait_for_text("final state", "#live")
            for tab in (first, *tabs):
                driver.switch_to.window(tab)
                self.wait_for_text("final state", "#live")
                self.assertEqual(self.text("h1"), "Interrupted")
        finally:
            for tab in tabs:
                driver.switch_to.window(tab)
                driver.close()
