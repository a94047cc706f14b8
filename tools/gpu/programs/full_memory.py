"""Takes as many bytes of the GPU as its argument says, so that it fits only once the previous round has freed them.

The last rank is killed in the first round, and raises an exception in the second.
"""

import os
import signal
import sys

START = "warm" if "torch" in sys.modules else "cold"

import device  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

CHUNK_BYTES = 1 << 28
PINNED_BYTES = 1 << 30
ROUND = int(os.environ["TORCHELASTIC_RESTART_COUNT"])


def main(size):
    device.init()
    # Allocate before anything that waits for the peer, as early as a program can.
    held = [torch.empty(CHUNK_BYTES, dtype=torch.uint8, device=device.TYPE) for _ in range(size // CHUNK_BYTES)]
    held.append(torch.empty(PINNED_BYTES, dtype=torch.uint8, pin_memory=True))
    # Forked workers inherit the driver's files, and can keep the memory of a dead rank in use.
    batches = iter(torch.utils.data.DataLoader(range(10**6), num_workers=2, multiprocessing_context="fork"))
    next(batches)

    value = torch.ones(1024, device=device.TYPE)
    device.communicate(value, 10)
    print(f"round {ROUND}: memory is full after a {START} start")
    while ROUND < 2:
        is_due = device.RANK == 1 and os.path.exists("continue")
        device.communicate(value, 2)
        if is_due and ROUND == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        if is_due:
            raise ValueError("bad batch")
    dist.destroy_process_group()


main(int(sys.argv[1]))
