"""Strict parsing of untrusted JSON. Errors name the key, the truncated value and the expected form."""

from __future__ import annotations

import binascii
import json
import math
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final, TypeVar

from flodl_tw.core.sanitize import format_value

T = TypeVar("T")

MAX_DIGITS: Final = 20  # Includes the sign; enough for any 64-bit integer.
MAX_DEPTH: Final = 64
MAX_COUNT: Final = 10**18 - 1
MAX_U32: Final = (1 << 32) - 1

_SURROGATE = re.compile("[\ud800-\udfff]")
_HEX = re.compile("[0-9a-fA-F]*")


class ShapeError(ValueError):
    """JSON that is malformed or has the wrong structure."""


def decode_object(data: bytes | str, label: str) -> dict[str, object]:
    """Parse a JSON object. Raise ShapeError, which names ``label`` but includes no values."""
    try:
        text = data if isinstance(data, str) else data.decode("utf-8")
        value = _DECODER.decode(text)
        # Each level needs a bracket, and counting them is much faster than visiting the values.
        too_deep = text.count("{") + text.count("[") > MAX_DEPTH and _is_deeper(value, MAX_DEPTH)
    except UnicodeDecodeError:
        raise ShapeError(f"{label} is not UTF-8: send JSON in UTF-8") from None
    except RecursionError:
        too_deep = True
    except json.JSONDecodeError as error:
        raise ShapeError(f"{label} is not JSON: {error}") from None
    except ValueError as error:
        raise ShapeError(f"{label} is invalid: {error}") from None
    if too_deep:
        raise ShapeError(f"{label} is nested deeper than {MAX_DEPTH}")
    if not isinstance(value, dict):
        raise ShapeError(f"{label} is not a JSON object")
    return value


def decode_hex_object(text: str, label: str) -> dict[str, object]:
    try:
        data = binascii.unhexlify(text)
    except ValueError:
        raise ShapeError(f"{label} is not hex") from None
    return decode_object(data, label)


def _parse_int(digits: str) -> int:
    # Keep the digits out of the error: they may be an unquoted secret.
    if len(digits) > MAX_DIGITS:
        raise ValueError(f"a number has {len(digits)} digits, the limit is {MAX_DIGITS}")
    return int(digits)


def _parse_finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError("a number is NaN or too large")
    return number


def _reject_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    found: dict[str, object] = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(f"duplicate key {format_value(key)}: specify it once")
        found[key] = value
    return found


def _is_deeper(value: object, depth: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    inner = value.values() if isinstance(value, dict) else value
    return depth == 0 or any(_is_deeper(item, depth - 1) for item in inner)


_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_reject_duplicates, parse_int=_parse_int, parse_float=_parse_finite, parse_constant=_parse_finite
)


@dataclass(slots=True)  # Not frozen, because frozen instances are slow to create.
class Fields:
    """Typed accessors for a JSON object, which raise ShapeError for an invalid field.

    Errors put ``prefix`` before the key, and include the value only if ``include_values`` is true.
    """

    values: Mapping[str, object]
    prefix: str = ""
    include_values: bool = True

    def __contains__(self, key: str) -> bool:
        return key in self.values

    def check_keys(self, required: Collection[str], optional: Collection[str] = ()) -> None:
        """Raise ShapeError if a key is unknown or a required key is missing."""
        for key in self.values:
            if key not in optional and key not in required:
                known = [*required, *optional]
                raise ShapeError(f"unknown key {format_value(key)}: valid keys are {', '.join(known)}")
        for key in required:
            if key not in self.values:
                raise ShapeError(f"missing key {key!r}: required keys are {', '.join(required)}")

    def make_error(self, key: str, expected: str) -> ShapeError:
        detail = ""
        if key not in self:
            detail = " is missing: it"
        elif self.include_values:
            detail = f" {format_value(self.values[key])}: it"
        return ShapeError(f"{self.prefix}{key}{detail} must be {expected}")

    def get_optional(self, key: str, read: Callable[[str], T]) -> T | None:
        """Return ``read(key)``, or None if the key is absent or null."""
        return None if self.values.get(key) is None else read(key)

    def get_str(self, key: str) -> str:
        value = self.values.get(key)
        # JSON allows lone surrogates, which UTF-8 cannot encode.
        if not isinstance(value, str) or (not value.isascii() and _SURROGATE.search(value)):
            raise self.make_error(key, "a valid Unicode string")
        return value

    def get_int(self, key: str, minimum: int = 0, maximum: int = MAX_COUNT) -> int:
        value = self.values.get(key)
        # bool is a subclass of int.
        if not isinstance(value, int) or isinstance(value, bool) or not minimum <= value <= maximum:
            raise self.make_error(key, f"an integer from {minimum} to {maximum}")
        return value

    def get_number(self, key: str) -> int | float:
        value = self.values.get(key)
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise self.make_error(key, "a number")
        return value

    def get_bool(self, key: str) -> bool:
        """Return a boolean field, or False if it is absent."""
        value = self.values.get(key, False)
        if not isinstance(value, bool):
            raise self.make_error(key, "true or false")
        return value

    def get_hex(self, key: str, size: int) -> bytes:
        """Decode a hex string of exactly ``size`` bytes."""
        value = self.values.get(key)
        if not isinstance(value, str) or len(value) != 2 * size or not _HEX.fullmatch(value):
            raise self.make_error(key, f"{2 * size} hex digits")
        return bytes.fromhex(value)

    def get_strs(self, key: str) -> tuple[str, ...]:
        value = self.values.get(key)
        # Naming each item is slow, and only an error needs the name.
        if isinstance(value, list) and all(isinstance(item, str) and item.isascii() for item in value):
            return tuple(value)
        items = self._items(key, "strings")
        return tuple(map(items.get_str, items.values))

    def get_ints(
        self, key: str, minimum: int = 0, maximum: int = MAX_COUNT, count: int | None = None
    ) -> tuple[int, ...]:
        """Return a list of integers within the range, of length ``count`` if specified."""
        expected = f"{'' if count is None else f'{count} '}integers from {minimum} to {maximum}"
        items = self._items(key, expected)
        if count not in (None, len(items.values)):
            raise self.make_error(key, f"a list of {expected}")
        return tuple(items.get_int(name, minimum, maximum) for name in items.values)

    def get_object(self, key: str) -> Fields:
        value = self.values.get(key)
        if not isinstance(value, dict):
            # Keep the value out of the error: it may contain secrets.
            detail = "must be" if key in self else "is missing: it must be"
            raise ShapeError(f"{self.prefix}{key} {detail} an object")
        return Fields(value, f"{self.prefix}{key}.", self.include_values)

    def get_objects(self, key: str) -> list[Fields]:
        items = self._items(key, "objects")
        return list(map(items.get_object, items.values))

    def _items(self, key: str, expected: str) -> Fields:
        """Return a list's items as fields named ``key[index]``."""
        value = self.values.get(key)
        if not isinstance(value, list):
            raise self.make_error(key, f"a list of {expected}")
        return Fields({f"{key}[{index}]": item for index, item in enumerate(value)}, self.prefix, self.include_values)


_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


def encode_json(value: object) -> str:
    """Encode JSON as flodl does: without whitespace or ASCII escaping."""
    return _ENCODER.encode(value)
