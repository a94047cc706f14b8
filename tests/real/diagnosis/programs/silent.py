"""Silent phases and hangs that look alike: after some training, one rank goes its own way while the other waits.

Each rank has a tracker's thread and service process. With NCCL, the simulated device spins while it waits.
"""

import ctypes
import http.client
import itertools
import multiprocessing
import os
import shutil
import subprocess
import sys
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist
import tracker
from harness import FOREVER, RANK, SERVICES, STEP_SECS, STEPS, apply_timeout, inject, run, uses

PHASE_SECS = 12
BUSY_CHILD = """
import sys, time
deadline = time.monotonic() + float(sys.argv[1])
while time.monotonic() < deadline:
    sorted(range(9999))
"""

if uses("nccl"):
    import simulated_device as device

    device.enable_spinning()


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 10 * STEPS

    def __getitem__(self, index):
        if index == STEPS + 4 and RANK == 0 and uses("stuck-loader"):
            time.sleep(FOREVER)  # fault: stuck-loader
        return torch.rand(3, 128, 128)


def tick():
    """Return an iterator that lasts for the phase. It runs no Python code, so consuming it is one native call."""
    deadline = time.monotonic() + PHASE_SECS
    return itertools.takewhile(deadline.__gt__, iter(time.monotonic, None))


def compute_natively(_=None):
    sum(tick())


def request(method, body=None, headers=()):
    connection = http.client.HTTPConnection("127.0.0.1", SERVICES["port"])
    connection.request(method, "/", body, dict(headers))
    return connection.getresponse()


def download(name):
    with open(name, "wb") as file:
        shutil.copyfileobj(request("GET"), file)


def run_healthy_phase(model, loss):
    if inject("evaluate"):
        for _ in tick():
            model(torch.ones(16, 8, 32))
    if inject("native"):
        compute_natively()
    if inject("read"):
        with open(SERVICES["disk"], "rb") as file:
            file.read()  # fault: read
    if inject("flush"):
        with open(SERVICES["disk"], "r+b", 0) as file:
            file.write(bytes(4096))
            os.fsync(file.fileno())
    if inject("upload"):
        with open("shard", "w+b") as file:
            file.truncate(SERVICES["size"])
            request("PUT", file, {"Content-Length": SERVICES["size"]})
    if inject("download"):
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(download, ("shard-0", "shard-1")))
    if inject("child"):
        subprocess.run([sys.executable, "-c", BUSY_CHILD, str(PHASE_SECS)], start_new_session=True, check=True)
    if inject("pool"):
        with multiprocessing.get_context("fork").Pool(2) as workers:
            workers.map(compute_natively, [None])
    if inject("gpu-evaluate"):
        for _ in tick():
            # The layers stand for the time that the CPU takes to launch a batch's kernels.
            for _ in range(40):
                model(torch.ones(2, 1, 32))
            device.enqueue_kernel(0.03)
            loss.item()
    if inject("gpu-native"):
        blocks = itertools.compress(itertools.repeat(os.urandom(1 << 20)), tick())
        b"".join(map(zlib.compress, blocks))


def hang(batches, loss):
    if inject("lock"):
        threading.Event().wait(FOREVER)  # fault: lock
    if inject("stuck-loader"):
        list(batches)
    if inject("poll"):
        while not os.path.exists("done"):
            time.sleep(0.1)  # fault: poll
    if inject("stuck-pool"):
        with multiprocessing.get_context("fork").Pool(2) as workers:
            workers.map(time.sleep, [FOREVER])  # fault: stuck-pool
    if inject("gpu-deadlock"):
        # A busy child must not hide the deadlock.
        subprocess.Popen(["nice", sys.executable, "-c", BUSY_CHILD, str(FOREVER)])
        dist.broadcast(loss, 0)
        loss.item()  # fault: gpu-deadlock
    if inject("gpu-dead"):
        # The rank has enqueued no collective, so its flight recorder shows no wait.
        device.enqueue_kernel(FOREVER)
        loss.item()  # fault: gpu-dead
    if inject("gpu-dead-gil"):
        device.enqueue_kernel(FOREVER)
        ctypes.PyDLL(None).cudaDeviceSynchronize()  # fault: gpu-dead-gil


def main():
    batches = iter(torch.utils.data.DataLoader(Samples(), num_workers=2 if uses("workers") else 0))
    threading.Thread(target=tracker.track, args=("thread", 0.5), daemon=True).start()
    service = subprocess.Popen([sys.executable, tracker.__file__])
    model = torch.nn.TransformerEncoderLayer(32, 2, 64).eval().requires_grad_(False)
    if uses("nccl"):
        torch.cuda.set_device(RANK)
    dist.init_process_group("nccl" if uses("nccl") else "gloo")
    loss = torch.ones(1, device="cuda" if uses("nccl") else "cpu")
    for step in range(STEPS):
        apply_timeout(step)
        next(batches)
        dist.all_reduce(loss)
        loss.item()
        time.sleep(STEP_SECS)
    run_healthy_phase(model, loss)
    hang(batches, loss)
    dist.all_reduce(loss)
    loss.item()
    service.kill()
    dist.destroy_process_group()


if __name__ == "__main__":
    run(main)
