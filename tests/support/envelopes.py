"""Sample rank assignments."""

from __future__ import annotations

import json
from typing import Any

SALT = "00112233445566778899aabbccddeeff"
GROUP = {"group_rank": 1, "group_world_size": 2, "run_id": "night 7"}
MISSING = object()


def envelope(**changes: Any) -> dict[str, Any]:
    """Build a valid envelope for ranks 2 and 3 of 4. MISSING removes a key."""
    original: dict[str, Any] = {
        "controller": {"host": "192.0.2.1", "port": 1},
        "world_size": 4,
        "num_workers": 2,
        "worker": {"host": "gpu-b", "ranks": [2, 3], "local_devices": [0, 1], "nccl_socket_ifname": "", "path": ""},
        "salt": SALT,
        **changes,
    }
    return {name: value for name, value in original.items() if value is not MISSING}


def hexed(value: Any) -> str:
    return json.dumps(value).encode().hex()
