"""Two ranks that communicate without torch's process groups, as JAX and RPC programs do."""

import socket
import time

from harness import FOREVER, RANK, STEP_SECS, STEPS, inject, run


def connect():
    connection = socket.socket(socket.AF_UNIX)
    if RANK == 0:
        connection.bind("peer")
        connection.listen()
        return connection.accept()[0]
    while connection.connect_ex("peer"):
        time.sleep(STEP_SECS)
    return connection


def main():
    peer = connect()
    for step in range(STEPS):
        if inject("stuck-read", step):
            time.sleep(FOREVER)  # fault: stuck-read
        peer.send(b"x")
        peer.recv(1)
        time.sleep(STEP_SECS)


if __name__ == "__main__":
    run(main)
