"""Joins a torchrun host to the controller, retrying until it is accepted or permanently refused."""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Callable
from typing import Final

from flodl_tw.core.addresses import format_endpoint
from flodl_tw.core.tokens import ReloadableToken
from flodl_tw.core.wire.join_policy import MAX_SILENT_CLOSES, REPLY_SECS, explain_silent_close
from flodl_tw.core.wire.refusals import read_refusal_code
from flodl_tw.limits import Limits
from flodl_tw.torchrun.link import BlockingLink
from flodl_tw.torchrun.session import SessionEnd, SessionEndCause, TorchrunSession
from flodl_tw.torchrun.settings import CONF, HostSettings

PAUSE_SECS: Final = 1.0
"""Average delay between attempts."""


class JoinFailedError(Exception):
    """Joining failed. ``end`` describes the last connection, or is None after a timeout."""

    def __init__(self, text: str, end: SessionEnd | None = None) -> None:
        super().__init__(text)
        self.end = end


def join(settings: HostSettings, limits: Limits, warn: Callable[[str], None]) -> BlockingLink:
    """Return a link on which the host was accepted, or raise ``JoinFailedError``."""
    endpoint = format_endpoint(*settings.controller)
    deadline = time.monotonic() + settings.join_secs
    token = ReloadableToken(settings.token, settings.read_token)
    last_reason = ""
    silent = 0
    while (remaining := deadline - time.monotonic()) > 0:
        try:
            link = _handshake(settings, limits, remaining, token.get(warn))
        except OSError as error:
            reason = str(error)
        else:
            if link.session.accepted is not None:
                return link
            end = link.session.end or SessionEnd(SessionEndCause.LOST, "no reply")
            link.close()
            silent = silent + 1 if end.cause is SessionEndCause.LOST else 0
            if silent == MAX_SILENT_CLOSES:
                causes = explain_silent_close(f"{CONF} token_file=FILE", has_token=settings.token is not None)
                reason = f"{causes}; if it uses --tls-required, connect through flodl-tw tunnel"
                raise JoinFailedError(f"{endpoint} closed {silent} connections during the handshake: {reason}", end)
            if end.cause is not SessionEndCause.LOST and not end.retry:
                raise JoinFailedError(f"cannot join {endpoint}: {end.text}", end)
            reason = end.text
        # Compare only the refusal code, because the rest may contain a countdown.
        if read_refusal_code(reason) != read_refusal_code(last_reason):
            warn(f"cannot join {endpoint} yet ({reason}); retrying for {remaining:.0f} s")
        last_reason = reason
        time.sleep(PAUSE_SECS * (0.5 + random.random()))  # noqa: S311  jitter only
    raise JoinFailedError(f"could not join {endpoint} within {settings.join_secs:g} s ({last_reason})")


def _handshake(settings: HostSettings, limits: Limits, remaining: float, token: bytes | None) -> BlockingLink:
    """Connect, send the hello and wait for a reply or a timeout."""
    connection = socket.create_connection(settings.controller, min(limits.connect, remaining))
    connection.settimeout(None)
    session = TorchrunSession(settings.hello, settings.offer, token)
    link = BlockingLink(connection, session, limits)
    link.wait(lambda: session.accepted or session.end, min(REPLY_SECS, remaining))
    return link
