"""Capture dashboard screenshots in ``docs/screenshots``, or measure the dashboard's browser CPU usage.

Uses a real controller with an adjustable clock and simulated hosts. Requires chromium and chromium-driver.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import urljoin
from urllib.request import urlopen

from twisted.internet.defer import ensureDeferred
from twisted.internet.endpoints import TCP4ServerEndpoint
from twisted.internet.threads import blockingCallFromThread

from benchmarks.shared import BenchmarkParser, find_torch, raise_descriptor_limit
from flodl_tw import ControllerServer, ControllerSettings
from flodl_tw.core.store.wire import Opcode
from flodl_tw.core.wire.extensions import CanRestart, Ready, RoundEnded
from tests.loopback.agents import Command
from tests.loopback.process import Client, until
from tests.support.browser import Browser
from tests.unit.core.store.queries import HELLO, many, q

SCREENSHOTS = Path(__file__).parent.parent / "docs" / "screenshots"
START_TIME = 1_765_940_400.0
"""Fixed wall-clock time for screenshots (03:00 UTC)."""
TOKEN = bytes.fromhex("00112233445566778899aabbccddeeff")
WIDE, PHONE = (1280, 800), (390, 844)


class Scenario:
    """A controller in this process, with its reactor in another thread, and the hosts that have joined it."""

    def __init__(self, reactor: Any, token: bytes | None = None, **options: object) -> None:
        self._token = token
        self._reactor = reactor
        self._began = time.monotonic()
        self._skipped = 0.0
        reactor.seconds = self._seconds
        named = {name.replace("_", "-"): value for name, value in options.items()}
        settings = replace(ControllerSettings.from_options(named), token=token, advertised="head.example")
        self.server = self.call(lambda: ensureDeferred(self._serve(settings)))
        self.hosts: dict[str, Client] = {}
        self.url = f"http://127.0.0.1:{self.server.port}/"
        self.raw_sockets: list[socket.socket] = []

    def _seconds(self) -> float:
        return time.monotonic() + self._skipped

    async def _serve(self, settings: ControllerSettings) -> ControllerServer:
        endpoint = TCP4ServerEndpoint(self._reactor, 0, interface="127.0.0.1")
        server = ControllerServer(self._reactor, settings, endpoint)
        server.controller.journal.wall_clock = lambda: START_TIME + self._seconds() - self._began
        server.startService()
        await server.when_listening()
        return server

    def call(self, function: Callable[[], Any]) -> Any:
        """Call ``function`` in the reactor thread and return its result."""
        return blockingCallFromThread(self._reactor, function)

    def advance(self, secs: float) -> None:
        """Advance the controller's clock."""
        self.call(lambda: None)
        self._skipped += secs
        self.call(lambda: None)

    def join(self, host: str, devices: int = 8, **fields: Any) -> Client:
        """Attempt to join a host."""
        number = int(host.rpartition("-")[2]) + 1
        source = f"127.{number >> 16}.{number >> 8 & 255}.{number & 255}"
        client = Client(self.server.port, token=self._token, source=source)
        data, model = bytes.fromhex("ab12cd34" * 8), bytes.fromhex("77aa01ff" * 8)
        client.join(host, devices, **{"nccl_version": (2, 23, 4), "dataset_sig": data, "model_sig": model, **fields})
        self.hosts[host] = client
        return client

    def fill(self, hosts: int, interval: float = 3.0, **fields: Any) -> None:
        """Join hosts sequentially, ``interval`` seconds apart."""
        for number in range(1, hosts + 1):
            self.advance(interval)
            self.join(f"gpu-{number:02}", **fields)

    def wait_for_training(self) -> None:
        until(lambda: self.server.state()["phase"] == "training", "a world")

    def send_can_restart(self, clients: Iterable[Client]) -> None:
        """Read each host's WorldFormed and reply with CanRestart."""
        for client in clients:
            client.next()
            client.socket.sendall(client.protocol.encode_extension(CanRestart()))

    def send_raw(self, data: bytes) -> socket.socket:
        """Open a connection and send ``data``."""
        sock = socket.create_connection(("127.0.0.1", self.server.port))
        sock.sendall(data)
        self.raw_sockets.append(sock)
        return sock

    def close(self) -> None:
        for connection in (*self.hosts.values(), *self.raw_sockets):
            connection.close()
        self.call(self.server.stopService)


def refused(reactor: Any) -> Scenario:
    """Simulate two NCCL version mismatches and a port scan, with no quorum."""
    scenario = Scenario(reactor, min_rank_start=64, target_ranks=64, token=TOKEN)
    scenario.fill(6)
    for host in ("gpu-07", "gpu-08"):
        scenario.advance(4)
        scenario.join(host, nccl_version=(2, 21, 5))
    for _ in range(40):
        scenario.send_raw(b"SSH-2.0-Go\r\n")
    scenario.advance(31)
    return scenario


def training(reactor: Any) -> Scenario:
    """Simulate a healthy run."""
    scenario = Scenario(reactor, min_rank_start=64, target_ranks=64)
    scenario.fill(8)
    scenario.wait_for_training()
    scenario.send_can_restart(scenario.hosts.values())
    scenario.advance(7300)
    return scenario


def lost(reactor: Any) -> Scenario:
    """Simulate a host failure that ends the run."""
    scenario = training(reactor)
    scenario.hosts["gpu-04"].socket.shutdown(socket.SHUT_RDWR)
    return scenario


def late(reactor: Any) -> Scenario:
    """Simulate ranks waiting in the store for a straggler."""
    scenario = Scenario(reactor, min_rank_start=16, target_ranks=16)
    scenario.fill(4, devices=4)
    scenario.send_can_restart(scenario.hosts.values())
    for rank in range(15):
        client = scenario.send_raw(HELLO + q(Opcode.ADD, b"init/", 1))
        client.sendall(many(Opcode.WAIT, b"/default_pg/0//cpu//0/13") if rank != 13 else b"")
    until(lambda: len(scenario.server.front) > 18, "the ranks")
    scenario.advance(42)
    return scenario


def staging(reactor: Any) -> Scenario:
    """Simulate a quorum awaiting a manual start."""
    scenario = Scenario(reactor, min_rank_start=32, start="manual")
    scenario.fill(5)
    scenario.advance(20)
    return scenario


def rounds(reactor: Any) -> Scenario:
    """Simulate a failed host replaced by one of two spares."""
    scenario = Scenario(reactor, min_rank_start=64, target_ranks=64, max_restarts=3, spare_ranks=16)
    scenario.fill(8)
    scenario.join("gpu-09")
    scenario.join("gpu-10")
    members = [scenario.hosts[f"gpu-{number:02}"] for number in range(1, 9)]
    scenario.send_can_restart(members)
    scenario.advance(2400)
    members.pop(3).close()
    for client in members:
        ended = client.next()
        assert isinstance(ended, RoundEnded), ended
        client.exit_all(-15)
        client.socket.sendall(client.protocol.encode_extension(Ready(ended.round)))
    members.append(scenario.hosts["gpu-09"])
    scenario.send_can_restart(members)
    scenario.advance(4900)
    return scenario


def fleet(reactor: Any) -> Scenario:
    """Simulate 2,000 hosts that continue after a rank failure and a host failure."""
    scenario = Scenario(reactor, min_rank_start=16000, target_ranks=16000, on_loss="continue")
    scenario.fill(2000, interval=0.01)
    scenario.wait_for_training()
    scenario.advance(60)
    client = scenario.hosts["gpu-1234"]
    client.next()
    client.socket.sendall(client.protocol.encode_exit(client.protocol.ranks[3], 1))
    scenario.hosts["gpu-77"].socket.shutdown(socket.SHUT_RDWR)
    scenario.advance(600)
    return scenario


class RealJob:
    """A DDP job on two simulated hosts."""

    def __init__(self, script: str) -> None:
        program = (find_torch(), str(Path(__file__).parent / "programs" / script))
        self._command = Command("run", "--nproc=4", "--hosts=2", "--", *program, environ={"GLOO_SOCKET_IFNAME": "lo"})
        self.url = self._command.wait_for_log("dashboard: ").partition("dashboard: ")[2].split()[0]

    def is_stalled(self) -> bool:
        time.sleep(1)
        with urlopen(urljoin(self.url, "run.json")) as response:
            return bool(json.load(response)["status"] == "stalled")

    def close(self) -> None:
        self._command.close()


def hang(reactor: Any) -> RealJob:
    """Run a job until its stall is reported, which takes two minutes."""
    job = RealJob("hung_job.py")
    try:
        until(job.is_stalled, "the stall", 400)
    except BaseException:
        job.close()
        raise
    return job


SHOTS: tuple[tuple[str, Callable[[Any], Scenario | RealJob], str, tuple[int, int], str], ...] = (
    ("hang-light", hang, "light", WIDE, ""),
    ("refused-light", refused, "light", WIDE, ""),
    ("refused-phone", refused, "dark", PHONE, ""),
    ("training-light", training, "light", WIDE, "document.querySelectorAll('#grid > div')[4].click()"),
    ("lost-dark", lost, "dark", WIDE, ""),
    ("lost-phone", lost, "light", PHONE, ""),
    ("late-light", late, "light", WIDE, ""),
    ("staging-dark", staging, "dark", WIDE, "document.getElementById('start').click()"),
    ("rounds-light", rounds, "light", WIDE, ""),
    ("fleet-dark", fleet, "dark", WIDE, ""),
)


def pictures(reactor: Any, browser: Browser, only: str = "") -> None:
    """Capture the screenshots whose names start with ``only``."""
    for name, scene, theme, (width, height), script in SHOTS:
        if not name.startswith(only):
            continue
        with closing(scene(reactor)) as scenario:
            size = {"width": width, "deviceScaleFactor": 1, "mobile": width < 600}
            browser.command("Emulation.setDeviceMetricsOverride", height=height, **size)
            browser.command("Emulation.setTimezoneOverride", timezoneId="UTC")
            features = [{"name": "prefers-color-scheme", "value": theme}]
            browser.command("Emulation.setEmulatedMedia", features=features)
            browser.driver.get(scenario.url)
            time.sleep(1.5)
            browser.run(script)
            if not script:
                page_height = browser.run("return document.documentElement.scrollHeight")
                max_height = 905 if width > 600 else 1500
                browser.command("Emulation.setDeviceMetricsOverride", height=min(page_height, max_height), **size)
            time.sleep(0.6)
            browser.driver.save_screenshot(str(SCREENSHOTS / f"{name}.png"))
            print(name, browser.console_messages() or "")


def cost(reactor: Any, browser: Browser, hosts: int, secs: int) -> None:
    """Measure browser CPU usage with ten events per second.

    Tasks are measured in CPU time to exclude other load on the machine.
    """
    with closing(Scenario(reactor, min_rank_start=8 * hosts + 1)) as scenario:
        scenario.fill(hosts, interval=0)
        # Discard the trace of the browser's start page, which has longer tasks.
        leave(browser)
        browser.driver.get(scenario.url)
        until(lambda: browser.run("return document.querySelectorAll('#grid > div').length") == hosts, "the grid")
        time.sleep(3)
        started_at, spent = time.monotonic(), browser.cpu_secs()
        for event in range(10 * secs):
            host = f"gpu-{event // 2 * 7 % hosts + 1:02}"
            if event % 2:
                scenario.join(host)
            else:
                scenario.hosts[host].close()
            time.sleep(max(0.0, started_at + event / 10 - time.monotonic()))
        wall, cpu = time.monotonic() - started_at, browser.cpu_secs() - spent
        print(f"longest task, including page load: {leave(browser):.0f} ms")
        print(f"all processes of the browser: {cpu / wall:.0%} of a core over {wall:.0f} s")


def leave(browser: Browser) -> float:
    """Navigate away to flush the trace, and return the duration of the longest task."""
    browser.driver.get("about:blank")
    time.sleep(1)
    return browser.longest_task()


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--hosts=50 --secs=1")
    parser.add_argument("task", nargs="?", choices=("cost", "pictures"), default="cost", help="what to do")
    parser.add_argument("prefix", nargs="?", default="", help="take only the pictures whose names start with this")
    parser.add_argument("--hosts", type=int, default=2000, help="simulated hosts, for cost")
    parser.add_argument("--secs", type=int, default=20, help="duration, for cost")
    options = parser.parse_options()
    raise_descriptor_limit()

    from twisted.internet import reactor

    running = Thread(target=lambda: reactor.run(installSignalHandlers=False), daemon=True)  # type: ignore[attr-defined]
    running.start()
    with closing(Browser(traced=options.task == "cost")) as browser:
        if options.task == "cost":
            cost(reactor, browser, options.hosts, options.secs)
        else:
            pictures(reactor, browser, options.prefix)
    reactor.callFromThread(reactor.stop)  # type: ignore[attr-defined]
    running.join()


if __name__ == "__main__":
    main()
