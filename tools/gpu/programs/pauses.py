"""A healthy job with the silent phase that its argument names, which is longer than the hang timeout."""

import json
import os
import sys
import threading
import time
from pathlib import Path

import device
import torch
import torch.distributed as dist
from device import RANK

PAUSE_SECS = 14
STEP_SECS = 0.25


def evaluate(value, batch_secs):
    """Spend nearly all of the time at one line, while the other rank waits in the next collective."""
    deadline = time.monotonic() + PAUSE_SECS
    while RANK == 0 and time.monotonic() < deadline:
        device.enqueue_kernel(batch_secs)
        value[0].item()


def compile_layers(value):
    backend = "inductor" if device.KIND == "cuda" else "aot_eager"
    deadline = time.monotonic() + PAUSE_SECS
    width = 64
    while RANK == 0 and time.monotonic() < deadline:
        torch.compiler.reset()
        layer = torch.nn.TransformerEncoderLayer(width, 4, 2 * width, device=value.device)
        torch.compile(layer, backend=backend)(value.new_ones(8, 4, width)).sum().item()
        width += 32


def write_slowly():
    with open("checkpoint", "wb", buffering=0) as file:
        for _ in range(round(PAUSE_SECS / STEP_SECS)):
            file.write(bytes(1 << 19))
            time.sleep(STEP_SECS)


def save_after_receive(value):
    """Save in a thread after a receive has finished last, so that the recorder's status shows an unfinished one."""
    message = value.clone()
    (dist.recv if RANK == 0 else dist.send)(message, 1 - RANK)
    torch.cuda.synchronize()

    if RANK == 0:
        dist.irecv(message, 1)
    dist.all_reduce(value, dist.ReduceOp.MAX)
    if RANK == 1:
        time.sleep(1)
        dist.send(message, 0)
    torch.cuda.synchronize()

    if RANK == 0:
        saver = threading.Thread(target=write_slowly)
        saver.start()
        saver.join()


def replay_steps(value):
    graph = device.capture_all_reduce(value)
    for step in range(round(PAUSE_SECS / STEP_SECS)):
        graph.replay()
        value[0].item()
        time.sleep(STEP_SECS)
        if path := os.environ.get("FLODL_TW_STEP_FILE"):
            Path(path).write_text(json.dumps({"step": step}))


def wait_for_stacks():
    print("capture begins")
    # The probe polls several times meanwhile, and the controller asks for the stacks of the pause.
    time.sleep(4)
    while not os.path.exists("continue"):
        print("waiting for the stacks")
        time.sleep(1)


def capture(value):
    graph = device.capture_all_reduce(value, during=wait_for_stacks)
    value.fill_(RANK)
    graph.replay()
    assert value[0].item() == 1 or device.IS_SIMULATED


PHASES = {
    "evaluation": lambda value: evaluate(value, 0.05),
    "long-batches": lambda value: evaluate(value, 5),
    "compilation": compile_layers,
    "save-after-receive": save_after_receive,
    "graph-steps": replay_steps,
    "capture": capture,
}


def main(phase):
    device.init()
    value = torch.ones(1024, device=device.TYPE)
    if phase in ("evaluation", "long-batches"):
        device.measure_clock()
    device.communicate(value, 10)

    device.spin_like_cuda()
    PHASES[phase](value)

    device.communicate(value, 5)
    dist.destroy_process_group()


main(sys.argv[1])
