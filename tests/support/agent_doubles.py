"""Test doubles for an agent's output and processes."""

from __future__ import annotations

import io
from contextlib import redirect_stderr
from functools import partial

from flodl_tw.agent.console import Console
from flodl_tw.agent.workers.spawn import Guardian


class Lines:
    stdout_error = None

    def __init__(self) -> None:
        self.output: list[str] = []

    def write(self, number: int, data: bytes) -> None:
        assert number == 2
        self.output.append(data.decode().removesuffix("\n").removeprefix("flodl-tw: gpu-a: "))

    def create_console(self, level="INFO"):
        """Return a console that writes here, in the format that a pipe gets."""
        with redirect_stderr(io.StringIO()):
            console = Console({}, level)
        console.write = partial(self.write, 2)
        return console

    def close_descriptor(self, descriptor: int) -> None:
        pass

    def retry_failed(self) -> None:
        pass

    def flush_stdout_file(self) -> None:
        pass

    def take_stdout_error(self) -> None:
        return None


class NoProcess(Guardian):
    """A guardian that counts starts without spawning a process."""

    starts = 0
    orphans: list[int] = []

    def find_orphans(self) -> list[int]:
        return self.orphans

    def start(self) -> None:
        self.starts += 1
