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
NCCL_TIMEOUT = timedelta(seconds=20)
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
    "nccl-timeout": sleep,
    "sleep": sleep,
    "stopped-rank": lambda value: os.kill(os.getpid(), signal.SIGSTOP),
    "long-kernel": wait_for_kernel,
    "loader-worker": wait_for_loader,
}


def skip_collective(value):
    # torch's recorder never marks the members of these two batches as finished, which must not hide the mismatch.
    transfers = [dist.P2POp(dist.isend, value, 1 - RANK), dist.P2POp(dist.irecv, value.clone(), 1 - RANK)]
    for work in dist.batch_isend_irecv(transfers):
        work.wait()
    parts = [value.new_zeros(size) for size in (3, 5)]
    dist.all_gather(parts, parts[RANK].clone())

    if not IS_FAULTY:
        dist.broadcast(value.new_zeros(LARGE), 1)


def reduce_different_sizes(value):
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
    "skipped-collective": skip_collective,
    "different-sizes": reduce_different_sizes,
    "overtaken-receive": overtake_receive,
    "graph-replay": replay_alone,
    "destroy-group": destroy_group_before_graph,
}


def main(fault):
    device.init(NCCL_TIMEOUT if fault == "nccl-timeout" else None)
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
