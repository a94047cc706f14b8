"""Join and rendezvous messages and their codecs."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Final

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.framing import (
    Decoder,
    FrameKind,
    encode_bytes,
    encode_frame,
    encode_i32,
    encode_text,
    encode_u32,
    encode_uint,
)

VERSIONS: Final = (2, 4)  # Used by flodl 0.7.0 and 0.8.0. They differ only in Hello.

SIGNATURE_BYTES: Final = 32
UID_BYTES: Final = 128


@dataclass(frozen=True, slots=True)
class Hello:
    """A join request. ``local_devices`` has one byte per device. Version 2 lacks the optional fields."""

    host: str
    local_devices: bytes
    gpus: tuple[str, ...]
    libtorch: str
    dataset_sig: bytes
    run_id: str | None = None
    nccl_version: tuple[int, int, int] | None = None
    model_sig: bytes | None = None


@dataclass(frozen=True, slots=True)
class Accept:
    """The host was admitted. ``formation_wait_secs`` is the time left until ``--max-join-timeout``."""

    ranks: tuple[int, ...]
    salt_hex: str | None
    formation_wait_secs: int


@dataclass(frozen=True, slots=True)
class Reject:
    """The host was refused. The connection closes after this message."""

    reason: str


@dataclass(frozen=True, slots=True)
class WorldFormed:
    """The host's rank assignment (envelope) and optional relay settings, as hex-encoded UTF-8 JSON."""

    envelope_hex: str
    relay_spec_hex: str | None = None


@dataclass(frozen=True, slots=True)
class RankExited:
    """A rank exited. ``code`` is -N for signal N, or -1 if the agent does not report which signal."""

    rank: int
    code: int


@dataclass(frozen=True, slots=True)
class Abort:
    """The run is over for this host. This is the last message on the connection."""

    reason: str


JoinMessage = Hello | Accept | Reject | WorldFormed | RankExited | Abort


class Role(IntEnum):
    """A rank's role in the rendezvous: generate the unique ID, or wait for it."""

    GENERATE = 0
    WAIT = 1


@dataclass(frozen=True, slots=True)
class RendezvousHello:
    """A rank's first rendezvous message. ``dataset_sig`` is 32 bytes."""

    dataset_sig: bytes
    global_rank: int
    host_name: str


@dataclass(frozen=True, slots=True)
class RoleGiven:
    role: Role


@dataclass(frozen=True, slots=True)
class Uid:
    """The 128-byte NCCL unique ID. One rank sends it to the controller, which broadcasts it."""

    uid_bytes: bytes


RendezvousMessage = RendezvousHello | RoleGiven | Uid


def _encode_optional_text(value: str | None) -> bytes:
    return b"\0" if value is None else b"\1" + encode_text(value)


def _check_size(value: bytes, size: int, name: str) -> bytes:
    if len(value) != size:
        raise WireError(f"{name} has {len(value)} bytes, not {size}")
    return value


def _encode_hello(hello: Hello, version: int) -> bytes:
    parts = [
        b"\0",
        encode_text(hello.host),
        encode_bytes(hello.local_devices),
        encode_uint(len(hello.gpus)),
        *map(encode_text, hello.gpus),
        encode_text(hello.libtorch),
        _check_size(hello.dataset_sig, SIGNATURE_BYTES, "dataset_sig"),
    ]
    if version == 2:
        if (hello.run_id, hello.nccl_version, hello.model_sig) != (None, None, None):
            raise WireError("run_id, nccl_version and model_sig do not exist in version 2")
        return b"".join(parts)
    parts.append(_encode_optional_text(hello.run_id))
    nccl = hello.nccl_version
    parts.append(b"\0" if nccl is None else b"\1" + b"".join(map(encode_u32, nccl)))
    model = hello.model_sig
    parts.append(b"\0" if model is None else b"\1" + _check_size(model, SIGNATURE_BYTES, "model_sig"))
    return b"".join(parts)


def join_payload(message: JoinMessage, version: int) -> bytes:
    """Serialize a join message. Raise WireError if a value does not fit its field."""
    match message:
        case Hello():
            return _encode_hello(message, version)
        case Accept():
            ranks = encode_uint(len(message.ranks)) + b"".join(map(encode_u32, message.ranks))
            return b"\1" + ranks + _encode_optional_text(message.salt_hex) + encode_uint(message.formation_wait_secs)
        case Reject():
            return b"\2" + encode_text(message.reason)
        case WorldFormed():
            return b"\3" + encode_text(message.envelope_hex) + _encode_optional_text(message.relay_spec_hex)
        case RankExited():
            return b"\4" + encode_u32(message.rank) + encode_i32(message.code)
        case Abort():
            return b"\5" + encode_text(message.reason)


def encode_join(key: bytes, version: int, message: JoinMessage) -> bytes:
    return encode_frame(key, version, FrameKind.JOIN, join_payload(message, version))


_HelloFields = tuple[bytes, tuple[str, ...], str, bytes, str | None, tuple[int, int, int] | None, bytes | None]


@lru_cache(maxsize=8)
def _decode_hello_fields(data: bytes, version: int) -> _HelloFields:
    """Decode the fields after the host name. The result is cached, because most hosts send identical fields."""
    decoder = Decoder(data)
    devices = decoder.byte_string()
    gpus = tuple([decoder.text() for _ in range(decoder.count())])
    libtorch = decoder.text()
    dataset_sig = decoder.raw(SIGNATURE_BYTES)
    if version == 2:
        return devices, gpus, libtorch, dataset_sig, None, None, None
    run_id = decoder.text() if decoder.present() else None
    nccl = (decoder.u32(), decoder.u32(), decoder.u32()) if decoder.present() else None
    model_sig = decoder.raw(SIGNATURE_BYTES) if decoder.present() else None
    return devices, gpus, libtorch, dataset_sig, run_id, nccl, model_sig


def decode_join(payload: bytes, version: int) -> JoinMessage:
    """Parse a join payload, or raise WireError."""
    decoder = Decoder(payload)
    variant = decoder.u32()
    match variant:
        case 0:
            return Hello(decoder.text(), *_decode_hello_fields(decoder.rest(), version))
        case 1:
            ranks = tuple([decoder.u32() for _ in range(decoder.count())])
            salt_hex = decoder.text() if decoder.present() else None
            return Accept(ranks, salt_hex, decoder.u64())
        case 2:
            return Reject(decoder.text())
        case 3:
            return WorldFormed(decoder.text(), decoder.text() if decoder.present() else None)
        case 4:
            return RankExited(decoder.u32(), decoder.i32())
        case 5:
            return Abort(decoder.text())
    raise WireError(f"unknown join message type {variant} (expected 0 to 5)")


def rendezvous_payload(message: RendezvousMessage) -> bytes:
    """Serialize a rendezvous message. The format is the same in every version."""
    match message:
        case RendezvousHello():
            signature = _check_size(message.dataset_sig, SIGNATURE_BYTES, "dataset_sig")
            return b"\0" + signature + encode_u32(message.global_rank) + encode_text(message.host_name)
        case RoleGiven():
            return b"\1" + encode_u32(message.role)
        case Uid():
            return b"\2" + encode_bytes(_check_size(message.uid_bytes, UID_BYTES, "uid_bytes"))


def encode_rendezvous(key: bytes, version: int, message: RendezvousMessage) -> bytes:
    return encode_frame(key, version, FrameKind.RENDEZVOUS, rendezvous_payload(message))


def decode_rendezvous(payload: bytes) -> RendezvousMessage:
    """Parse a rendezvous payload, or raise WireError."""
    decoder = Decoder(payload)
    variant = decoder.u32()
    match variant:
        case 0:
            return RendezvousHello(decoder.raw(SIGNATURE_BYTES), decoder.u32(), decoder.text())
        case 1:
            role = decoder.u32()
            if role > Role.WAIT:
                raise WireError(f"unknown role {role} (expected 0 or 1)")
            return RoleGiven(Role(role))
        case 2:
            return Uid(_check_size(decoder.byte_string(), UID_BYTES, "uid_bytes"))
    raise WireError(f"unknown rendezvous message type {variant} (expected 0 to 2)")
