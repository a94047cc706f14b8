"""Stands in for the agent: starts a program with the real probe, and sends it requests from startup through exit."""

from __future__ import annotations

import os
import random
import select
import signal
import socket
import subprocess
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from flodl_tw.agent.rank_site.sitecustomize import SOCKET_VARIABLE

REQUESTS = (b"c", b"c", b"c", b"c", b"s", b"s", b"s", b"o", b"f")
GREETINGS = {b"rank", b"worker"}
REPLIES = {b"counters", b"loading", b"idle", b"debugger", b"error", b"stack", b"collective", b"recorder"}
"""The lines that end a reply."""
MAX_DELAY_SECS = 0.0003
STARTUP_DELAY_SECS = 0.01
"""Lets the program import torch in a reasonable time."""


class HarmError(Exception):
    """The program did not run as it does without a probe, or the probe did not work."""


class StressedRank:
    """One process of a program. It ends once its probes have answered ``requests`` requests after its first step."""

    def __init__(self, directory: Path, requests: int, freeze_secs: float) -> None:
        self.replies: Counter[bytes] = Counter()
        self._directory = directory
        self._requests = requests
        self._freeze_secs = freeze_secs
        self._links: dict[socket.socket, bytes] = {}
        self._random = random.Random(0)
        self._has_stepped = False
        self._has_seen_program = False
        self._stepped_at = time.monotonic()
        self._replied_at = time.monotonic()

    def run(self, command: list[str], environ: dict[str, str]) -> None:
        """Raise HarmError unless the program succeeds and the probe answers."""
        errors = self._directory / "stderr"
        with socket.socket(socket.AF_UNIX) as server, errors.open("wb") as stderr:
            server.bind("")
            server.listen()
            environ = environ | {SOCKET_VARIABLE: f"{server.getsockname()[1:].decode()} 0"}
            streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr, "bufsize": 0}
            with subprocess.Popen(command, cwd=self._directory, env=environ, start_new_session=True, **streams) as rank:
                try:
                    while rank.poll() is None:
                        self._serve_once(server, rank)
                finally:
                    with suppress(ProcessLookupError):
                        os.killpg(rank.pid, signal.SIGKILL)
                    for link in self._links:
                        link.close()
        if status := rank.returncode:
            ending = f"crash with {signal.Signals(-status).name}" if status < 0 else f"exit status {status}"
            raise HarmError(f"{ending}: {errors.read_text(errors='replace').strip()[:3000]}")
        if self.replies.total() < self._requests:
            raise HarmError("the program ended early")
        if not self._has_seen_program or self.replies[b"error"] > self.replies.total() / 10:
            raise HarmError(f"the probe does not report the program: {dict(self.replies)}")

    def _serve_once(self, server: socket.socket, rank: subprocess.Popen[bytes]) -> None:
        if time.monotonic() - min(self._stepped_at, self._replied_at) > self._freeze_secs:
            raise HarmError(f"freeze for {self._freeze_secs:g} s")
        # A random delay keeps the requests from falling into step with the program.
        time.sleep(self._random.uniform(0, MAX_DELAY_SECS) if self._has_stepped else STARTUP_DELAY_SECS)
        for source in select.select([server, rank.stdout, *self._links], [], [], 0.2)[0]:
            if source is server:
                self._links[server.accept()[0]] = b""
            elif source is not rank.stdout:
                self._read(source)
            elif source.read(4096):
                self._has_stepped = True
                self._stepped_at = time.monotonic()
        if self.replies.total() >= self._requests:
            rank.stdin.close()

    def _read(self, link: socket.socket) -> None:
        with suppress(ConnectionError):
            if data := link.recv(1 << 16):
                *lines, self._links[link] = (self._links[link] + data).split(b"\n")
                for line in lines:
                    self._handle(link, line)
                return
        del self._links[link]
        link.close()

    def _handle(self, link: socket.socket, line: bytes) -> None:
        kind = line.partition(b"\t")[0]
        if kind in REPLIES and self._has_stepped:
            self.replies[kind] += 1
        if kind == b"stack" and b"/harness.py" in line:
            self._has_seen_program = True
        if kind in REPLIES or kind in GREETINGS:
            self._replied_at = time.monotonic()
            link.send(self._random.choice(REQUESTS))
