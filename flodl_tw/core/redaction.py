"""Removes secrets from error text, which needs no token to read, and from reports."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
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
_KEYWORD: Final = r"(?:token|secret|password|passwd|passphrase|credentials?|(?:api|access|secret|private)[-_]?key)"
_SECRET_ARGUMENT: Final = re.compile(rf"(?:{_KEYWORD}|[-_.](?:key|pass|pwd|auth))$", re.IGNORECASE)
_PRIVATE_KEY: Final = r"(?s)(PRIVATE KEY(?: BLOCK)?-----)(?:(?!-----).)+(?=-----END)"
_PATTERNS: Final = (
    _PRIVATE_KEY,
    r"(://[^/:@\s]*:)[^/\s]+(?=@)",
    r"(?i)(\bbearer +|authorization\W{1,4}(?:basic|token) +)[\w.~+/=-]{8,}",
    # NAME=VALUE, NAME: VALUE and --NAME VALUE. Decimal fractions are metrics, as in ms_per_token=0.1234.
    rf"""(?i)((?:{_KEYWORD}|(?-i:_KEY))['"]?(?:=|: *| = (?=['"]))|--[\w-]{{0,40}}{_KEYWORD}(?:['"],)? +)"""
    r"""(?:'[^']+'|"[^"]+"|(?!--|\d+\.\d)[^\s'"]{6,})""",
    # NAME = VALUE and NAME ..... VALUE, if the value cannot be a word or a number.
    rf"(?i)({_KEYWORD} +(?:=|\.{{3,}}) +)(?=[\w+/-]*\d)(?=[\w+/-]*[a-z])[\w+/=-]{{12,}}(?!\S)",
    r"(?i)([?&](?:sig|(?:x-amz-|x-goog-)?signature)=)[^\s&'\"]+",
    r"()\b(?:hf_[A-Za-z0-9]{30,}|gh[pousr]_\w{30,}|sk-[\w-]{20,}|AKIA[A-Z0-9]{16})",
)
"""Each matches a secret after its first group. They are compiled on first use, which keeps startup fast."""
_secrets: set[str] = set()


def register_secrets(environ: Mapping[str, str]) -> None:
    """Make ``redact_secrets`` hide the values of variables with names such as ``HF_TOKEN``, and passwords in URLs."""
    for name, value in environ.items():
        is_secret = _SECRET_NAME.search(name) and not _LOCATION_NAME.search(name)
        for secret in map(str.strip, value.splitlines() if is_secret else _URL_PASSWORD.findall(value)):
            _register(secret)


def _register(secret: str) -> None:
    if len(secret) >= MIN_SECRET_CHARS:
        # Exception messages often show a value's repr.
        _secrets.update((secret, repr(secret)[1:-1]))


def redact_secrets(text: str) -> str:
    """Redact join tokens and registered secrets. Call this before truncating, which could leave part of one."""
    for secret in sorted(_secrets, key=len, reverse=True):
        text = text.replace(secret, REDACTED)
    return redact_known_tokens(text)


def redact_output(text: str) -> str:
    """Redact registered secrets and anything that looks like a secret, because another host's are not registered."""
    text = redact_secrets(text)
    for pattern in _PATTERNS:
        text = re.sub(pattern, rf"\1{REDACTED}", text)
    return text


def redact_private_keys(text: str) -> str:
    """Redact PEM private keys. They span lines, so call this before passing single lines to ``redact_output``."""
    return re.sub(_PRIVATE_KEY, rf"\1{REDACTED}", text)


def _select_secret(name: str, value: str) -> list[str]:
    """Return the value to hide in all output, unless it is a short word after a name such as ``--target-key``."""
    is_word = name.lower().endswith("key") and re.fullmatch(r"[a-z_]{1,15}", value)
    return [] if is_word and not re.search(rf"{_KEYWORD}$", name, re.IGNORECASE) else [value]


def redact_command(argv: Sequence[str]) -> list[str]:
    """Redact the values of arguments such as ``--api-key``, and register them, because programs print their options."""
    redacted = []
    for previous, argument in zip(("", *argv), argv, strict=False):
        name, _, value = argument.partition("=")
        is_value = previous.startswith("-") and "=" not in previous and not argument.startswith("--")
        if is_value and _SECRET_ARGUMENT.search(previous):
            secrets, shown = _select_secret(previous, argument), REDACTED
        elif value and " " not in name and _SECRET_ARGUMENT.search(name):
            secrets, shown = _select_secret(name, value), f"{name}={REDACTED}"
        else:
            secrets, shown = _URL_PASSWORD.findall(argument), argument
        for secret in secrets:
            _register(secret)
        redacted.append(shown)
    return list(map(redact_output, redacted))
