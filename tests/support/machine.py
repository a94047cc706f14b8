"""Replaces the settings that the tests would otherwise inherit from the machine and the user's shell.

Before any test runs, this module sets the umask, removes the variables that configure a job, disables transparent huge
pages, and hides the real GPU tools. If ``TMPDIR`` has more than 12 characters or needs quoting, it chooses ``/tmp``
instead. A test does the rest. Each of these cases has its helper:

Needs a port before its server starts, or a closed port
    ``free_port()``.
Runs an operator command, such as ``abort``
    An address or ``--job``, because the default is port 29500.
Puts a path of the checkout or the interpreter in a shell command
    ``shlex.quote`` or ``QUOTED_PYTHON``.
Gives an agent a ``PATH`` of its own
    ``hide_gpus()``, or ``GpuDriver`` for simulated GPUs.
Measures a controller's memory
    ``warm_up()`` first, because the controller imports more modules after 3 s.
Tests IPv6, a namespace or another user
    ``tests/support/capabilities.py`` or ``tests/loopback/users.py``.
Reads data that a release stored
    ``tests/compat/machine.py``, which sets the host name, boot ID and time.
"""

from __future__ import annotations

import atexit
import ctypes
import os
import re
import shutil
import signal
import sys
import tempfile
import uuid
from pathlib import Path

NO_GPUS = Path(__file__).with_name("no_gpus")
"""Stand-ins for the GPU vendors' tools, which find no devices."""
TOOL_DIRS = ("/usr/bin", "/usr/local/bin", "/usr/lib/wsl/lib", "/usr/local/nvidia/bin", "/opt/rocm/bin")
"""A copy of the agent's list. This module cannot import it, because it also runs with earlier releases."""
JOB_VARIABLE = re.compile(
    r"(FLODL|PET|SLURMD?|TORCHELASTIC)_.*|.*_VISIBLE_DEVICES|LOGLEVEL|PYTHON_EXEC|PYTHONWARNINGS|STATE_DIRECTORY"
)
"""Variables with which a user or a scheduler changes what the commands do or print."""
SUITE_VARIABLES = ("FLODL_TESTS", "SLURM_TESTS")
"""The Makefile selects tests with these."""
PLAIN_DIRECTORY = re.compile(r"[/\w.-]{1,12}", re.ASCII)
PR_SET_THP_DISABLE = 41


def prepare_process() -> None:
    """Give this process, and so its children, the settings that the tests expect."""
    # The benchmarks also import this package, and must measure the user's own disk and GPU tools.
    if "PYTEST_VERSION" in os.environ or "twisted.trial.runner" in sys.modules:
        os.umask(0o022)
        remove_job_variables()
        choose_temp_directory()
        disable_huge_pages()
        os.environ["PATH"] = hide_gpus(os.environ.get("PATH", os.defpath))
    restore_signals()
    protect_home()


def restore_signals() -> None:
    """Restore the signals that ``&`` or nohup has ignored, because every child would ignore them too."""
    for number, handler in (
        (signal.SIGHUP, signal.SIG_DFL),
        (signal.SIGINT, signal.default_int_handler),
        (signal.SIGQUIT, signal.SIG_DFL),
    ):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, handler)


def remove_job_variables() -> None:
    for name in list(os.environ):
        if JOB_VARIABLE.fullmatch(name) and name not in SUITE_VARIABLES:
            del os.environ[name]


def choose_temp_directory() -> None:
    """Replace a temporary directory that is long, needs quoting, is a symbolic link or is mounted with ``noexec``.

    Tests put its path in shell scripts, in the addresses of Unix sockets, and in messages that must fit on one line.
    """
    for path in map(os.path.realpath, (tempfile.gettempdir(), "/tmp", "/var/tmp", "/dev/shm")):
        is_usable = os.access(path, os.W_OK) and not os.statvfs(path).f_flag & os.ST_NOEXEC
        if is_usable and PLAIN_DIRECTORY.fullmatch(path):
            os.environ["TMPDIR"] = path
            tempfile.tempdir = path
            return


def disable_huge_pages() -> None:
    """Disable transparent huge pages, with which resident memory grows in steps larger than the tests' limits."""
    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0)


def protect_home() -> None:
    """Keep jobs from recording themselves in the real home. The first job creates the directory."""
    directory = os.path.join(tempfile.gettempdir(), f"flodl-tw-state-{uuid.uuid4()}")
    os.environ["XDG_STATE_HOME"] = directory
    atexit.register(shutil.rmtree, directory, ignore_errors=True)


def hide_gpus(path: str) -> str:
    """Return a value of PATH with which an agent never runs this machine's GPU tools.

    Removing them from PATH is not enough, because the agent also searches directories such as ``/usr/bin``.
    """
    searched = os.pathsep.join((path, *TOOL_DIRS))
    if any(shutil.which(tool.name, path=searched) for tool in NO_GPUS.iterdir()):
        return os.pathsep.join(filter(None, (str(NO_GPUS), path)))
    return path
