"""Identifies the servers that often hold a torchrun endpoint, and that do not reply to a hello."""

from __future__ import annotations

import struct
from typing import Final

from flodl_tw.agent.control.exchange import exchange
from flodl_tw.core.store.wire import VALIDATE_MAGIC, Opcode
from flodl_tw.net.connector import create_endpoint
from flodl_tw.util.reactor import IReactor

TIMEOUT_SECS: Final = 1.0
_COUNT_KEYS: Final = struct.pack("<BIB", Opcode.VALIDATE, VALIDATE_MAGIC, Opcode.GETNUMKEYS)
_COUNT_BYTES: Final = 8
ETCD: Final = "is an etcd server, which flodl-tw does not use: choose a free port on one of the job's hosts"
TORCH_STORE: Final = (
    "is a PyTorch store, probably torchrun's: if it belongs to this job, use flodl-tw on every host; "
    "otherwise stop that job or choose another port"
)


async def identify_server(reactor: IReactor, host: str, port: int) -> str | None:
    """Return what listens at the address and what to do about it, or None if it is neither etcd nor a TCPStore."""
    endpoint = create_endpoint(reactor, host, port, TIMEOUT_SECS)
    request = b"GET /version HTTP/1.0\r\n\r\n"
    if response := await exchange(reactor, endpoint, request, lambda data: b"}" in data, TIMEOUT_SECS):
        return ETCD if b'"etcdserver"' in response else None
    count = await exchange(reactor, endpoint, _COUNT_KEYS, lambda data: len(data) >= _COUNT_BYTES, TIMEOUT_SECS)
    return TORCH_STORE if len(count) == _COUNT_BYTES and count.endswith(bytes(4)) else None
