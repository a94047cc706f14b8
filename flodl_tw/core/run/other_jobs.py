"""Recognizes a launcher of another job that has this job's endpoint and ``--rdzv-id``.

Different arguments are only a guess, because a replacement's may differ too. They therefore count only while the job
is full, and only once a roll call has shown that no member is dead or leaving. If the job is restarting, the roll call
waits for the next round, and the launcher is not admitted meanwhile, unless a host leaves.

Only a SHA-256 digest of the program's name and arguments is compared, so its directory and the options of ``launch`` do
not count. A host of ``--hostfile``, or a task of the same ``srun`` as a member, is never taken for another job's.

The launcher remembers the verdict, and repeats it in each hello. So it holds when the job later lacks a host, and after
a failover, but not for a launcher that its user starts again.

The tests are in ``tests/unit/core/run/test_other_jobs.py``.
"""

from __future__ import annotations

from typing import Final

from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.run.join_window import JoinWindow
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.state import RunState
from flodl_tw.core.wire.refusals import Refusal, RefusalCode

OTHER_JOB: Final = Refusal(
    RefusalCode.OTHER_JOB,
    "it arrived while the job was full, with another program or other arguments than the job's hosts",
    "give another job its own port; to replace a host, start it again once that host has left",
)
UNDECIDED: Final = Refusal(
    RefusalCode.WINDOW_CLOSED,
    "the job is full, and its hosts have another program or other arguments",
    "give another job its own port",
)


def check_command(offer: Offer, state: RunState, window: JoinWindow, round_: Round | None) -> Refusal | None:
    """Return a refusal if a host with a digest is or may be another job's. ``UNDECIDED`` may queue a roll call."""
    options = offer.options
    if options.other_run == state.run_id:
        return OTHER_JOB

    ledger = window.ledger
    is_outlier = ledger.commands.is_outlier(options, ledger.joined_hosts)
    if state.has_ended or not is_outlier or ledger.commands.is_step_mate(options):
        return None
    # A refusal for another --rdzv-id is not a guess, so it goes first.
    has_other_id = window.torchrun.check_job(offer, is_admitting=False) is not None
    if has_other_id or not window.is_full(lost=round_.close_reasons if round_ else ()):
        return None

    # Any member may yet turn out to be the cause of a failure, and leave.
    if round_ is None or round_.first_failure is not None:
        return UNDECIDED

    # With the digest, a roll call for an earlier launcher of this name does not count.
    subject = f"{offer.hello.host} {options.command_digest}"
    is_intact = round_.roll_call.check(subject)
    round_.roll_call.forget(subject)
    return OTHER_JOB if is_intact else UNDECIDED
