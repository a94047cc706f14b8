"""Parses ``FLODL_INTERNAL_AGENT_JSON``, the hex-encoded JSON that ``fdl join`` passes to an agent.

flodl defines the keys. The value may contain the token, so errors never show it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from flodl_tw.core.addresses import MAX_PORT, format_endpoint
from flodl_tw.core.environ import BOOTSTRAP_VARIABLE
from flodl_tw.core.errors import SettingError
from flodl_tw.core.json_fields import Fields, ShapeError, decode_hex_object
from flodl_tw.core.tokens import parse_token

_OPTIONS: Final = {
    "host": "host",
    "libtorch": "libtorch",
    "dataset_sig_hex": "dataset-sig",
    "run_id": "run-id",
    "data_path": "data-path",
    "model_sig_hex": "model-sig",
}
"""Option names by JSON key."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """A launcher's settings: option values by long name, the 16-byte token and physical device indices."""

    options: dict[str, str]
    token: bytes | None = field(default=None, repr=False)
    local_devices: tuple[int, ...] | None = None


def _invalid(problem: str) -> SettingError:
    return SettingError(
        BOOTSTRAP_VARIABLE, "(not shown)", problem, "start flodl-tw-agent with fdl join --bin, or use flodl-tw join"
    )


def read_bootstrap(text: str) -> Bootstrap:
    try:
        spec = decode_hex_object(text, "it")
    except ShapeError:
        raise _invalid("not a hex-encoded JSON object") from None
    try:
        return _parse_fields(Fields(spec, "its ", include_values=False))
    except ShapeError as error:
        raise _invalid(str(error)) from None


def _parse_fields(fields: Fields) -> Bootstrap:
    port = fields.get_int("controller_port", 1, MAX_PORT)
    options = {"controller": format_endpoint(fields.get_str("controller_host"), port)}
    for key, option in _OPTIONS.items():
        value = fields.get_optional(key, fields.get_str)
        if value is not None:
            options[option] = value
    share = fields.get_optional("gpu_ram_share", fields.get_number)
    if share is not None:
        options["gpu-ram-share"] = str(share)
    devices = fields.get_optional("local_devices", lambda key: fields.get_ints(key, 0, 255)) or ()
    salt = fields.get_optional("salt_hex", fields.get_str)
    token = parse_token(salt, f"{BOOTSTRAP_VARIABLE}'s salt_hex") if salt else None
    return Bootstrap(options, token, devices or None)
