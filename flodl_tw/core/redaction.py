"""Removes secrets from error text, which the controller publishes on routes that need no token."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from flodl_tw.core.tokens import REDACTED, redact_known_tokens

MIN_SECRET_CHARS: Final = 6
"""Shorter values, such as ``false``, would match ordinary text."""
_SECRET_NAME: Final = re.compile(
    r"(TOKEN|SECRET|PASSWORD|PASSWD|PASSPHRASE|APIKEY|CREDENTIALS?|CONNECTION_STRING|(^|_)(KEY|PASS|AUTH)|_PWD)(_|$)",
    re.IGNORECASE,
)
_LOCATION_NAME: Final = re.compile(r"_(FILE|PATH|DIR|SOCK)$", re.IGNORECASE)
_URL_PASSWORD: Final = re.compile(r"://[^/:@\s]*:([^/@\s]+)@")
_secrets: set[str] = set()


def register_secrets(environ: Mapping[str, str]) -> None:
    """Make ``redact_secrets`` hide the values of variables with names such as ``HF_TOKEN``, and passwords in URLs."""
    for name, value in environ.items():
        is_secret = _SECRET_NAME.search(name) and not _LOCATION_NAME.search(name)
        for secret in map(str.strip, value.splitlines() if is_secret else _URL_PASSWORD.findall(value)):
            if len(secret) >= MIN_SECRET_CHARS:
                # Exception messages often show a value's repr.
                _secrets.update((secret, repr(secret)[1:-1]))


def redact_secrets(text: str) -> str:
    """Redact join tokens and registered secrets. Call this before truncating, which could leave part of one."""
    for secret in sorted(_secrets, key=len, reverse=True):
        text = text.replace(secret, REDACTED)
    return redact_known_tokens(text)
