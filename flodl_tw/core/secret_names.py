"""Decides whether a named value is a secret. In machine learning, most keys and tokens are not.

For two kinds of name, the value decides:

- A name that describes data, such as ``--metric_key``, ``--pad_token`` or ``SECRET_NAME``, keeps words and special
  tokens, such as ``eval/loss``, ``resnet50`` and ``<pad>``. It hides values that look generated, long numbers, and
  values with punctuation such as ``@`` or ``!``.
- A name that could be either, such as ``--foo_key``, ``--dataset_token`` or ``--pat``, keeps special tokens. In an
  argument or in text, it also keeps plain words, such as ``painting``, but not one word with a number.

A secret that a release hid must stay hidden. ``tests/compat/test_redaction.py`` lists the only exceptions.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Final

KEYWORDS: Final = (
    "key",
    "token",
    "secret",
    "password",
    "passwd",
    "passphrase",
    "pass",
    "pwd",
    "pw",
    "pat",
    "psk",
    "auth",
    "credential",
    "credentials",
    "connection_string",
    "connectionstring",
)
"""The name of a secret ends with one of these."""

# Patterns are compiled on first use, which keeps startup fast.
_WORD: Final = r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[0-9]+"
_CREDENTIAL_KINDS: Final = (
    "api|access|secret|private|auth|oauth|bearer|refresh|session|security|account|admin|app|bot|client|deploy"
    "|encryption|join|license|master|service|signing|ssh|sas|subscription|webhook"
    "|anthropic|aws|azure|clearml|comet|gh|github|gitlab|hf|hub|huggingface|kaggle|mlflow|neptune|openai|slack|wandb"
)
_DATA_KINDS: Final = (
    "bos|eos|eot|pad|padding|unk|sep|cls|mask|special|start|end|stop|next|first|last|max|min|num|per|placeholder"
    "|image|video|audio|text|prompt|label|target|input|output|missing|unexpected|forward|backward|single|multi"
)
_INDEX_KINDS: Final = (
    "column|feature|dataset|split|metric|monitor|loss|sort|group|cache|config|dict|model|layer|param|checkpoint"
)
"""The key of one of these is an index, but its token or pass gives access to it."""
_CREDENTIAL_NAME: Final = (
    r"(?:password|passwd|passphrase|secret|credentials?|connection_?string|_(?:pass|pwd|auth)|(?:^|_)(?:pw|tls_psk)"
    rf"|(?:api|access|secret|private)key|(?:^|_)(?:{_CREDENTIAL_KINDS})_?(?:key|token))$"
)
_DATA_NAME: Final = rf"(?:^|_)(?:(?:{_DATA_KINDS})_(?:key|token|pass)|(?:{_INDEX_KINDS})_key)$"
_AMBIGUOUS_NAME: Final = r"(?:(?:^|_)(?:key|pat)|token)$"
_ABBREVIATION: Final = r"(?:^|_)(?:pw|pat)$"
_WEIGHT_OR_PATTERN: Final = r".{0,5}|\d*\.\d+|[\w./-]*(?:\*|\{\w*\})[\w.*/-]*"
"""The values of ``pw`` and ``pat`` if they stand for a weight, patience or a file pattern."""
_ORDINARY_VALUE: Final = r"(?i)true|false|none|null|\$\{?[a-z_]+\}?|[\w./~-]+\.(?:json|ya?ml|txt|pem|key|py)"
"""Switches, references to variables, and file names."""
_SYMBOL: Final = r"[<\[].*[>\]]|.{0,5}"
"""Special tokens such as ``<pad>``, and short values."""
_PLAIN: Final = (
    rf"(?![A-Za-z]+\d+[a-z]?$)(?:(?:[A-Z]?[a-z]{{1,15}}(?:\d{{1,3}}[a-z]?)?|\d{{1,6}})(?:[_./]|$))+|{_SYMBOL}"
)
"""Words such as ``eval/top1_acc``, except for one word with a number, which is a common form of password."""
_LABEL: Final = r"(?!\d{7})[\w./:,# -]+|[a-z_/]+@\d{1,3}"
_GENERATED: Final = (
    r"[A-Za-z0-9]{20}|(?=[A-Za-z0-9]{12})[A-Za-z]*\d+[A-Za-z]|\d[A-Za-z]{2,}\d|(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
)


class Source(Enum):
    """The kind of text that contains a named value."""

    TEXT = auto()
    ARGUMENT = auto()
    VARIABLE = auto()


def is_secret(name: str, value: str, source: Source) -> bool:
    """Return whether to hide ``value``. The value decides if the name does not, as for ``foo_key``."""
    words = "_".join(re.findall(_WORD, name)).lower()
    if re.fullmatch(_ORDINARY_VALUE, value):
        return False
    if re.search(_ABBREVIATION, words) and re.fullmatch(_WEIGHT_OR_PATTERN, value):
        return False
    if re.search(_DATA_NAME, words):
        return not is_label(value)
    if re.search(_CREDENTIAL_NAME, words):
        return True
    # PWD is the working directory.
    if source is not Source.TEXT and (words in ("token", "pass", "auth") or name.endswith("-pwd")):
        return True
    if not re.search(_AMBIGUOUS_NAME, words):
        return False
    if source is Source.VARIABLE:
        return not re.fullmatch(_SYMBOL, value)
    # In text, most keys belong to a dictionary.
    is_suspect = source is Source.ARGUMENT or words.endswith("token") or name.endswith("_KEY")
    return looks_generated(value) or (is_suspect and not re.fullmatch(_PLAIN, value))


def is_label(value: str) -> bool:
    """Return whether ``value`` could name a metric, a model or a special token, as ``val/mAP50-95`` does."""
    return bool(re.fullmatch(_SYMBOL, value) or (re.fullmatch(_LABEL, value) and not looks_generated(value)))


def looks_generated(value: str) -> bool:
    """Return whether part of ``value`` is a UUID, is too long for a word, or mixes letters and digits irregularly."""
    return re.search(_GENERATED, value) is not None
