"""Sets variables around its imports, takes a DDP step and reports. The first round then waits to be killed."""

import json
import os
import sys
import time

IS_WARM = "torch" in sys.modules
os.environ["TORCH_DISTRIBUTED_DEBUG"] = "INFO"

import numpy as np  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

if __name__ == "__main__":
    os.environ["TORCH_COMPILE_DISABLE"] = "1"
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", os.path.abspath("inductor"))
    draws = [torch.rand(1, dtype=torch.float64).item(), np.random.rand()]
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    context = "spawn" if IS_WARM and dist.get_rank() else "fork"
    for batch in torch.utils.data.DataLoader(torch.ones(2, 4), num_workers=1, multiprocessing_context=context):
        model(batch).sum().backward()
        optimizer.step()
    settings = [dist.get_debug_level().name, bool(torch._dynamo.config.disable), os.environ["TORCHINDUCTOR_CACHE_DIR"]]
    report = {"rank": dist.get_rank(), "pid": os.getpid(), "is_warm": IS_WARM, "draws": draws, "settings": settings}
    print(json.dumps(report | {"threads": torch.get_num_threads(), "variables": sorted(os.environ)}))
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        time.sleep(600)
    dist.barrier()
    dist.destroy_process_group()
