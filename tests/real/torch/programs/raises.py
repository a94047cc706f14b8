"""Rank 1 raises once the store key "go" is set. The other ranks wait forever."""

from __future__ import annotations

import faulthandler
import os

import torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import record

MAX_SECS = 540
"""A stuck rank dumps its stack before the test times out."""


class LabelError(ValueError):
    """A user-defined exception."""


@record
def main() -> None:
    faulthandler.dump_traceback_later(MAX_SECS, exit=True)
    dist.init_process_group("gloo")
    store = dist.TCPStore(
        os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False
    )
    if dist.get_rank() == 1:
        store.wait(["go"])
        raise LabelError("batch 7 has no labels")
    store.wait(["never"])


if __name__ == "__main__":
    main()
