"""Converts torchrun's rendezvous parameters to host settings."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol

from flodl_tw.config.token_file import read_token_file
from flodl_tw.core.addresses import parse_endpoint
from flodl_tw.core.errors import SettingError
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.tokens import REDACTED, TOKEN_VARIABLE, erase_secret_variable, parse_token
from flodl_tw.core.wire.extensions import Torchrun
from flodl_tw.core.wire.messages import SIGNATURE_BYTES, Hello

BACKEND: Final = "flodl"
CONF: Final = "--rdzv-conf"
JOIN_SECS: Final = 600
"""Default ``join_timeout``, the same as c10d's."""
NO_ID: Final = "none"
"""torchrun's default ``--rdzv-id``."""
MAX_RANKS: Final = 256
"""Maximum ranks per host: a join request numbers each device with one byte."""


class Parameters(Protocol):
    """The fields used from torch's ``RendezvousParameters``. ``config`` is ``--rdzv-conf``."""

    endpoint: str
    run_id: str
    min_nodes: int
    max_nodes: int
    local_addr: str | None
    config: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class HostSettings:
    controller: tuple[str, int]
    hello: Hello
    offer: Torchrun
    join_secs: float
    token: bytes | None = field(default=None, repr=False)
    read_token: Callable[[], bytes | None] | None = field(default=None, repr=False, compare=False)
    """Rereads the token if it came from a file."""


def read_settings(
    params: Parameters, local_world_size: Callable[[], int | None], libtorch: str, warn: Callable[[str], None]
) -> HostSettings:
    """Return the settings or raise SettingError. ``local_world_size`` returns None outside torchrun."""
    try:
        controller = parse_endpoint(params.endpoint)
    except ValueError as error:
        raise SettingError("--rdzv-endpoint", "", str(error), "pass the controller's address") from None
    host = str(params.config.get("host") or params.local_addr or socket.gethostname())
    ranks = _get_int(params, "local_devices", MAX_RANKS) or local_world_size()
    if ranks is None:
        problem = "the number of local ranks is unknown outside torchrun"
        raise SettingError(f"{CONF} local_devices", "", problem, "set it to the value of nproc_per_node")
    if not 1 <= ranks <= MAX_RANKS:
        raise SettingError("--nproc-per-node", ranks, "out of range", f"use a number from 1 to {MAX_RANKS}")
    run_id = None if params.run_id == NO_ID else params.run_id
    return HostSettings(
        controller,
        Hello(host, bytes(range(ranks)), (), libtorch, bytes(SIGNATURE_BYTES), run_id),
        Torchrun(params.min_nodes, params.max_nodes, ranks, params.run_id),
        _get_int(params, "join_timeout", 1 << 31) or JOIN_SECS,
        *_load_token(params, warn),
    )


def _get_int(params: Parameters, key: str, maximum: int) -> int | None:
    """Return an integer from ``--rdzv-conf``, whose values may be strings, or None if it is unset."""
    text = str(params.config.get(key, ""))
    if not text:
        return None
    is_integer = text.isascii() and text.isdecimal() and len(text) <= 10
    if not is_integer or not 1 <= int(text) <= maximum:
        raise SettingError(f"{CONF} {key}", format_value(text), "invalid value", f"use an integer from 1 to {maximum}")
    return int(text)


def _load_token(
    params: Parameters, warn: Callable[[str], None]
) -> tuple[bytes | None, Callable[[], bytes | None] | None]:
    """Return the token and a function that rereads its file. Unset FLODL_JOIN_TOKEN to hide it from the ranks."""
    if "token" in params.config:
        problem = "command-line arguments are visible to all users"
        raise SettingError(f"{CONF} token", REDACTED, problem, f"use {CONF} token_file=FILE or {TOKEN_VARIABLE}")
    path = params.config.get("token_file")
    text = os.environ.get(TOKEN_VARIABLE)
    erase_secret_variable(TOKEN_VARIABLE)
    if path:
        read = partial(read_token_file, str(path), f"{CONF} token_file")
        return read(warn), read if os.path.isfile(path) else None
    return parse_token(text, TOKEN_VARIABLE) if text else None, None
