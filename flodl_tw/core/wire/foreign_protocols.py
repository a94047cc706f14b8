"""Detection of unsupported protocols from a connection's first four bytes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from flodl_tw.core.tls import TLS_PREFIXES


@dataclass(frozen=True, slots=True)
class ForeignProtocol:
    """An unsupported protocol: ``label`` is its key in counters, and ``reason`` is the log message."""

    label: str
    reason: str


_PROXY_HINT: Final = "if you run flodl-tw controller, add the sender to --proxy-protocol-from; or turn off"
_OLD_TORCH: Final = ForeignProtocol(
    "old torch", "it uses an old store protocol: use torch 2.2 or newer, or set FLODL_TW_MASTER_ADDR=rank0"
)
_BY_PREFIX: Final = (
    ((b"PROX",), "PROXY header", "a PROXY protocol header", f"{_PROXY_HINT} send-proxy"),
    ((b"\r\n\r\n",), "PROXY header", "a PROXY protocol v2 header", f"{_PROXY_HINT} send-proxy-v2"),
    (
        TLS_PREFIXES,
        "TLS hello",
        "TLS",
        "use http://, terminate TLS in a proxy or, if you run flodl-tw controller, add --tls-cert",
    ),
    ((b"PRI ",), "HTTP/2", "HTTP/2", "configure the client or proxy to use HTTP/1.1"),
    ((b"CONN",), "CONNECT", "HTTP CONNECT", "this port is not a proxy; check the client's proxy settings"),
    ((b"SSH-",), "SSH", "SSH", "check the client's port"),
)


def identify_protocol(magic: bytes) -> ForeignProtocol:
    """Guess the protocol from a connection's unexpected first four bytes. Label unrecognized data ``noise``."""
    if magic[:1] == b"\3" and magic[2:] == b"\0\0":
        return _OLD_TORCH
    for prefixes, label, protocol, hint in _BY_PREFIX:
        if magic.startswith(prefixes):
            return ForeignProtocol(label, f"it uses {protocol}: {hint}")
    return ForeignProtocol("noise", f"its first bytes {magic.hex()} match no known protocol")
