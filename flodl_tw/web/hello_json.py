"""The JSON form of a hello for ``POST /check``: its fields plus the wire ``version``, and an agent's ``protocol``."""

from __future__ import annotations

from typing import Final

from flodl_tw.core.json_fields import MAX_U32, Fields, decode_object
from flodl_tw.core.wire.messages import SIGNATURE_BYTES, VERSIONS, Hello
from flodl_tw.core.wire.negotiation import PROTOCOL

_REQUIRED: Final = ("host", "local_devices", "gpus", "libtorch", "dataset_sig")
_OPTIONAL: Final = ("run_id", "nccl_version", "model_sig")
"""Fields that protocol version 2 lacks."""


def hello_to_json(hello: Hello, version: int) -> dict[str, object]:
    fields: dict[str, object] = {
        "host": hello.host,
        "local_devices": list(hello.local_devices),
        "gpus": list(hello.gpus),
        "libtorch": hello.libtorch,
        "dataset_sig": hello.dataset_sig.hex(),
        "run_id": hello.run_id,
        "nccl_version": hello.nccl_version and list(hello.nccl_version),
        "model_sig": hello.model_sig and hello.model_sig.hex(),
        "version": version,
    }
    return {key: value for key, value in fields.items() if value is not None}


def hello_from_json(data: bytes) -> tuple[Hello, int]:
    """Return the hello and its protocol version (default: the newest). Raise ValueError if the body is invalid."""
    fields = Fields(decode_object(data, "the body"))
    fields.check_keys(_REQUIRED, (*_OPTIONAL, "version", "protocol"))
    hello = Hello(
        host=fields.get_str("host"),
        local_devices=bytes(fields.get_ints("local_devices", 0, 255)),
        gpus=fields.get_strs("gpus"),
        libtorch=fields.get_str("libtorch"),
        dataset_sig=fields.get_hex("dataset_sig", SIGNATURE_BYTES),
        run_id=fields.get_str("run_id") if "run_id" in fields else None,
        nccl_version=_triple(fields, "nccl_version") if "nccl_version" in fields else None,
        model_sig=fields.get_hex("model_sig", SIGNATURE_BYTES) if "model_sig" in fields else None,
    )
    version = fields.get_int("version", 0, MAX_U32) if "version" in fields else VERSIONS[-1]
    for key in _OPTIONAL:
        if version == 2 and key in fields:
            raise fields.make_error(key, "omitted: protocol version 2 has no such field")
    return hello, version


def has_other_protocol(data: bytes) -> bool:
    return decode_object(data, "the body").get("protocol", PROTOCOL) != PROTOCOL


def _triple(fields: Fields, key: str) -> tuple[int, int, int]:
    major, minor, patch = fields.get_ints(key, 0, MAX_U32, count=3)
    return major, minor, patch
