"""A rank that appends what it does to the file ``events``, and takes orders from files in its working directory.

``group`` makes the ranks create a process group, which needs the store. ``finish`` ends them, and ``crash.RANK`` makes
one raise an exception.

With ``--independent``, the ranks do not use torch or each other, and SIGTERM does not end those on birch. An old world
then keeps running there until it is paused or killed. With $SAVE_SECS, they all take that long to save at SIGTERM.
"""

import json
import os
import signal
import socket
import sys
import time
from pathlib import Path

STEP_SECS = 0.2
RANK = int(os.environ["RANK"])
IDENTITY = {
    "host": socket.gethostname(),
    "pid": os.getpid(),
    "round": int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
    "world_size": int(os.environ["WORLD_SIZE"]),
}
EVENTS = os.open("events", os.O_WRONLY | os.O_APPEND)


def record(name):
    os.write(EVENTS, json.dumps({"name": name, "time": time.monotonic(), **IDENTITY}).encode() + b"\n")


def take_step():
    record("step")
    time.sleep(STEP_SECS)
    if (crash := Path(f"crash.{RANK}")).exists():
        crash.unlink()
        record("crash")
        raise RuntimeError("bad batch")


def save(number, frame):
    record("saving")
    time.sleep(float(os.environ["SAVE_SECS"]))
    record("saved")
    sys.exit(128 + number)


def run_independently():
    if "SAVE_SECS" in os.environ:
        signal.signal(signal.SIGTERM, save)
    elif IDENTITY["host"] == "birch":
        for number in (signal.SIGTERM, signal.SIGCONT):
            signal.signal(number, lambda number, frame: record(signal.Signals(number).name))
    while not os.path.exists("finish"):
        take_step()


def train():
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    group = None
    while True:
        orders = torch.tensor([os.path.exists("finish"), os.path.exists("group")], dtype=torch.int32)
        dist.all_reduce(orders)
        should_finish, needs_group = orders.tolist()
        if should_finish:
            break
        if needs_group and group is None:
            group = dist.new_group()
            dist.all_reduce(orders, group=group)
            record("group")
        take_step()
    dist.destroy_process_group()


if __name__ == "__main__":
    record("start")
    if "--independent" in sys.argv:
        run_independently()
    else:
        train()
    record("done")
