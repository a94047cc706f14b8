"""Print the environment that each rank gets from ``flodl-tw run`` or ``flodl-tw join``.

This example has no dependencies and runs on one machine. Rank 0 listens on loopback and writes its port to a file, and
the other ranks connect to it. A real program passes the same variables to its training framework.

usage: flodl-tw run -n 4 --hosts 2 -- python examples/meet.py
"""

from __future__ import annotations

import os
import socket
import sys
import tempfile
import time
from pathlib import Path

TIMEOUT_SECS = 30.0


def describe_rank() -> str:
    """Return a one-line summary of this rank's environment."""
    get = os.environ.get
    gpus = get("CUDA_VISIBLE_DEVICES", "all")
    return (
        f"rank {get('RANK')} of {get('WORLD_SIZE')}, local rank {get('LOCAL_RANK')} of {get('LOCAL_WORLD_SIZE')} "
        f"on host {get('FLODL_HOST_NAME')} ({get('GROUP_RANK')} of {get('GROUP_WORLD_SIZE')}), "
        f"GPUs: {'none' if gpus == '-1' else gpus}"
    )


def listen(port_file: Path, others: int) -> None:
    """Collect, print and acknowledge every rank's description (rank 0 only)."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_SECS)
        part = port_file.with_suffix(".part")
        part.write_text(str(server.getsockname()[1]))
        part.replace(port_file)
        connections = [server.accept()[0] for _ in range(others)]
    port_file.unlink()
    lines = [describe_rank()]
    for connection in connections:
        connection.settimeout(TIMEOUT_SECS)
        lines.append(connection.makefile().readline().strip())
    print("all ranks have connected:")
    for line in sorted(lines, key=lambda line: int(line.split()[1])):
        print(f"  {line}")
    for connection in connections:
        connection.sendall(b"met\n")
        connection.close()


def connect(port_file: Path) -> None:
    """Send this rank's description to rank 0 and wait for the acknowledgement."""
    deadline = time.monotonic() + TIMEOUT_SECS
    while not port_file.exists():
        if time.monotonic() > deadline:
            sys.exit(f"rank 0 did not start within {TIMEOUT_SECS:g} s")
        time.sleep(0.01)
    with socket.create_connection(("127.0.0.1", int(port_file.read_text())), TIMEOUT_SECS) as connection:
        connection.sendall(f"{describe_rank()}\n".encode())
        if connection.makefile().readline() != "met\n":
            sys.exit("rank 0 disconnected before all ranks had connected")


def main() -> None:
    run_id = os.environ.get("TORCHELASTIC_RUN_ID")
    if run_id is None:
        sys.exit("usage: flodl-tw run -n 4 --hosts 2 -- python examples/meet.py")
    port_file = Path(tempfile.gettempdir(), f"flodl-tw-meet-{run_id}")
    if os.environ["RANK"] == "0":
        listen(port_file, int(os.environ["WORLD_SIZE"]) - 1)
    else:
        connect(port_file)


if __name__ == "__main__":
    main()
