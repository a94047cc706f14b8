"""A slow HTTP server and a slow disk for one case. They run outside the job, so their work is not a rank's.

The disk is a single FUSE file in the server's own mount namespace, so it disappears with that process.
"""

from __future__ import annotations

import ctypes
import errno
import http.server
import json
import os
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SECS = 12
"""The time that a transfer or a flush takes."""
BLOCK = bytes(128 << 10)
BLOCKS = 20 * SECS
SIZE = BLOCKS * len(BLOCK)
GETATTR, OPEN, READ, WRITE, FSYNC, INIT, INTERRUPT = 3, 14, 15, 16, 20, 26, 36
"""The opcodes of FUSE's protocol."""
SLOW, DEAD = "slow", "dead"


class SlowHandler(http.server.BaseHTTPRequestHandler):
    def do_PUT(self) -> None:
        for _ in range(BLOCKS):
            self.rfile.read(len(BLOCK))
            time.sleep(SECS / BLOCKS)
        self.send_response(200)
        self.end_headers()

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        for _ in range(BLOCKS):
            self.wfile.write(BLOCK)
            time.sleep(SECS / BLOCKS)


class Disk:
    """Serves the mounted file. A dead disk never answers a read."""

    def __init__(self, path: Path, *, is_dead: bool) -> None:
        self._is_dead = is_dead
        self._device = os.open("/dev/fuse", os.O_RDWR)
        path.touch()
        options = f"fd={self._device},rootmode=100000,user_id=0,group_id=0".encode()
        if ctypes.CDLL(None, use_errno=True).mount(b"slow", bytes(path), b"fuse", 0, options):
            raise OSError(ctypes.get_errno(), "cannot mount FUSE")

    def serve(self) -> None:
        while True:
            request = os.read(self._device, 2 << 20)
            opcode, unique = struct.unpack_from("4xIQ", request)
            self._handle(opcode, unique, request[40:])

    def _handle(self, opcode: int, unique: int, body: bytes) -> None:
        if opcode == INIT:
            self._reply(unique, struct.pack("4I2H2I", 7, 26, len(BLOCK), 32, 0, 0, len(BLOCK), 1).ljust(64, b"\0"))
        elif opcode == GETATTR:
            attributes = struct.pack("6Q10I", 1, SIZE, *[0] * 7, 0o100644, 1, 0, 0, 0, 4096, 0)
            self._reply(unique, bytes(16) + attributes)
        elif opcode == OPEN:
            self._reply(unique, bytes(16))
        elif opcode == WRITE:
            self._reply(unique, body[16:20] + bytes(4))
        elif opcode == READ:
            if not self._is_dead:
                (count,) = struct.unpack_from("I", body, 16)
                time.sleep(SECS * count / SIZE)
                self._reply(unique, bytes(count))
        elif opcode == FSYNC:
            threading.Timer(SECS, self._reply, [unique]).start()
        elif opcode == INTERRUPT:
            (interrupted,) = struct.unpack_from("Q", body)
            self._reply(interrupted, error=errno.EINTR)
        else:
            self._reply(unique, error=errno.ENOSYS)

    def _reply(self, unique: int, body: bytes = b"", error: int = 0) -> None:
        # The request may have been interrupted.
        with suppress(OSError):
            os.write(self._device, struct.pack("IiQ", 16 + len(body), -error, unique) + body)


@contextmanager
def run_services(directory: Path, disk: str | None) -> Iterator[dict[str, object]]:
    """Yield the server's port, the disk's path and the size of a transfer. Raise OSError if they cannot start."""
    namespace = ["unshare", "--mount"] if disk else []
    log = directory / "services.log"
    with (
        log.open("w") as errors,
        subprocess.Popen(
            [*namespace, sys.executable, __file__, disk or ""],
            cwd=directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
        ) as server,
    ):
        line = server.stdout.readline()
        if not line:
            raise OSError(log.read_text().strip().rpartition("\n")[2])
        yield json.loads(line)


def find_disk_obstacle() -> str:
    """Return the reason why this machine cannot provide the disk, or an empty string."""
    try:
        with tempfile.TemporaryDirectory() as directory, run_services(Path(directory), SLOW):
            return ""
    except OSError as error:
        return f"cannot set up a disk: {error}"


def main(disk: str) -> None:
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), SlowHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    if disk:
        threading.Thread(target=Disk(Path("disk"), is_dead=disk == DEAD).serve, daemon=True).start()
    print(json.dumps({"port": server.server_port, "disk": f"/proc/{os.getpid()}/cwd/disk", "size": SIZE}), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main(sys.argv[1])
