"""The wire protocol's test vectors and their keys."""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any

from flodl_tw.core.wire.framing import FRAME_MAGIC
from flodl_tw.core.wire.messages import Abort, Accept, Hello, JoinMessage, RankExited, Reject, WorldFormed

VECTOR_DIR = Path(__file__).with_name("vectors")
VECTORS: tuple[tuple[int, dict[str, Any]], ...] = tuple(
    (version, vector)
    for version in (2, 4)
    for vector in json.loads((VECTOR_DIR / f"join-v{version}.json").read_text("utf-8"))["vectors"]
)
"""Frames recorded from flodl, with their protocol versions."""
KEY = bytes.fromhex("00112233445566778899aabbccddeeff")
OTHER_KEY = bytes.fromhex("ffeeddccbbaa99887766554433221100")


def header(*, magic: bytes = FRAME_MAGIC, version: int = 4, kind: int = 7, length: int = 0) -> bytes:
    return magic + struct.pack("<I8sII", version, bytes(8), kind, length)


def described_join(fields: dict[str, Any]) -> JoinMessage:
    match fields["type"]:
        case "Hello":
            nccl = fields.get("nccl_version")
            model = fields.get("model_sig")
            return Hello(
                host=fields["host"],
                local_devices=bytes(fields["local_devices"]),
                gpus=tuple(fields["gpus"]),
                libtorch=fields["libtorch"],
                dataset_sig=bytes.fromhex(fields["dataset_sig"]),
                run_id=fields.get("run_id"),
                nccl_version=None if nccl is None else tuple(nccl),
                model_sig=None if model is None else bytes.fromhex(model),
            )
        case "Accept":
            return Accept(tuple(fields["ranks"]), fields["salt_hex"], fields["formation_wait_secs"])
        case "Reject":
            return Reject(fields["reason"])
        case "WorldFormed":
            return WorldFormed(fields["envelope_hex"], fields["relay_spec_hex"])
        case "RankExited":
            return RankExited(fields["rank"], fields["code"])
        case "Abort":
            return Abort(fields["reason"])
    raise AssertionError(fields["type"])
