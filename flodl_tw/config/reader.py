"""Reads declared options from the command line, the environment and a file, in that order of precedence.

An empty environment variable counts as unset. An empty argument is validated like any other value.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from flodl_tw.config.option import AnyOption, Default, Option, Value
from flodl_tw.config.value_types import InvalidValueError, ValueType
from flodl_tw.core.addresses import DEFAULT_PORT, parse_endpoint
from flodl_tw.core.errors import SettingError
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.tokens import find_view_key

ENVIRONMENT_PREFIX: Final = "FLODL_TW_"


def get_env(environ: Mapping[str, str], name: str) -> str | None:
    """Return an environment variable, or None if it is unset or empty."""
    return environ.get(name) or None


def environment_name(option: str) -> str:
    """Return an option's environment variable, such as ``FLODL_TW_STOP_GRACE`` for ``stop-grace``."""
    return ENVIRONMENT_PREFIX + option.upper().replace("-", "_")


def normalize_flags(argv: Iterable[str], options: Iterable[AnyOption]) -> list[str]:
    """Replace underscores in known flags, so that ``--max_restarts`` means ``--max-restarts``."""
    known = {f"--{option.name}" for option in options}
    normalized = []
    for argument in argv:
        flag, equals, value = argument.partition("=")
        dashed = flag.replace("_", "-")
        normalized.append(dashed + equals + value if flag.startswith("--") and dashed in known else argument)
    return normalized


def parse_value(kind: ValueType[Value], source: str, text: str) -> Value:
    """Parse ``text``, or raise a SettingError that names its source."""
    try:
        return kind.parse(text)
    except InvalidValueError as error:
        raise SettingError(source, format_value(text), *error.args) from None


@dataclass(frozen=True, slots=True)
class SourcedValue:
    """An unparsed option value and its source: a flag, an environment variable or a file location."""

    text: str
    source: str


class OptionReader:
    """The option values of one command: ``reader[OPTION]`` returns a parsed value.

    ``options`` holds strings, numbers or booleans; None means unset. ``variables`` enables ``FLODL_TW_*`` lookups.
    The options named in ``scoped`` use ``FLODL_TW_CONTROLLER_*`` instead.
    """

    def __init__(
        self,
        options: Mapping[str, object],
        environ: Mapping[str, str],
        file: Mapping[str, SourcedValue] | None = None,
        *,
        variables: bool = True,
        scoped: Collection[str] = (),
    ) -> None:
        self._options = options
        self.environ = environ
        self._file = file or {}
        self._variables = variables
        self._scoped = scoped

    def with_file(self, file: Mapping[str, SourcedValue]) -> OptionReader:
        """Return a copy that falls back to the values in ``file``."""
        return OptionReader(self._options, self.environ, file, variables=self._variables, scoped=self._scoped)

    def get_env(self, name: str) -> str | None:
        return get_env(self.environ, name)

    def _find(self, name: str) -> SourcedValue | None:
        value = self._options.get(name)
        if value is not None:
            return SourcedValue(str(value), f"--{name}")
        variable = environment_name(f"controller-{name}" if name in self._scoped else name)
        text = self.get_env(variable) if self._variables else None
        return self._file.get(name) if text is None else SourcedValue(text, variable)

    def __getitem__(self, option: Option[Value, Default]) -> Value | Default:
        """Return the option's value or its declared default. Raise SettingError if the value is invalid."""
        return self.get(option, option.default)

    def __contains__(self, option: AnyOption) -> bool:
        """Return whether any source sets the option."""
        return self._find(option.name) is not None

    def get(self, option: Option[Value, Any], default: Default) -> Value | Default:
        """Return the option's value, or ``default`` if it is unset. The option's declared default is ignored."""
        found = self._find(option.name)
        return default if found is None else parse_value(option.type, found.source, found.text)

    def get_text(self, option: AnyOption) -> str | None:
        """Return the option's unparsed value, or None if it is unset."""
        found = self._find(option.name)
        return None if found is None else found.text

    def source(self, option: AnyOption) -> str:
        """Return the flag, environment variable or file location that set the option."""
        found = self._find(option.name)
        return f"--{option.name}" if found is None else found.source

    def is_from_file(self, option: AnyOption) -> bool:
        """Return whether the option's value comes from the file."""
        found = self._find(option.name)
        return found is not None and found is self._file.get(option.name)

    def get_endpoint(self, name: str, default_port: int = DEFAULT_PORT) -> tuple[str, int] | None:
        """Parse a ``HOST[:PORT]`` argument. Only the command line can set it."""
        value = self._options.get(name)
        tls = bool(self._find("tls-pin") or self._find("tls-ca"))
        try:
            return None if value is None else parse_endpoint(str(value), default_port, tls=tls)
        except ValueError as error:
            raise SettingError("HOST[:PORT]", "", str(error), "use the controller's address") from None

    def get_view_key(self, name: str) -> str | None:
        """Return the key in a ``HOST[:PORT]`` argument that is a dashboard's link."""
        return find_view_key(str(self._options.get(name) or ""))

    def error(self, option: AnyOption, problem: str, hint: str) -> SettingError:
        """Return an error that names the option's source and value."""
        found = self._find(option.name)
        return SettingError(self.source(option), format_value(found.text if found else ""), problem, hint)
