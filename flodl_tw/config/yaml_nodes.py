"""Typed access to YAML nodes. Every error is a one-line SettingError with the key's path and line.

Only known keys are traversed, so nested aliases cannot expand exponentially.

The tests are in ``tests/unit/config/test_cluster_file.py`` and ``test_join_block.py``.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from typing import Final, TypeVar

import yaml

from flodl_tw.config.reader import SourcedValue
from flodl_tw.config.value_types import Duration, Flag, InvalidValueError, ValueType, strip_zero_fraction
from flodl_tw.core.errors import SettingError
from flodl_tw.core.json_fields import MAX_DIGITS
from flodl_tw.core.sanitize import MAX_VALUE_CHARS, format_value, truncate
from flodl_tw.core.tokens import GENERATE_TOKEN_HINT, parse_token, redact_token_like

T = TypeVar("T")

TAG: Final = "tag:yaml.org,2002:"
_KINDS: Final = {
    "str": "a string",
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "seq": "a list",
    "map": "a mapping",
}
_UNQUOTED_KINDS: Final = ("int", "float", "bool", "merge")
MAX_MERGES: Final = 64


def sanitize_text(text: str, quoted: bool = True) -> str:
    """Sanitize ``text`` for an error message: one short line, with tokens redacted."""
    text = redact_token_like(text)
    return format_value(text) if quoted or not text.isprintable() else truncate(text, MAX_VALUE_CHARS)


@dataclass(frozen=True, slots=True)
class Location:
    """A position in a file. ``file`` is the file's name, preceded by the flag or environment variable that set it."""

    file: str
    path: str = ""
    line: int = 1

    def __str__(self) -> str:
        where = f"{self.file}: {self.path}" if self.path else self.file
        return f"{where} (line {self.line})"

    def error(self, problem: str, hint: str, value: str = "") -> SettingError:
        return SettingError(str(self), value, problem, hint)

    def child(self, key: str, line: int) -> Location:
        key = key if re.fullmatch(r"[\w-]+", key) and redact_token_like(key) == key else sanitize_text(key)
        return replace(self, path=f"{self.path}.{key}" if self.path else key, line=line)


def line_of(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1


@dataclass(frozen=True, slots=True)
class YamlValue:
    """A node and its location."""

    location: Location
    node: yaml.Node

    @property
    def scalar(self) -> str | None:
        """The scalar as written, or None for a list or mapping."""
        return self.node.value if isinstance(self.node, yaml.ScalarNode) else None

    @property
    def kind(self) -> str:
        return str(self.node.tag).removeprefix(TAG)

    def error(self, problem: str, hint: str) -> SettingError:
        if self.scalar is not None:
            value = sanitize_text(self.scalar, quoted=self.kind not in _UNQUOTED_KINDS)
        else:
            value = "a mapping" if isinstance(self.node, yaml.MappingNode) else "a list"
        return self.location.error(problem, hint, f"is {value}")

    def _scalar(self, kind: str, hint: str) -> str:
        if self.scalar is None or self.kind != kind:
            raise self.error(f"expected {_KINDS[kind]}", hint)
        return self.scalar

    def as_str(self) -> str:
        return self._text("str")

    def as_scalar_str(self) -> str:
        """Return a string. Like flodl, also accept a number or boolean as written."""
        return self._text(self.kind if self.kind in _UNQUOTED_KINDS else "str")

    def _text(self, kind: str) -> str:
        text = self._scalar(kind, "put it in quotes")
        # JSON escapes an emoji as a surrogate pair, which PyYAML does not combine.
        text = text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "surrogatepass")
        if "\0" in text or any("\ud800" <= char <= "\udfff" for char in text):
            raise self.error("contains a NUL or a surrogate character", "remove that character")
        return text

    def as_nonblank_str(self) -> str:
        text = self.as_scalar_str()
        if not text.strip():
            raise self.error("must not be blank", "set a value or remove the key")
        return text

    def parse(self, kind: ValueType[T]) -> T:
        """Parse a scalar as on the command line."""
        try:
            return kind.parse(self.as_nonblank_str())
        except InvalidValueError as error:
            raise self.error(*error.args) from None

    def as_seconds(self) -> int:
        return self.parse(Duration()) if self.kind == "str" else self.as_int()

    def as_int(self) -> int:
        text = strip_zero_fraction(self.scalar or "")
        # A leading zero is ambiguous: it means octal in YAML 1.1.
        if self.kind not in ("str", "float") or not re.fullmatch(r"0|[1-9][0-9]*", text):
            text = self._scalar("int", "write only digits, without leading zeros")
        try:
            return int(text if len(text) <= MAX_DIGITS else "", 0)
        except ValueError:
            raise self.error("invalid or oversized integer", "use a smaller decimal number") from None

    def as_bool(self) -> bool:
        try:
            return self.parse(Flag())
        except SettingError:
            raise self.error("expected true or false", "write one of the two") from None

    def as_fraction(self) -> float:
        """Return a fraction of host memory. flodl allows more than 1, because some platforms underreport memory."""
        hint = "use a number such as 0.5"
        is_integer = self.kind == "int"
        text = self._scalar(self.kind if self.kind in ("int", "str") else "float", hint)
        try:
            number = float(int(text, 0) if is_integer else text)
        except (ValueError, OverflowError):
            if self.kind == "str":
                raise self.error("expected a number", hint) from None
            number = math.nan
        if not 0 <= number < math.inf:
            raise self.error("must be finite and at least 0", hint)
        return number

    def as_token(self, shown: str = "") -> bytes:
        """Parse any scalar as a token, because YAML reads a token of 32 decimal digits as an integer."""
        if self.scalar is None:
            raise self.location.error("expected a string of 32 hex digits", GENERATE_TOKEN_HINT)
        return parse_token(self.scalar, str(self.location), shown)

    def items(self) -> list[YamlValue]:
        if not isinstance(self.node, yaml.SequenceNode):
            raise self.error("expected a list", "write it as [...], or a line with - for each item")
        location = self.location
        return [
            YamlValue(replace(location, path=f"{location.path}[{index}]", line=line_of(node)), node)
            for index, node in enumerate(self.node.value)
        ]

    def as_ints(self, maximum: int) -> tuple[int, ...]:
        """Return distinct integers from 0 to ``maximum``."""
        numbers: dict[int, None] = {}
        for item in self.items():
            number = item.as_int()
            if not 0 <= number <= maximum:
                raise item.error(f"expected an integer from 0 to {maximum}", "correct the value")
            if number in numbers:
                raise item.error("duplicate value", "remove one of them")
            numbers[number] = None
        return tuple(numbers)

    def entries(self) -> dict[str, YamlValue]:
        """Return a mapping's values by key. With ``<<`` merges, its own keys win, then those of earlier sources."""
        found: dict[str, YamlValue] = {}
        pending = [self]
        for _ in range(MAX_MERGES + 1):
            own = pending.pop()._own_entries()
            if merged := own.pop("<<", None):
                sources = merged.items() if merged.kind == "seq" else [merged]
                pending += [replace(self, node=source.node) for source in reversed(sources)]
            found |= {name: value for name, value in own.items() if name not in found}
            if not pending:
                return found
        raise self.location.error(f"<< merges itself or more than {MAX_MERGES} mappings", "write the keys out")

    def _own_entries(self) -> dict[str, YamlValue]:
        if not isinstance(self.node, yaml.MappingNode):
            # Do not show the value: a typo such as `token:0123` would reveal the token.
            kind = _KINDS.get(self.kind, "a value of another kind")
            raise self.location.error(f"expected a mapping, got {kind}", "write `key: value` lines under it")
        found: dict[str, YamlValue] = {}
        for key, node in self.node.value:
            if not isinstance(key, yaml.ScalarNode) or key.tag not in (f"{TAG}str", f"{TAG}merge"):
                raise replace(self.location, line=line_of(key)).error("keys must be strings", "put it in quotes")
            location = self.location.child(key.value, line_of(key))
            name = YamlValue(location, key).as_scalar_str()
            if name in found:
                raise location.error(f"duplicate key, first on line {found[name].location.line}", "remove one of them")
            found[name] = YamlValue(location, node)
        return found

    def block(self, known: Sequence[str], flags: Collection[str] = ()) -> Block:
        """Return a mapping, rejecting unknown keys except ``x-`` ones.

        If an unknown key is one of the option names in ``flags``, the error suggests passing it on the command line.
        """
        found: dict[str, YamlValue] = {}
        for key, value in self.entries().items():
            if key.startswith("x-"):
                continue
            name = key.lower().replace("-", "_")
            if name in found:
                problem = f"duplicate key, first on line {found[name].location.line}"
                raise value.location.error(problem, "remove one of them")
            found[name] = value
            if name not in known:
                raise value.location.error("unknown key", _suggest_key(name, known, flags))

        # A null value counts as unset.
        return Block(self.location, {name: value for name, value in found.items() if value.kind != "null"})


def _suggest_key(name: str, known: Sequence[str], flags: Collection[str]) -> str:
    """Return the hint for an unknown key."""
    flag = name.replace("_", "-")
    if flag in flags:
        return f"pass --{flag} on the command line"
    matches = get_close_matches(name, known, n=1)
    return f"did you mean {matches[0]}?" if matches else f"valid keys are {', '.join(known)}"


def list_inheritance_warnings(root: YamlValue) -> Iterator[str]:
    value = root.entries().get("inherit-from")
    if value is not None and value.kind != "null":
        yield f"{value.location}: not supported; put all settings in this file"


def list_unexpanded(values: Iterable[YamlValue | None]) -> Iterator[str]:
    """Yield a warning for each value that a shell would expand. Values may be secret, so none is shown."""
    strings_by_node = {value.node: value for value in values if value and value.kind == "str"}
    for value in strings_by_node.values():
        if found := re.search(r"\$[{(A-Za-z_]|(?:^|[:= ])~[\w-]*(?:/|$)", value.scalar or ""):
            syntax = "${VAR}" if "$" in found[0] else "~"
            yield f"{value.location}: {syntax} is not expanded and is used literally; write the value in full"


@dataclass(frozen=True, slots=True)
class Block:
    """A mapping whose keys are all known."""

    location: Location
    values: Mapping[str, YamlValue]

    def missing(self, name: str, hint: str) -> SettingError:
        return self.location.child(name, self.location.line).error("missing key", hint)

    def require(self, name: str, hint: str) -> YamlValue:
        if name not in self.values:
            raise self.missing(name, hint)
        return self.values[name]

    def get(self, name: str, read: Callable[[YamlValue], T]) -> T | None:
        return read(self.values[name]) if name in self.values else None

    def options(self, readers: Mapping[str, Callable[[YamlValue], object]]) -> dict[str, SourcedValue]:
        """Convert keys to option values with their locations, skipping None and empty strings."""
        found = {name: self.get(name, read) for name, read in readers.items()}
        return {
            name.replace("_", "-"): SourcedValue(str(value), str(self.values[name].location))
            for name, value in found.items()
            if value not in (None, "")
        }
