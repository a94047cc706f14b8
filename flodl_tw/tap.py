"""The ``twistd flodl-controller`` plugin: its options and service factory."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from twisted.application.service import MultiService
from twisted.python import usage

from flodl_tw._compat import OPTION_DEFAULTS
from flodl_tw.config.controller_options import CLUSTER, CONTROLLER, OPEN_ADMISSION, SCOPED, START
from flodl_tw.config.reader import OptionReader, environment_name, normalize_flags
from flodl_tw.config.shared_options import LOG_FORMAT, TOKEN_FILE
from flodl_tw.config.spelling import suggest_option
from flodl_tw.config.value_types import Flag, Repeated
from flodl_tw.controller.token_watcher import TokenFile, load_cluster_token, load_file_token
from flodl_tw.core.errors import SettingError
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.tokens import (
    TOKEN_VARIABLE,
    erase_secret_variable,
    format_path,
    redact_token_like,
    reject_token_argument,
)
from flodl_tw.daemon.startup import build_services, refuse_start
from flodl_tw.settings import ControllerSettings
from flodl_tw.util.files import check_writable
from flodl_tw.util.platform import require_linux
from flodl_tw.util.stdio import open_standard_descriptors

if TYPE_CHECKING:
    from flodl_tw.logs.observers import LogOutput


class Options(usage.Options):
    """The options of ``twistd flodl-controller``, built from ``config/controller_options.py``."""

    command = "twistd -n --pidfile= flodl-controller"
    synopsis = "[options]"
    longdesc = CONTROLLER.summary
    optFlags = tuple(
        (item.name, item.short or None, item.help) for item in CONTROLLER.options if isinstance(item.type, Flag)
    )
    # Defaults are applied on reading, so that a cluster file can set what the command line omits.
    optParameters = tuple(
        (item.name, item.short or None, None, item.help)
        for item in CONTROLLER.options
        if not isinstance(item.type, Flag | Repeated)
    )
    log: LogOutput | None = None
    """twistd's log output; None outside twistd."""

    def __init__(self) -> None:
        super().__init__()
        self["allowed-host"] = []

    def __getitem__(self, name: str) -> Any:
        value = super().__getitem__(name)
        return OPTION_DEFAULTS.get(name) if value is None else value

    def __str__(self) -> str:
        from flodl_tw.config.help import format_help

        return format_help(self.command, CONTROLLER, "--help")

    def opt_allowed_host(self, name: str) -> None:
        """Add an allowed host name."""
        self["allowed-host"].append(name)

    def parseArgs(self, *args: str) -> None:  # noqa: N802  Twisted's name
        """Reject positional arguments. Unlike Twisted's error, this one shows the argument."""
        if args:
            raise usage.UsageError(
                f"unexpected argument {redact_token_like(format_value(args[0]))}: options start with --"
            )

    def parseOptions(self, options: Sequence[str] | None = None) -> None:
        """Report usage errors in one line. Under twistd, install the log observer before twistd chooses its own."""
        try:
            reject_token_argument(options or ())
            super().parseOptions(None if options is None else normalize_flags(options, CONTROLLER.options))
            require_linux()
        except SettingError as error:
            raise refuse_start(error) from None
        except usage.UsageError as error:
            unknown = re.findall(r"option (\S+) not recognized", str(error))
            hint = suggest_option(unknown, CONTROLLER) or "--help lists the options"
            raise refuse_start(f"{error}; {hint}") from None
        if self.parent is not None:
            # Imported late, because --help needs neither Twisted's logger nor threads.
            from flodl_tw.logs.observers import LogOutput

            open_standard_descriptors()
            if os.getpid() == 1:
                # PID 1 ignores unhandled signals, and the reactor has not installed its handlers yet.
                signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))
            self.log = LogOutput(self.parent, refuse_start, json=self._wants_json())

    def _wants_json(self) -> bool:
        try:
            return OptionReader(self, os.environ)[LOG_FORMAT]
        except SettingError as error:
            raise refuse_start(error) from None


def makeService(options: Options) -> MultiService:
    """Bind the port and return the unstarted services. Raise SystemExit with a one-line error on failure."""
    try:
        values, environ = _get_explicit_values(options), dict(os.environ)
        if OPEN_ADMISSION.name in values:
            # The command line overrides a token file that was exported for agents.
            environ.pop(environment_name(TOKEN_FILE.name), None)
        settings = ControllerSettings.from_options(values, environ, variables=True)
        # Keep the token out of child processes.
        erase_secret_variable(TOKEN_VARIABLE)
        pidfile = None if options.parent is None else options.parent["pidfile"]
        if pidfile:
            check_writable("--pidfile", Path(pidfile))
        flag = "--drain" if settings.drain else "--resume-timeout" if settings.run.rounds.resume_secs else None
        if flag and options.parent is not None and options.parent["uid"] not in (None, os.geteuid()):
            problem = "the state directory belongs to the user who starts twistd, but --uid switches to another"
            raise SettingError(flag, "", problem, "start twistd as that user, without --uid")
        return build_services(
            settings, options.log, _find_token_file(OptionReader(values, environ, scoped=SCOPED), settings)
        )
    except SettingError as error:
        raise refuse_start(error) from None


def _get_explicit_values(options: Options) -> dict[str, object]:
    """Omit Twisted's 0 for absent flags and [] for absent lists, which would override the environment."""
    preset = {item.name for item in CONTROLLER.options if isinstance(item.type, Flag | Repeated)}
    return {name: value for name, value in options.items() if value or name not in preset}


def _find_token_file(options: OptionReader, settings: ControllerSettings) -> TokenFile | None:
    """Return the path and the reader of the token's file, or None if the token is not from a file."""
    token_file, cluster, start = options[TOKEN_FILE], options[CLUSTER], options.get(START, None)
    if token_file is not None:
        return os.path.abspath(token_file), load_file_token
    if cluster is not None and settings.token_source == format_path(cluster):
        return os.path.abspath(cluster), partial(load_cluster_token, start=start.value if start else None)
    return None
