"""Takes some steps, and then has the fault that its argument names. The last rank is the one at fault."""

import os
import signal
import sys
import time
from datetime import timedelta

import device
import torch
import torch.distributed as dist
from device import RANK

FOREVER = 60
"""Longer than any timeout, but it bounds a kernel."""
LARGE = 1 << 22
"""NCCL can finish mismatched collectives without an error if they fit in its buffers."""
IS_FAULTY = RANK == 1


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, index):
        time.sleep(FOREVER)


def raise_exception(value):
    raise ValueError("bad batch")


def exhaust_memory(value):
    torch.empty(1 << 42, device=value.device)


def sleep(value):
    time.sleep(FOREVER)


def wait_for_kernel(value):
    device.enqueue_kernel(FOREVER)
    value[0].item()


def wait_for_loader(value):
    next(iter(torch.utils.data.DataLoader(Samples(), num_workers=1, multiprocessing_context="fork")))


FAULTS_OF_ONE_RANK = {
    "none": lambda value: None,
    "exception": raise_exception,
    "out-of-memory": exhaust_memory,
    "device-assert": lambda value: device.enqueue_bad_index(),
    "illegal-access": lambda value: device.enqueue_illegal_access(),
    "sigkill": lambda value: os.kill(os.getpid(), signal.SIGKILL),
    "invalid-device": lambda value: torch.cuda.set_device(torch.cuda.device_count()),
    "sleep": sleep,
    "stopped-rank": lambda value: os.kill(os.getpid(), signal.SIGSTOP),
    "long-kernel": wait_for_kernel,
    "loader-worker": wait_for_loader,
}


def outlast_nccl_timeout(value):
    group = dist.new_group(timeout=timedelta(seconds=12))
    for _ in range(8):
        dist.all_reduce(value, group=group)
        value[0].item()
        time.sleep(0.25)
    if IS_FAULTY:
        sleep(value)
    dist.all_reduce(value, group=group)
    value[0].item()


def skip_collective(value):
    weights = torch.zeros(LARGE, device=value.device)
    if not IS_FAULTY:
        dist.broadcast(weights, 1)


def reduce_different_sizes(value):
    # torch's recorder never marks the members of these two batches as finished.
    transfers = [dist.P2POp(dist.isend, value, 1 - RANK), dist.P2POp(dist.irecv, value.clone(), 1 - RANK)]
    for work in dist.batch_isend_irecv(transfers):
        work.wait()
    parts = [value.new_zeros(size) for size in (3, 5)]
    dist.all_gather(parts, parts[RANK].clone())

    dist.all_reduce(value.new_zeros(2 * LARGE if IS_FAULTY else LARGE))


def overtake_receive(value):
    """Leave rank 0 waiting for a receive, although the last operation that it has enqueued has finished."""
    message = value.clone()
    (dist.send if IS_FAULTY else dist.recv)(message, 1 - RANK)
    torch.cuda.synchronize()

    if not IS_FAULTY:
        dist.irecv(message, 1)
    dist.all_reduce(value, dist.ReduceOp.MAX)
    if IS_FAULTY:
        sleep(value)
    torch.cuda.synchronize()


def replay_alone(value):
    graph = device.capture_all_reduce(value)
    if IS_FAULTY:
        sleep(value)
    graph.replay()
    value[0].item()


def destroy_group_before_graph(value):
    """Hang on both ranks, because NCCL waits until the graphs that use a communicator have been freed."""
    graph = device.capture_all_reduce(value)
    graph.replay()
    value[0].item()
    dist.destroy_process_group()


FAULTS_OF_BOTH_RANKS = {
    "nccl-timeout": outlast_nccl_timeout,
    "skipped-collective": skip_collective,
    "different-sizes": reduce_different_sizes,
    "overtaken-receive": overtake_receive,
    "graph-replay": replay_alone,
    "destroy-group": destroy_group_before_graph,
}


def main(fault):
    device.init()
    value = torch.ones(1024, device=device.TYPE)
    if fault == "long-kernel":
        device.measure_clock()
    device.communicate(value, 10)

    print("fault begins")
    device.spin_like_cuda()
    if fault in FAULTS_OF_BOTH_RANKS:
        FAULTS_OF_BOTH_RANKS[fault](value)
    elif IS_FAULTY:
        FAULTS_OF_ONE_RANK[fault](value)

    device.communicate(value, 10)
    dist.destroy_process_group()


main(sys.argv[1])
