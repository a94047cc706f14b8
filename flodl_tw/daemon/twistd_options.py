"""Reads and checks twistd's own options, which precede ``flodl-controller``.

Daemons that share a directory each need their own ``--pidfile``. An empty one disables the pidfile, so that a stale
file cannot block a service's next start.

twist's ``--log-file``, ``--log-level`` and ``--log-format`` also precede ``flodl-controller``, and its log file is
rotated at 1 MB, as twistd's is. A ``--log-format`` after ``flodl-controller`` takes precedence, and there ``json``
means flodl-tw's own format.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from twisted.python.usage import Options

from flodl_tw.core.errors import SettingError
from flodl_tw.core.tokens import format_path
from flodl_tw.settings import ControllerSettings
from flodl_tw.storage.state_dir import service_state_dir
from flodl_tw.util.files import check_writable

# These come from twistd --help, checked against Twisted 26.10.
TWISTD_FLAGS: Final = ("-n", "--nodaemon", "-l", "--logfile", "--pidfile", "--syslog", "--uid", "--gid")
"""The options of twistd that users often put after ``flodl-controller``."""


def is_twistd(runner: Options) -> bool:
    """Return whether these are twistd's options. twist neither daemonizes nor writes a pidfile."""
    return "nodaemon" in runner


def check_twistd_options(twistd: Options, settings: ControllerSettings) -> None:
    """Raise SettingError for options on which twistd would fail later, when errors go only to the log."""
    if twistd["pidfile"]:
        check_writable("--pidfile", Path(twistd["pidfile"]))
    _check_directory("--chroot", twistd["chroot"])
    if twistd["chroot"] is None:
        _check_directory("--rundir", twistd["rundir"])
    state_flag = None
    if settings.drain:
        state_flag = "--drain"
    elif settings.run.rounds.resume_secs:
        state_flag = "--resume-timeout"
    if state_flag and _switches_user(twistd):
        problem = "the state directory belongs to the user who starts twistd, but --uid switches to another"
        raise SettingError(state_flag, "", problem, "start twistd as that user, without --uid")


def describe_unwritable_history(twistd: Options, settings: ControllerSettings) -> str | None:
    """Return a warning if ``--uid`` will keep the controller from writing its history."""
    has_history = settings.port != 0 and bool(settings.state_dir or service_state_dir(os.environ))
    if not (has_history and _switches_user(twistd)):
        return None
    problem = "no run history can be written, because the files in the state directory are created before --uid applies"
    return f"{problem}; give that directory to the user with chown -R, and start twistd as that user, without --uid"


def _switches_user(twistd: Options) -> bool:
    return twistd["uid"] not in (None, os.geteuid())


def find_pidfile(twistd: Options) -> str | None:
    """Return the path at which the user's shell finds the pidfile, or None if there is none."""
    if not twistd["pidfile"]:
        return None
    # twistd makes the path absolute, and writes the file after it has changed the root.
    return os.path.abspath(Path(twistd["chroot"] or "/", twistd["pidfile"].lstrip("/")))


def _check_directory(flag: str, path: str | None) -> None:
    if path is not None and not os.path.isdir(path):
        raise SettingError(flag, format_path(path), "it is not a directory", "create it, or choose another")
