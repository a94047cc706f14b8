"""The join retry policy, shared by the agent and the torchrun backend."""

from __future__ import annotations

from typing import Final

from flodl_tw.core.tokens import TOKEN_VARIABLE
from flodl_tw.core.wire.refusals import RefusalCode, read_refusal_code

REPLY_SECS: Final = 30  # Timeout for the controller's reply to a hello.
REPLACEMENT_RETRY_SECS: Final = 1.0  # Delay between attempts to replace another host.
MAX_SILENT_CLOSES: Final = 3  # Stop retrying after this many consecutive hellos get no reply.
_PERMANENT_CODES: Final = frozenset(code.value for code in RefusalCode if not code.retry)


def is_retryable(reason: str) -> bool:
    """Return whether a join may succeed after a Reject with this reason. Unknown codes are retried."""
    return read_refusal_code(reason) not in _PERMANENT_CODES


def explain_silent_close(token_option: str, *, has_token: bool) -> str:
    """Return the likely causes and fixes when the controller closes a connection without replying to the hello.

    ``token_option`` is the name of the token file option to suggest.
    """
    if has_token:
        cause = "the token is wrong, or the run does not use one"
        hint = "compare it with the token that the controller's log refers to"
    else:
        cause = "the run requires a token"
        hint = f"set {token_option} (or {TOKEN_VARIABLE})"
    return f"most likely {cause}; {hint}; a flodl version mismatch can also cause this, so compare both sides' versions"
