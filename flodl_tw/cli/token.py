"""The ``token`` command: creates a token file and prints how to use it."""

from __future__ import annotations

import errno
import os
import re
import shlex
import socket
from collections.abc import Mapping, Sequence
from typing import Final

from flodl_tw.cli.terminal import Printer, log
from flodl_tw.config.token_file import create_token_file, read_token_file
from flodl_tw.core.addresses import DEFAULT_PORT, format_endpoint, is_address
from flodl_tw.core.commands import HostRequirements, format_join_commands
from flodl_tw.core.errors import SettingError
from flodl_tw.core.sanitize import format_value, make_printable
from flodl_tw.core.tokens import TOKEN_VARIABLE, format_path

DEFAULT_FILE: Final = "run.token"
DISK_FULL_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT)
_NAME = re.compile(r"(\*\.)?[0-9A-Za-z_-]+(\.[0-9A-Za-z_-]+)*")


def token(options: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    """Create the token file; ``--pki`` reuses an existing one. Return 1 if the disk is full or stdout fails."""
    path = _parse_path(options.get("file"))
    pki = None if options.get("pki") is None else str(options["pki"])
    names = _parse_names(str(options.get("names") or ""), pki is not None)

    is_new = pki is None or not os.path.lexists(path)
    try:
        if is_new:
            create_token_file(path)
        else:
            read_token_file(path, "FILE")
    except FileExistsError:
        raise SettingError("FILE", path, "already exists", "use that token or choose another file") from None
    except OSError as error:
        problem = f"cannot create the file ({error.strerror})"
        if error.errno not in DISK_FULL_ERRNOS:
            raise SettingError("FILE", path, problem, "choose a writable directory") from None
        log(str(SettingError("FILE", path, problem, "free some space or choose another location")))
        return 1

    pin = ""
    if pki is not None:
        pin = _create_certificate(pki, names, new_token=path if is_new else None)

    printer = Printer()
    for line in format_instructions(path, socket.gethostname(), pki, pin, is_new=is_new):
        printer.show(line)
    return 1 if printer.failed else 0


def _parse_path(argument: object) -> str:
    path = DEFAULT_FILE if argument is None else str(argument)
    if format_path(path) != path:
        problem = "the name is unprintable or looks like a token"
        raise SettingError("FILE", format_path(path), problem, f"use a file name such as {DEFAULT_FILE}")
    return path


def _parse_names(argument: str, pki: bool) -> tuple[str, ...]:
    """Return this machine's host name followed by the ``--names`` values."""
    names = tuple(name.strip() for name in argument.split(",") if name.strip())
    for name in names:
        if not _NAME.fullmatch(name) and ("%" in name or not is_address(name)):
            problem = "not a host name or IP address"
            raise SettingError(
                "--names", format_value(name), problem, "use a list such as gpu-head.example.org,10.0.0.7"
            )
    if names and not pki:
        raise SettingError("--names", format_value(argument), "only applies to a certificate", "add --pki DIR")
    return (socket.gethostname(), *names)


def _create_certificate(directory: str, names: Sequence[str], new_token: str | None) -> str:
    """Create the key and certificate and return the pin. On failure, delete the file ``new_token``."""
    from flodl_tw.cli.pki import create_key_and_certificate

    try:
        return create_key_and_certificate(directory, names)
    except OSError as error:
        if new_token is not None:
            os.unlink(new_token)
        problem = f"cannot create the key and certificate ({error.strerror})"
        raise SettingError("--pki", make_printable(directory), problem, "choose a new, writable directory") from None


def format_instructions(
    path: str, host: str, directory: str | None = None, pin: str = "", *, is_new: bool = True
) -> tuple[str, ...]:
    """Return instructions for ``launch``, and for a controller on ``host`` with its TLS files in ``directory``."""
    quoted_path = shlex.quote(path)
    join, *_ = format_join_commands(format_endpoint(host, DEFAULT_PORT), HostRequirements(path, pin))
    tls = ""
    if directory is not None:
        names = (shlex.quote(os.path.join(directory, name)) for name in ("controller.pem", "controller.key"))
        tls = " --tls-cert {} --tls-key {}".format(*names)
    return (
        f"{'created' if is_new else 'using'} token file {make_printable(os.path.abspath(path))}; copy it to every host",
        f"for flodl-tw launch, run this first on each host: export {TOKEN_VARIABLE}=$(cat {quoted_path})",
        "for a separate controller, set --target-ranks to the total number of GPUs:",
        f"controller: flodl-tw controller --token-file {quoted_path}{tls} --target-ranks 2",
        f"each host: {join}",
    )
