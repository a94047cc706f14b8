"""Appends a rank's events to ./events, for the test to read."""

import json
import os
import socket
import time


def record(name, **fields):
    event = {
        "name": name,
        "time": time.time(),
        "host": socket.gethostname(),
        "rank": int(os.environ["RANK"]),
        "world_size": int(os.environ["WORLD_SIZE"]),
        "round": int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
        "requeues": int(os.environ.get("SLURM_RESTART_COUNT", "0")),
    }
    with open("events", "a") as file:
        file.write(json.dumps(event | fields) + "\n")
