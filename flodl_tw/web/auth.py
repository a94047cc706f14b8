"""The credentials and headers of an HTTP request, independent of the web server. ``access.py`` judges them."""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlsplit

from flodl_tw.core.addresses import classify, is_address
from flodl_tw.core.tokens import sign_request

JOB_HEADER: Final = "Flodl-Job"
"""Names the job that a request is meant for, in case another job has taken its port."""
NONCE_HEADER: Final = "Flodl-Nonce"
"""Sent with every 403. A signature is valid only for the controller process that has this value."""
SIGNATURE_SCHEME: Final = "Flodl-Signature"
"""The scheme of an Authorization header that has a signature instead of the token."""
PROXY_HEADERS: Final = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")


@dataclass(frozen=True, slots=True)
class JobIdentity:
    """The public ID of a ``launch`` or ``run`` job, and a token that allows operator actions but not joining.

    Commands use that token only for a recorded address that reports the job's ID.
    """

    job_id: str
    operator_token: bytes = field(repr=False)


class HttpError(Exception):
    """A refused request, with the status code, the message and any other ``fields`` of the JSON response."""

    def __init__(self, code: int, error: str, **fields: object) -> None:
        super().__init__(error)
        self.code = code
        self.body = {"error": error, **fields}


def _is_equal(sent: str, expected: str) -> bool:
    return hmac.compare_digest(sent.encode("utf-8", "replace"), expected.encode())


@dataclass(frozen=True, slots=True)
class SignedRequest:
    """A signature, and the parts of the request that it covers."""

    signature: str
    method: bytes
    target: bytes
    body: bytes


@dataclass(frozen=True, slots=True)
class AuthRequest:
    """The parts of a request that determine its authorization."""

    address: str
    host: str | None = None
    origin: str | None = None
    fetch_site: str | None = None
    tokens: tuple[str, ...] = field(default=(), repr=False)
    view_keys: tuple[str, ...] = field(default=(), repr=False)
    signed: SignedRequest | None = field(default=None, repr=False)
    proxy_header: str | None = None

    def has_token(self, token: bytes, nonce: bytes) -> bool:
        """Return whether the request contains the token, or was signed with it for the controller with ``nonce``."""
        if signed := self.signed:
            return _is_equal(signed.signature, sign_request(token, nonce, signed.method, signed.target, signed.body))
        return any(_is_equal(sent.lower(), token.hex()) for sent in self.tokens)

    def has_view_key(self, key: str) -> bool:
        return bool(key) and any(_is_equal(sent, key) for sent in self.view_keys)

    @property
    def remote_reason(self) -> str | None:
        """The reason to treat the request as remote, or None if it is local or came through an SSH tunnel.

        A local reverse proxy makes every request come from loopback, so the headers are checked too.
        """
        if not classify(self.address).loopback:
            return "from another host"
        if self.proxy_header is not None:
            return f"through a proxy ({self.proxy_header})"
        name = None if self.host is None else parse_host_header(self.host)
        if self.host is None or name == "localhost":
            return None
        if name and is_address(name) and classify(name).loopback:
            return None
        return f"for the non-loopback Host {self.host!r}"


def parse_host_header(host: str) -> str | None:
    """Return the lowercase name in a Host header, without brackets, or None if it is malformed."""
    try:
        parts = urlsplit(f"//{host}")
        _ = parts.port
    except ValueError:
        return None
    return (parts.hostname or "").removesuffix(".")


def detect_cross_site(attempt: AuthRequest) -> str | None:
    """Return the reason to suspect that another site's page has sent the request, or None."""
    host = (attempt.host or "").lower()
    # Browsers omit the default port from both Origin and Host.
    if attempt.origin is not None and (not host or attempt.origin.lower() not in (f"http://{host}", f"https://{host}")):
        return f"its Origin {attempt.origin!r} is not this server (a reverse proxy must forward the Host header)"
    if (attempt.fetch_site or "").lower() == "cross-site":
        return "its Sec-Fetch-Site is cross-site"
    return None


def has_foreign_host(attempt: AuthRequest, own_names: frozenset[str]) -> bool:
    """Return whether the Host header could be another site's name, as after DNS rebinding. Names must be lowercase."""
    if attempt.host is None:
        return False
    name = parse_host_header(attempt.host)
    if name is None:
        return True
    is_plain_address = is_address(name) and "%" not in name
    return not (is_plain_address or name in own_names)
