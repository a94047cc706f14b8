"""A rank that connects to the store again and again, and prints what that costs the controller."""

import os
import socket
import struct
import sys
import time

PRELOAD_SECS = 4
"""The controller imports its remaining modules in this time."""


def connect(greeting: bytes) -> socket.socket:
    sock = socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])), 60)
    # Close with RST, or sockets in TIME_WAIT would fill the table.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.sendall(greeting)
    if not sock.recv(4):
        raise SystemExit("the store has closed a connection")
    return sock


def main() -> None:
    pid, greeting_hex, idle, count = sys.argv[1:]
    greeting = bytes.fromhex(greeting_hex)
    # This is the clock ID that clock_getcpuclockid(3) returns on Linux.
    clock = ~int(pid) << 3 | 2
    sockets = [connect(greeting) for _ in range(int(idle))]
    time.sleep(PRELOAD_SECS)

    started = time.clock_gettime(clock)
    for _ in range(int(count)):
        connect(greeting).close()
    print(f"CPU per connection: {(time.clock_gettime(clock) - started) / int(count)} s, beside {len(sockets)} others")


main()
