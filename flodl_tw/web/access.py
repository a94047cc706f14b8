"""Decides who may read the status, act as an operator, or check admission.

    Credential                                  Read the status   Stacks, logs, actions
    The owner's socket on this machine          yes               yes
    The token, or a job's operator token        yes               yes
    The key in the dashboard's link             yes               no

The owner's browser has the owner's socket too, whichever site it shows. A request that has only the socket must
therefore name this server in its Host header.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from twisted.internet.interfaces import ITransport

from flodl_tw.controller.controller import Controller
from flodl_tw.core.addresses import classify
from flodl_tw.mux.peeker import internet_address
from flodl_tw.net.peer_uid import UNKNOWN_USER, Peer, identify_peer
from flodl_tw.web.auth import AuthRequest, HttpError, JobIdentity, detect_cross_site, has_foreign_host

NONCE_BYTES: Final = 16
_FROM_ANOTHER_HOST: Final = "from another host"
_OBSTACLES: Final = {
    Peer.OTHER_USER: "from another user",
    Peer.REMOTE: _FROM_ANOTHER_HOST,
    Peer.UNKNOWN: f"from this machine ({UNKNOWN_USER})",
}


@dataclass(frozen=True, slots=True)
class AccessSettings:
    """The parts of ``ControllerSettings`` that decide access. ``own_names`` are extra names for the Host header."""

    view_key: str = field(default="", repr=False)
    job: JobIdentity | None = None
    own_names: tuple[str, ...] = ()
    trusts_sockets: bool = True
    """False if processes of the owner, such as ssh tunnels or a sidecar proxy, carry other users' connections."""
    open_admission: bool = False
    is_proxy: Callable[[str], bool] = lambda address: False


class AccessPolicy:
    """The rules of one controller. Each ``require_`` method raises HttpError with status 403 if they refuse a request.

    A ``transport`` is None if the client has disconnected. ``verb`` and ``noun`` name the action in errors.
    """

    def __init__(self, controller: Controller, settings: AccessSettings) -> None:
        self._controller = controller
        self._settings = settings
        self.job = settings.job
        self.nonce = secrets.token_hex(NONCE_BYTES).encode()
        hostname = socket.gethostname()
        names = ("localhost", hostname, hostname.partition(".")[0], *settings.own_names)
        self._own_names = frozenset(name.lower() for name in names)

    def has_reader_credential(self, attempt: AuthRequest) -> bool:
        return attempt.has_view_key(self._settings.view_key) or self._has_operator_token(attempt)

    def require_reader(self, attempt: AuthRequest, transport: ITransport | None) -> None:
        """Admit the owner, a token or the link's key.

        Origin does not matter, because a browser shows the response to no other site, and the owner may follow a link.
        """
        if self.has_reader_credential(attempt):
            return
        peer = _identify(transport)
        if peer is Peer.NO_SOCKET:
            # Only code in this process, such as a test with a ClockedController, can use an in-memory transport.
            return
        obstacle = self._find_obstacle(attempt, peer, transport)
        if obstacle is None and has_foreign_host(attempt, self._own_names):
            obstacle = f"for the Host {attempt.host!r}"
        if obstacle is None:
            return
        sent = _describe_sent(attempt, attempt.view_keys)
        problem = f"reading the status {obstacle} needs the dashboard link's key or the token, and {sent}"
        fix = "use the whole dashboard link that the job or controller printed"
        raise HttpError(403, f"{problem}: {fix}", needs_token=True, problem=problem)

    def require_operator(self, attempt: AuthRequest, transport: ITransport | None, verb: str, noun: str) -> None:
        """Admit the owner or a token."""
        has_token = self._has_operator_token(attempt)
        self._require_own_site(attempt, verb, has_token=has_token)
        if has_token:
            return
        obstacle = self._find_obstacle(attempt, _identify(transport), transport)
        if obstacle is None and self.job is None and attempt.remote_reason:
            # A TCP proxy that root runs beside a separate controller must not make its clients operators.
            is_loopback = classify(attempt.address).loopback
            reason = attempt.remote_reason if is_loopback else f"from the non-loopback address {attempt.address}"
            raise _make_token_error(attempt, f"{noun} {reason}", suggests_localhost=True)
        if obstacle is not None:
            is_elsewhere = self._settings.trusts_sockets and attempt.remote_reason is not None
            raise _make_token_error(attempt, f"{noun} {obstacle}", suggests_localhost=is_elsewhere)

    def require_joiner(self, attempt: AuthRequest, transport: ITransport | None, verb: str, noun: str) -> None:
        """Admit a client that could join, and so learn the same by trying."""
        has_token = attempt.has_token(self._controller.salt, self.nonce)
        self._require_own_site(attempt, verb, has_token=has_token)
        if has_token:
            return
        if self._controller.credentialed:
            raise _make_token_error(attempt, noun)
        if self._settings.open_admission:
            return
        if obstacle := _OBSTACLES.get(_identify(transport)):
            problem = f"{noun} {obstacle} is not allowed, because this controller admits only its owner's hosts"
            fix = "give it a token, or use a separate flodl-tw controller --open-admission"
            raise HttpError(403, f"{problem}: {fix}", needs_token=False)

    def _has_operator_token(self, attempt: AuthRequest) -> bool:
        if self.job is None:
            return attempt.has_token(self._controller.salt, self.nonce)
        tokens = (self.job.operator_token, self._controller.token)
        return any(attempt.has_token(token, self.nonce) for token in tokens if token)

    def _require_own_site(self, attempt: AuthRequest, verb: str, *, has_token: bool) -> None:
        refusal = f"a possible cross-site request may not {verb}"
        if reason := detect_cross_site(attempt):
            raise HttpError(403, f"{refusal}: {reason}", needs_token=False)
        if not has_token and has_foreign_host(attempt, self._own_names):
            problem = f"its Host {(attempt.host or '').lower()!r} is not allowed"
            fix = "use localhost or the controller's IP address, or send the token as Authorization: Bearer TOKEN"
            raise HttpError(403, f"{refusal}: {problem} ({fix})", needs_token=True)

    def _find_obstacle(self, attempt: AuthRequest, peer: Peer, transport: ITransport | None) -> str | None:
        """Return why the connection does not prove that the client is the owner, or None if it does."""
        is_loopback = classify(attempt.address).loopback
        if not self._settings.trusts_sockets:
            return "(even from loopback)" if is_loopback else _FROM_ANOTHER_HOST
        if attempt.proxy_header is not None:
            return f"through a proxy ({attempt.proxy_header})"
        if transport is not None and self._is_proxy(transport):
            # The socket is the proxy's, and says nothing about the user behind it.
            return "through a proxy (PROXY)"
        if peer is Peer.NO_SOCKET and not is_loopback:
            return _FROM_ANOTHER_HOST
        return _OBSTACLES.get(peer)

    def _is_proxy(self, transport: ITransport) -> bool:
        address = internet_address(transport.getPeer())
        return address is not None and self._settings.is_proxy(classify(address[0]).text)


def _identify(transport: ITransport | None) -> Peer:
    return Peer.UNKNOWN if transport is None else identify_peer(transport)


def _describe_sent(attempt: AuthRequest, other_credentials: tuple[str, ...] = ()) -> str:
    return "the one sent is wrong" if attempt.tokens or attempt.signed or other_credentials else "none was sent"


def _make_token_error(attempt: AuthRequest, subject: str, *, suggests_localhost: bool = False) -> HttpError:
    fix = "send Authorization: Bearer TOKEN"
    if suggests_localhost:
        fix += ", or connect to localhost as the owner on the controller's machine"
    problem = f"{subject} needs the token, and {_describe_sent(attempt)}"
    return HttpError(403, f"{problem}: {fix}", needs_token=True, problem=problem)
