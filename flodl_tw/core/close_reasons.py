"""Connection close reasons, shared by logs, the dashboard and JSON documents."""

from __future__ import annotations

from enum import Enum


class _DescribedEnum(Enum):
    meaning: str

    def __new__(cls, code: str, meaning: str) -> _DescribedEnum:
        self = object.__new__(cls)
        self._value_ = code
        self.meaning = meaning
        return self


class DropReason(_DescribedEnum):
    """The reason why a connection was dropped."""

    BEFORE_CHANNEL = ("before-channel", "closed before sending four bytes, like a health check or port scan")
    PEEK_DEADLINE = ("peek-deadline", "timed out waiting for the first four bytes")
    PROXY_HEADER = ("proxy-header", "missing or incomplete PROXY header from a --proxy-protocol-from address")
    UNKNOWN_CHANNEL = ("unknown-channel", "the first four bytes match no supported protocol")
    TLS_FAILED = ("tls-failed", "the TLS handshake failed")
    PLAINTEXT = ("in-the-clear", "remote plaintext connection while TLS is required")
    UNSERVED_CHANNEL = ("unserved-channel", "the channel is not enabled in this run")
    CHANNEL_FULL = ("channel-full", "the total or per-address limit on rank connections was reached")
    OTHER_USER = ("other-user", "another Unix user connected as a rank, but the run allows only its owner")
    EVICTED = ("crowded-out", "too many pending connections; the busiest address's oldest one was evicted")
    CUT_OFF_HELLO = ("cut-off-hello", "closed partway through the hello")
    HELLO_DEADLINE = ("hello-deadline", "timed out waiting for a complete hello")
    BAD_FRAME = ("bad-frame", "malformed frame")
    NO_TOKEN = ("no-token", "the hello was not signed with a token, but one is required")
    WRONG_TOKEN = ("wrong-token", "a frame failed authentication, probably because of another run's token")
    REPLAYED = ("replayed", "the hello appears to be replayed by a peer without the token")
    RESUME_REFUSED = ("resume-refused", "an attempt to resume matched no session or failed authentication")
    RENDEZVOUS_EARLY = ("rendezvous-early", "a rank connected before the world formed")
    RENDEZVOUS_REFUSED = ("rendezvous-refused", "a rank connection violated the rendezvous protocol or was replaced")
    STORE_REFUSED = ("store-refused", "store connection from another address or user, or while no world exists")
    STORE_CLOSED = ("store-closed", "a store client sent invalid data or exceeded a limit")
    BACKEND_UNREACHABLE = ("backend-unreachable", "the forwarding backend did not respond in time")
    IDLE_FORWARD = ("idle-forward", "a forwarded connection was idle after the first four bytes")
    CUT_OFF_REQUEST = ("cut-off-request", "closed partway through an HTTP request")
    REQUEST_DEADLINE = ("request-deadline", "timed out waiting for a complete HTTP request")
    HTTP_400 = ("http-400", "malformed HTTP request")
    HTTP_413 = ("http-413", "HTTP request body too large")
    HTTP_414 = ("http-414", "HTTP request line too long")
    HTTP_431 = ("http-431", "HTTP request headers too large")
    UNREAD_RESPONSE = ("unread-answer", "evicted because the client was not reading its HTTP response")


class ForwardCloseReason(_DescribedEnum):
    """The reason why a forwarded connection closed."""

    CLOSED = ("closed", "both sides finished sending")
    CLIENT_LOST = ("dialer-lost", "the client reset the connection or timed out")
    BACKEND_LOST = ("backend-lost", "the backend reset the connection or timed out")
    NO_BACKEND = ("no-backend", "no backend accepted the connection")
    IDLE = ("idle", "no data followed the first four bytes")
    OLD_ROUND = ("old-round", "the next world formed")
    STOPPED = ("stopped", "the controller was stopped")


class LinkCloseReason(Enum):
    """The reason why a control connection closed."""

    CLOSED = "closed"
    RESET = "reset"
    SILENT = "silent"
    PROTOCOL_ERROR = "protocol error"
    ABORTED = "aborted"  # Any kind of close after the host was sent an Abort.


def describe_link_close(code: str) -> str:
    """Return the phrase that messages use for a ``LinkCloseReason`` value."""
    return {"silent": "connection timed out", "protocol error": code}.get(code, f"connection {code}")
