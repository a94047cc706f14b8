"""Print this rank's environment as JSON, then wait for a file. Does not import torch.

usage: rounds.py DIRECTORY    exit with 0 once "done" exists; rank N fails once "fail-N" exists
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

POSITION = (
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE"),
    *("ROLE_RANK", "ROLE_WORLD_SIZE"),
)
SHARED = ("MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_USE_AGENT_STORE", "FLODL_TW_RANK0_ADDR")


def main() -> None:
    directory = Path(sys.argv[1])
    position = [int(os.environ[name]) for name in POSITION]
    report = {
        "position": position,
        "shared": [os.environ[name] for name in SHARED],
        "token": "FLODL_JOIN_TOKEN" in os.environ,
    }
    # One write, since several ranks may share the output.
    os.write(1, f"{json.dumps(report)}\n".encode())
    fail = directory / f"fail-{position[0]}"
    while not (directory / "done").exists():
        if fail.exists():
            fail.unlink()
            sys.exit("simulated rank failure")
        time.sleep(0.02)


if __name__ == "__main__":
    main()
