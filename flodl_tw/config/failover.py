"""Validation of ``--resume-timeout``."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from flodl_tw.config import controller_options as opt
from flodl_tw.config.listener import read_port
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.run.settings import OnLoss

MIN_RESUME_SECS: Final = 5
STORE_WARNING: Final = (
    "--resume-timeout: with --master-addr rank0, the store in rank 0 has no authentication or TLS; "
    "allow only the job's hosts to reach its port (MASTER_PORT, default 29501)"
)


def read_resume_timeout(options: OptionReader, forwarded: Collection[str], *, open_admission: bool) -> int:
    """Return ``--resume-timeout``, or 0 if it is off. Raise SettingError if other options rule out failover."""
    secs = options[opt.RESUME_TIMEOUT]
    if not secs:
        return 0
    if secs < MIN_RESUME_SECS:
        raise options.error(opt.RESUME_TIMEOUT, f"it must be 0 or at least {MIN_RESUME_SECS} s", "try 60")
    proxied = "forwarded connections close when the controller exits"
    conflicts = (
        (opt.COORDINATOR in options, "--coordinator", "the coordinator exits with the controller"),
        *((True, f"--{name}", proxied) for name in forwarded),
        (options[opt.STORE_ADMISSION], "--store-admission agent", "rank 0's store has no access control"),
        (options[opt.ON_LOSS] is OnLoss.CONTINUE, "--on-loss continue", "a long outage requires a restart"),
        (options[opt.DRAIN], "--drain", "only one controller can own the saved failover state"),
        (open_admission, "--open-admission", "sessions are authenticated with the token"),
        (read_port(options) == 0, "--port 0", "hosts reconnect to the same port"),
    )
    for is_set, name, reason in conflicts:
        if is_set:
            raise options.error(opt.RESUME_TIMEOUT, f"conflicts with {name}, because {reason}", "remove one of them")
    if not (options[opt.STATE_DIR] or options.get_env("STATE_DIRECTORY")):
        raise options.error(opt.RESUME_TIMEOUT, "the run record needs a directory", "add --state-dir")
    return secs
