"""A rank without torch. It appends its events to ./events, and runs until ./finish exists.

On SIGINT or SIGTERM, it prints while it saves for $SAVE_SECS, and for as long as ./hold exists. If ./crash.RANK
exists, it removes the file and exits with the status in it. With $OUTPUT_MIB, it first prints that much.
With $VERBOSE, it prints 1 MiB per second.
"""

import json
import os
import signal
import socket
import sys
import time
from pathlib import Path

RANK = int(os.environ["RANK"])
received = []


def record(name, **fields):
    event = {
        "name": name,
        "job": os.environ.get("JOB"),
        "host": socket.gethostname(),
        "rank": RANK,
        "world_size": int(os.environ["WORLD_SIZE"]),
        "round": int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
    }
    with open("events", "a") as file:
        file.write(json.dumps(event | fields) + "\n")


def handle_signal(number, frame):
    received.append(number)
    record("signal", signal=signal.Signals(number).name)


def save():
    print(f"rank {RANK} is saving")
    time.sleep(float(os.environ.get("SAVE_SECS", "0.5")))
    while Path("hold").exists():
        time.sleep(0.1)
    print(f"rank {RANK} has saved")
    record("saved")


for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
    signal.signal(number, handle_signal)
print(f"rank {RANK} is training")
record(
    "start",
    argv=[os.fsencode(argument).hex() for argument in sys.argv[1:]],
    environ={name.decode(): value.hex() for name, value in os.environb.items()},
    directory=os.getcwd(),
    stdin=os.readlink("/proc/self/fd/0"),
)
for _ in range(int(os.environ.get("OUTPUT_MIB", "0"))):
    sys.stdout.buffer.write((b"\xff" * 1023 + b"\n") * 1024)
crash = Path(f"crash.{RANK}")
while not Path("finish").exists():
    time.sleep(0.1)
    if "VERBOSE" in os.environ:
        print(("x" * 1023 + "\n") * 100)
    if {signal.SIGINT, signal.SIGTERM} & set(received):
        save()
        sys.exit(0)
    if crash.exists():
        status = int(crash.read_text())
        crash.unlink()
        sys.exit(status)
record("done")
