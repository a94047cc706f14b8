"""Helpers that encode TCPStore queries and read recorded sessions."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from flodl_tw.core.store.session import StoreEffects, StoreSession
from flodl_tw.core.store.wire import Opcode
from tests.support.wire_vectors import VECTOR_DIR

HELLO = bytes.fromhex("00cef7853c")
CAPTURES = sorted((VECTOR_DIR / "tcpstore").glob("*.txt"))


def text(value: bytes) -> bytes:
    return struct.pack("<Q", len(value)) + value


def i64(value: int) -> bytes:
    return struct.pack("<q", value)


def q(opcode: Opcode, *fields: bytes | int) -> bytes:
    """Encode a query with a fixed number of fields."""
    return bytes((opcode,)) + b"".join(i64(each) if isinstance(each, int) else text(each) for each in fields)


def many(opcode: Opcode, *fields: bytes, count: int | None = None) -> bytes:
    """Encode a count-prefixed query. MULTI_SET counts pairs."""
    if count is None:
        count = len(fields) // 2 if opcode == Opcode.MULTI_SET else len(fields)
    return bytes((opcode,)) + struct.pack("<Q", count) + b"".join(map(text, fields))


def sent(outcome: StoreEffects) -> bytes:
    return b"".join(outcome.replies)


def full_response(client: StoreSession, request: bytes) -> bytes:
    """Send a query and return the complete response."""
    outcome = client.feed(request)
    response = sent(outcome)
    while outcome.has_more:
        outcome = client.feed(b"")
        response += sent(outcome)
    return response


@dataclass
class Call:
    """A recorded client call, as (request, response) pairs."""

    name: str
    turns: list[tuple[bytes, bytes]]


def calls(path: Path) -> Iterator[Call]:
    call: Call | None = None
    for line in path.read_text("utf-8").splitlines():
        if line.startswith("== "):
            if call is not None:
                yield call
            call = Call(line[3:], [])
        elif call is not None and line.startswith(("   > ", "   < ")):
            data = bytes.fromhex(line[5:].partition("   |")[0])
            if line[3] == ">":
                call.turns.append((data, b""))
            else:
                call.turns[-1] = (call.turns[-1][0], call.turns[-1][1] + data)
    if call is not None:
        yield call


def conversations(path: Path) -> Iterator[tuple[bytes, list[Call]]]:
    """Yield the request bytes and calls of each recorded connection."""
    up, part = b"", list[Call]()
    for call in calls(path):
        if part and call.turns and call.turns[0][0].startswith(HELLO):
            yield up, part
            up, part = b"", list[Call]()
        up += b"".join(turn[0] for turn in call.turns)
        part.append(call)
    yield up, part


def is_same_response(call: Call, response: bytes, recorded: bytes) -> bool:
    """Compare responses, ignoring the hash-dependent order of listed keys."""
    if call.name.startswith("list_keys"):
        return listed(response) == listed(recorded)
    return response == recorded


def listed(response: bytes) -> list[bytes]:
    """Return the sorted keys of a LIST_KEYS response."""
    count, at, keys = struct.unpack_from("<q", response)[0], 8, []
    for _ in range(count):
        end = at + 8 + struct.unpack_from("<Q", response, at)[0]
        keys.append(response[at + 8 : end])
        at = end
    assert at == len(response)
    return sorted(keys)
