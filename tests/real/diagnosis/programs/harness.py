"""Connects a program to the corpus: when to inject the case's condition, and a record that it happened.

In the programs, a comment ``# fault: NAME`` marks the line that a right diagnosis shows.
"""

import json
import os
import time
from datetime import timedelta
from pathlib import Path

_plan = json.loads(os.environ["DIAGNOSIS_PLAN"])
RANK = int(os.environ["RANK"])
WORLD_SIZE = int(os.environ["WORLD_SIZE"])
STEPS = _plan["steps"]
SERVICES = _plan["services"]
STEP_SECS = 0.1
FOREVER = 900
"""Longer than any case, but finite in case the runner is killed."""


def uses(name):
    """Return whether the case has this condition or variant, on any rank."""
    return name in _plan["conditions"]


def inject(name, step=None):
    """Return whether this rank must inject the condition now, and if so record it."""
    is_due = uses(name) and RANK in _plan["ranks"] and step in (None, _plan["step"])
    if is_due:
        Path(f"injected-{RANK}").touch()
    return is_due


def wait_for_fault(step):
    """At the case's step, let the runner break the machine. Every rank waits, so that none gets ahead."""
    if step == _plan["step"]:
        Path(f"waiting-{RANK}").touch()
        deadline = time.monotonic() + FOREVER
        while not Path("broken").exists() and time.monotonic() < deadline:
            time.sleep(0.02)
        inject("no-symptom")


def get_timeout():
    return timedelta(seconds=_plan["torch_timeout"] or 600)


def apply_timeout(step):
    """Shorten torch's timeout once the job is running, so that slow imports cannot trigger it."""
    if step == 2 and _plan["torch_timeout"]:
        from torch.distributed.distributed_c10d import _set_pg_timeout

        _set_pg_timeout(get_timeout())


def run(main):
    """Call ``main``, with ``@record`` only under torchrun: flodl-tw must work with an unchanged script."""
    if _plan["record"]:
        from torch.distributed.elastic.multiprocessing.errors import record

        main = record(main)
    main()
    Path(f"finished-{RANK}").touch()
