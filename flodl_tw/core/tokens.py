"""Parsing and redaction of join tokens, signatures of HTTP requests, and the key in the dashboard's link."""

from __future__ import annotations

import hmac
import os
import re
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qs

from flodl_tw.core.errors import SettingError
from flodl_tw.core.formatting import format_count

SALT_BYTES: Final = 16
TOKEN_VARIABLE: Final = "FLODL_JOIN_TOKEN"  # noqa: S105  not a secret
USER_TOKEN_NAME: Final = ".flodl-tw.token"  # noqa: S105
"""The file in the home directory with the token that ``launch`` uses by default."""
TOKEN_DIGITS: Final = 2 * SALT_BYTES
REDACTED: Final = "(not shown)"
GENERATE_TOKEN_HINT: Final = "generate one with: flodl-tw token"  # noqa: S105
"""Avoids suggesting a shell redirect, which would create a world-readable file that is then refused."""
VIEW_PARAMETER: Final = "view"
"""The query parameter that has the view key. Redaction would hide a parameter named ``key`` or ``token``."""
VIEW_KEY_BYTES: Final = 10
"""Shorter than a token, so that neither users nor redaction take one for the other."""
_TOKEN = re.compile(rf"[0-9a-fA-F]{{{TOKEN_DIGITS}}}")
_TOKEN_LIKE = re.compile(r"[0-9a-fA-F]{24,}")
_known_tokens: dict[str, None] = {}  # Every token parsed so far, for redaction.


def parse_token(text: str, source: str, display_value: str = REDACTED) -> bytes:
    """Decode a hex token. Raise SettingError that names ``source`` and prints ``display_value``, not the token."""
    token = text.strip()
    if _TOKEN.fullmatch(token):
        _known_tokens[token.lower()] = None
        return bytes.fromhex(token)
    detail = ", not all of them hex" if len(token) == TOKEN_DIGITS else ""
    problem = f"expected {TOKEN_DIGITS} hex digits, got {format_count(len(token), 'character')}{detail}"
    raise SettingError(
        source, display_value, problem, GENERATE_TOKEN_HINT + (", or unset it" if source == TOKEN_VARIABLE else "")
    )


def generate_view_key() -> str:
    """Return a key that allows reading one controller's status, and nothing else."""
    return secrets.token_hex(VIEW_KEY_BYTES)


def derive_view_key(token: bytes, place: str) -> str:
    """Return a view key that depends only on the token and the controller's ``place``, and reveals neither."""
    digest = hmac.digest(token, b"flodl-tw view key\n" + os.fsencode(place), "sha256")
    return digest[:VIEW_KEY_BYTES].hex()


def format_dashboard_url(endpoint: str, view_key: str, *, tls: bool = False) -> str:
    """Return the link to the dashboard at ``endpoint``, which is ``HOST:PORT``."""
    scheme = "https" if tls else "http"
    return f"{scheme}://{endpoint}/?{VIEW_PARAMETER}={view_key}"


def find_view_key(address: str) -> str | None:
    """Return the key in a dashboard's link, or None for any other address."""
    query = address.partition("#")[0].partition("?")[2]
    keys = parse_qs(query).get(VIEW_PARAMETER)
    return keys[0] if keys else None


def sign_request(token: bytes, nonce: bytes, method: bytes, target: bytes, body: bytes) -> str:
    """Return what a command sends instead of the token. ``target`` is the path with its query.

    Only the body can contain a newline, so two different requests never have the same signed text.
    """
    return hmac.digest(token, b"\n".join((b"flodl-tw request", nonce, method, target, body)), "sha256").hex()


@dataclass(eq=False)
class ReloadableToken:
    """A token whose file may change between connection attempts. ``read`` is None if there is no file."""

    token: bytes | None = field(repr=False)
    read: Callable[[], bytes | None] | None
    _last_error: str = ""

    def get(self, warn: Callable[[str], object]) -> bytes | None:
        """Reload and return the token. On SettingError, warn once and keep the previous token."""
        if self.read is None:
            return self.token
        try:
            self.token = self.read()
            self._last_error = ""
        except SettingError as error:
            if str(error) != self._last_error:
                self._last_error = str(error)
                warn(f"{error}; keeping the previous token")
        return self.token


def erase_secret_variable(name: str) -> None:
    """Remove a secret variable from the environment.

    Overwrite it first, or ranks and the user's other processes could still read it from /proc/PID/environ.
    """
    if name in os.environ:
        _overwrite(name)
        del os.environ[name]


def _overwrite(name: str) -> None:
    try:
        # Imported lazily to keep startup fast.
        import ctypes
    except ImportError:
        raise SettingError(name, "", "a Python without ctypes cannot hide it", "use --token-file") from None

    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_void_p
    pointer = getenv(os.fsencode(name))
    if pointer:
        ctypes.memset(pointer, ord("x"), len(ctypes.string_at(pointer)))


def redact_token_like(text: str) -> str:
    """Redact anything in user input that looks like a token or most of one."""
    return _TOKEN_LIKE.sub(REDACTED, text)


def redact_known_tokens(text: str) -> str:
    """Redact every token that this process has parsed."""
    lowered = text.lower()
    for token in _known_tokens:
        if token in lowered:
            text = re.sub(token, REDACTED, text, flags=re.IGNORECASE)
    return text


def find_known_tokens(text: str) -> list[tuple[int, int]]:
    """Return the positions of what ``redact_known_tokens`` hides."""
    return [found.span() for token in _known_tokens for found in re.finditer(token, text, re.IGNORECASE)]


def format_path(path: str) -> str:
    """Format a path on one line. Redact a token that was passed as a path by mistake."""
    if _TOKEN.fullmatch(path):
        return REDACTED
    return path if path.isprintable() else repr(path)


def reject_token_argument(argv: Iterable[str]) -> None:
    """Reject ``--token``, which would be parsed as an abbreviation and echoed in errors."""
    if any(arg.partition("=")[0] == "--token" for arg in argv):
        problem = "arguments are visible to all users of this machine"
        raise SettingError("--token", REDACTED, problem, f"use --token-file or {TOKEN_VARIABLE}")
