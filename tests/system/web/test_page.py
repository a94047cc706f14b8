"""The dashboard in a real Chromium."""

from __future__ import annotations

import contextlib
import os
import socket
from threading import Thread
from typing import Any

from flodl_tw.core.wire.messages import Accept, Reject
from tests.loopback.process import LOOPBACK, Client, Twistd
from tests.support.ports import free_port
from tests.system.web.page import REMOTE_NAME, PageTestCase

TOKEN = "00112233445566778899aabbccddeeff"
RECORD_BODIES = """
const original = fetch;
window.bodies = [];
window.fetch = (path, options) => (options?.body && bodies.push(options.body), original(path, options));
"""


class InterruptibleProxy:
    """A TCP proxy that drops all connections between ``cut`` and ``restore``."""

    def __init__(self, port: int) -> None:
        self._backend = (LOOPBACK, port)
        self.traffic = bytearray()
        self._is_up = True
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server((LOOPBACK, 0))
        self.port: int = self._listener.getsockname()[1]
        Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                if not self._is_up:
                    near.close()
                    continue
                far = socket.create_connection(self._backend)
                self._sockets += (near, far)
                for pair in ((near, far), (far, near)):
                    Thread(target=self._forward, args=pair, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                self.traffic += data
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def cut(self) -> None:
        self._is_up = False
        while self._sockets:
            with contextlib.suppress(OSError):
                self._sockets.pop().shutdown(socket.SHUT_RDWR)

    def restore(self) -> None:
        self._is_up = True

    def close(self) -> None:
        self.cut()
        self._listener.close()


class BrowserTests(PageTestCase):
    def start_and_show(self, *options: str, after_run: str = "hold") -> Twistd:
        controller = self.launch("--after-run", after_run, *options).listening()
        self.show(f"{LOOPBACK}:{controller.port}")
        return controller

    def join_host(self, port: int, host: str, **fields: Any) -> Client:
        client = Client(port)
        self.addCleanup(client.close)
        self.assertIsInstance(client.join(host, **fields), Accept | Reject)
        return client

    def test_host_that_prevents_failover_is_named(self) -> None:
        environ = {"FLODL_JOIN_TOKEN": "5a" * 16}
        controller = self.start("--resume-timeout=60", "--target-ranks=1", port=free_port(), environ=environ)
        self.connect_client(controller, token=b"Z" * 16).join("old-agent")
        self.show(f"{LOOPBACK}:{controller.port}")
        self.wait_for_text("'old-agent' must join", "#troubles")
        self.assertRegex(self.text("#figures"), r"(?i)resumable\s+no")
        self.assert_no_console_errors()

    def test_rank_output_needs_the_token_and_stays_text(self) -> None:
        token = self.create_temp_dir() / "token"
        token.touch(0o600)
        token.write_text(TOKEN)
        controller = self.start("--target-ranks=1", f"--token-file={token}")
        program = ("sh", "-c", "echo '<img src=x>'; exec sleep 600")
        self.command("join", f"{LOOPBACK}:{controller.port}", "--nproc=1", f"--token-file={token}", "--", *program)
        self.show(f"{REMOTE_NAME}:{controller.port}", controller.read_view_key())
        self.wait_for_text("not monitored", "#progress")
        self.wait_for_text("Enter the token", "#output")
        self.assertNotIn("<img", self.text("body"))
        self.click("#output button")
        self.wait_for_text("Token", "#inspector")
        self.browser.driver.find_element("css selector", "#inspector .secret").send_keys(TOKEN + "\n")
        self.wait_for_text("<img src=x>", "#inspector pre")
        self.wait_for_text("<img src=x>", "#output pre")
        self.assertEqual(self.browser.run("return document.images.length"), 0)

    def test_page_needs_the_key_of_the_current_controller(self) -> None:
        port = free_port()
        controller = self.start(port=port)
        self.browser.driver.get(f"http://{REMOTE_NAME}:{port}/")
        self.wait_for_text("needs the key", "h1")
        self.show(f"{REMOTE_NAME}:{port}", controller.read_view_key())
        link = self.browser.run("return document.querySelector('footer a').href")
        self.assertEqual(link, f"http://{REMOTE_NAME}:{port}/state.json?view={controller.read_view_key()}")

        controller.process.kill()
        controller.wait()
        self.start(port=port)
        self.wait_for_text("Another controller now has this port", "#live")

    def test_page_follows_rank_0_and_asks_only_for_new_bytes(self) -> None:
        port, flag = free_port(), self.create_temp_dir() / "more"
        script = f"seq 20; echo up $RANK; until [ -e {flag} ]; do sleep 0.1; done; echo more $RANK; exec sleep 600"
        argv = (f"--master-port={port}", "--nproc-per-node=2", "--no-python", "sh", "-c", script)
        self.command("launch", *argv).wait_for_output(b"up 0")
        self.show(f"{LOOPBACK}:{port}")
        self.wait_for_text("up 0", "#output")
        self.browser.run(RECORD_BODIES)
        flag.touch()
        self.wait_for_text("more 0", "#output")
        self.assertEqual(self.text("#output pre").splitlines(), [*map(str, range(1, 21)), "up 0", "more 0"])
        for body in self.browser.run("return bodies"):
            self.assertRegex(body, r'^{"rank":0,"offsets":{"\w+/0":[1-9]\d*}}$')
        self.assert_no_console_errors()

    def test_page_shows_the_steps_and_replaces_a_progress_bar(self) -> None:
        port, flag = free_port(), self.create_temp_dir() / "more"
        script = rf"""
            write() {{ printf '{{"step":%d,"start_step":%d,"saved_step":%d,"total_steps":100}}' $@; }}
            [ $TORCHELASTIC_RESTART_COUNT = 0 ] && write 33 0 20 > $FLODL_TW_STEP_FILE && exit 1
            printf 'loss\n\r21/100'
            until [ -e {flag} ]; do sleep 0.1; done
            printf '\r50/100'
            write 50 20 40 > $FLODL_TW_STEP_FILE
            exec sleep 600
        """
        argv = (f"--master-port={port}", "--max-restarts=1", "--no-python", "sh", "-c", script)
        self.command("launch", *argv).wait_for_output(b"21/100")
        self.show(f"{LOOPBACK}:{port}")
        self.wait_for_text("21/100", "#output")
        flag.touch()
        self.wait_for_text("50/100", "#output")
        self.assertEqual(self.text("#output pre").splitlines(), ["loss", "50/100"])
        self.wait_for_text("Step 50 of 100 (50%)", "#steps")
        self.assertRegex(
            self.text("#steps"), r"(?s)saved at step 40, .* ago.*began at step 20.*restarts undid 13 steps"
        )
        self.assertIn("from step 0 to 33", self.text("#rounds"))
        self.assertEqual(self.text("h1"), "Training")
        self.assertIn("training", self.text("#phases"))
        self.assertNotIn("longest pause", self.text("#figures"))
        styles = self.browser.run("return [...document.querySelector('.meter').children].map(e => e.style.cssText)")
        self.assertEqual(styles, ["width: 50%;", "left: 40%;"])
        self.assert_no_console_errors()

    def test_failed_job_leaves_its_final_state(self) -> None:
        port, flag = free_port(), self.create_temp_dir() / "fail"
        program = ("sh", "-c", f"echo up; until [ -e {flag} ]; do sleep 0.1; done; exit 3")
        job = self.command("launch", f"--master-port={port}", "--max-restarts=1", "--no-python", *program)
        job.wait_for_output(b"up")
        self.show(f"{LOOPBACK}:{port}")
        self.click("#grid > div")
        flag.touch()
        self.wait_for_text("final state", "#live")
        self.assertEqual((self.text("h1"), self.text("#legend")), ("Failed", "1 failed"))
        self.assertRegex(self.text("#rounds"), "Round 0 failed after .* code 3")
        self.assertRegex(self.text("#run"), "job .* started ")
        self.assertNotRegex(self.text("body"), "Dataset|Protocol|libtorch|--after-run|not updating")

    def test_visible_gpus_are_queried_only_for_an_open_page(self) -> None:
        port, tool = free_port(), self.create_temp_dir() / "nvidia-smi"
        rows = "0, GPU-a, 1, 1, 1, Hidden\n1, GPU-b, 97, 40960, 81920, H100\n2, GPU-c, [N/A], [N/A], [N/A], A, B"
        tool.write_text(f"#!/bin/sh\ncase $2 in *utilization*) touch $0.ran; echo '{rows}';; esac\n")
        tool.chmod(0o755)
        environ = {"PATH": f"{tool.parent}:{os.defpath}", "CUDA_VISIBLE_DEVICES": "1,GPU-c"}
        argv = (f"--master-port={port}", "--host=n", "--no-python", "sh", "-c", "echo up; exec sleep 600")
        self.command("launch", *argv, environ=environ).wait_for_output(b"up")
        self.assertFalse(tool.with_suffix(".ran").exists())
        self.show(f"{LOOPBACK}:{port}")
        self.wait_for_text("H100", "#gpus")
        self.assertRegex(self.text("#gpus tbody"), r"^n\t1\t97%\t40.0 GiB of 80.0 GiB\tH100\nn\t2\t\D\t\D\tA, B$")

    def test_page_follows_a_run_from_first_join_to_host_failure(self) -> None:
        controller = self.start_and_show("--min-rank-start", "2", "--start", "manual")
        self.wait_for_text("Waiting", "h1")
        self.assertFalse(
            self.browser.run("return document.getElementById('start').checkVisibility({}) && !start.disabled")
        )
        first = self.join_host(controller.port, "gpu-a", nccl_version=(2, 23, 4))
        self.wait_for_text("gpu-a", "#grid")
        self.join_host(controller.port, "gpu-b", nccl_version=(2, 21, 5))
        self.wait_for_text("gpu-b", "#troubles")
        self.wait_for_text("libtorch with NCCL 2.23 on gpu-b", "#troubles")
        self.wait_for_text("≠ 2.21", "#facts")
        self.join_host(controller.port, "gpu-c", nccl_version=(2, 23, 4))
        self.wait_for_text("Staging", "h1")
        self.click("#start")
        self.click("dialog [type=submit]")
        self.wait_for_text("Training", "h1")
        # These agents have not sent CanRestart.
        self.assertEqual(self.browser.run("return [restart.disabled, abort.disabled]"), [True, False])
        first.close()
        self.wait_for_text("Failed", "h1")
        self.wait_for_text("--after-run rearm", "#troubles")
        self.wait_for_text("gpu-a", "#headline")
        self.wait_for_text("gpu-a", "#troubles")
        self.assert_no_console_errors()

    def test_page_reconnects_without_missing_events(self) -> None:
        controller = self.launch("--min-rank-start", "9").listening()
        proxy = InterruptibleProxy(controller.port)
        self.addCleanup(proxy.close)
        self.show(f"{LOOPBACK}:{proxy.port}")
        self.join_host(controller.port, "gpu-1")
        self.wait_for_text("Show routine events", "#events")
        self.assertNotIn("join window", self.text("#events"))
        self.click("#events input")
        self.wait_for_text("'gpu-1'", "#events")
        self.assertIn(b"accept: text/event-stream\r\n", proxy.traffic.lower())  # jupyter-server-proxy needs it.
        proxy.cut()
        self.wait_for_text("No connection since", "#live")
        for host in ("gpu-2", "gpu-3"):
            self.join_host(controller.port, host)
        proxy.restore()
        self.wait_for_text("live", "#live")
        self.wait_for_text("gpu-3", "#grid")
        self.wait_for_text("'gpu-3'", "#events")
        lines = self.browser.run("return [...document.querySelectorAll('#events li')].map((line) => line.innerText)")
        hosts = [line.partition("joined: ")[2].partition(" from")[0] for line in lines if "joined: " in line]
        self.assertEqual(hosts, ["'gpu-3'", "'gpu-2'", "'gpu-1'"])

    def test_next_run_shows_the_previous_result(self) -> None:
        controller = self.start_and_show("--target-ranks", "1", after_run="rearm")
        host = self.join_host(controller.port, "gpu-a")
        self.wait_for_text("Training", "h1")
        host.exit_all(3)
        host.close()
        self.wait_for_text("Waiting", "h1")
        self.wait_for_text("rank 0 on gpu-a exited with code 3", "#troubles")
        self.wait_for_text("flodl-tw join", "#join")

        host = self.join_host(controller.port, "gpu-a")
        self.wait_for_text("Training", "h1")
        self.assertRegex(self.text("#previous"), r"Previous run \w+ failed: rank 0 on gpu-a exited with code 3")
        self.click("#abort")
        host.exit_all(0)
        host.close()
        self.wait_for_text("succeeded", "#previous")
        # Confirming would now abort the next run.
        self.assertEqual(self.text("dialog[open]"), "")

    def test_token_is_requested_but_never_stored(self) -> None:
        controller = self.launch("--min-rank-start", "9", environ={"FLODL_JOIN_TOKEN": TOKEN}).listening()
        self.show(f"{REMOTE_NAME}:{controller.port}", controller.read_view_key())
        self.click("#abort")
        self.click("dialog [type=submit]")
        self.wait_for_text("Token", "dialog")
        self.browser.driver.find_element("css selector", "dialog .secret").send_keys(TOKEN)
        self.click("dialog [type=submit]")
        self.wait_for_text("Aborted", "#answer")
        self.wait_for_text("by the operator", "#headline")
        self.assertEqual(self.text("h1"), "Aborted")
        kept = (
            "[location.href, document.cookie, localStorage.length, sessionStorage.length, document.forms[0][1].value]"
        )
        link = f"http://{REMOTE_NAME}:{controller.port}/?view={controller.read_view_key()}"
        self.assertEqual(self.browser.run(f"return {kept}"), [link, "", 0, 0, ""])

    def test_host_strings_are_escaped_and_do_not_overflow(self) -> None:
        controller = self.start_and_show("--min-rank-start", "9")
        self.browser.command(
            "Emulation.setDeviceMetricsOverride", width=390, height=800, deviceScaleFactor=1, mobile=True
        )
        self.addCleanup(self.browser.command, "Emulation.clearDeviceMetricsOverride")
        evil = "<img src=x onerror=alert(1)>" + "W" * 200
        self.join_host(controller.port, evil, libtorch=evil, gpus=(evil,))
        self.wait_for_text("<img src=x", "#grid")
        self.browser.driver.find_element("css selector", "#grid > div").click()
        self.wait_for_text("Address", "#detail")
        self.assertEqual(
            self.browser.run("return [document.images.length, document.documentElement.scrollWidth]"), [0, 390]
        )
        self.assert_no_console_errors()

    def test_keys_open_a_host_move_to_another_and_close_it(self) -> None:
        from selenium.webdriver import Keys

        controller = self.start_and_show("--min-rank-start", "9")
        for host in ("gpu-a", "gpu-b", "gpu-c"):
            self.join_host(controller.port, host)
        self.wait_for_text("gpu-c", "#grid")
        self.browser.run("document.querySelector('#grid [tabindex=\"0\"]').focus()")
        self.press(Keys.ENTER)
        self.wait_for_text("gpu-a", "#detail")
        self.press(Keys.ARROW_RIGHT, Keys.ARROW_RIGHT)
        self.wait_for_text("gpu-c", "#detail")
        self.press(Keys.ESCAPE)
        self.assertFalse(self.browser.run("return detail.checkVisibility()"))
        self.assertIn("gpu-c", self.browser.run("return document.activeElement.ariaLabel"))
