"""DDP training in which rank 1 crashes in round 0, once a file exists, and hangs in round 1."""

import json
import os
import sys
import time

is_warm = "torch" in sys.modules
round_number = int(os.environ["TORCHELASTIC_RESTART_COUNT"])


def load_batch():
    if round_number == 0 and os.path.exists(sys.argv[1]):
        raise ValueError("corrupt batch")
    time.sleep(3600 if round_number == 1 else 0)


def main():
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
    optimizer = torch.optim.SGD(model.parameters(), 0.25)
    for step in range(20 if round_number else 6000):
        time.sleep(0.1)
        if step >= 15 and dist.get_rank() == 1:
            load_batch()
        optimizer.zero_grad()
        # The weight converges to the mean of the ranks only if gradients are averaged.
        (model(torch.ones(1)) - dist.get_rank()).square().sum().backward()
        optimizer.step()
        if step == 1:
            print("training", flush=True)
    report = {"rank": dist.get_rank(), "round": round_number, "is_warm": is_warm, "weight": model.module.weight.item()}
    print(json.dumps(report))
    dist.destroy_process_group()


main()
