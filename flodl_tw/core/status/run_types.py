"""The types of the keys of ``run.json`` that ``diagnostics.py`` and ``conditions.py`` read.

Declare a key here before reading it there. ``tests/unit/web/test_run_json.py`` checks both these types and real
documents against the reference. Import this module only under ``TYPE_CHECKING``, so that it costs no startup time.

``total=False`` marks the sections for which a reader substitutes ``{}`` if they are null. Their keys are not optional.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict


class ExitView(TypedDict):
    rank: int
    code: int
    text: str
    has_lost_peer: bool


class MemberView(TypedDict):
    host: str
    ranks: Sequence[int]
    state: str
    link: str
    exits: Sequence[ExitView]


class CauseView(TypedDict, total=False):
    kind: str
    lines: Sequence[str]
    host: str | None
    rank: int | None
    exit_code: int | None
    error: str | None
    is_certain: bool


class StopView(TypedDict, total=False):
    state: str
    signal: str | None
    grace: float


class StepsView(TypedDict):
    step: int


class RoundView(TypedDict):
    steps: StepsView | None


class ReportView(TypedDict):
    rounds: Sequence[RoundView]
    result: str
    activity: str | None
    stop: StopView | None


class WindowView(TypedDict):
    open: bool
    blocking_on: str | None
    auth_problems: Sequence[str]


class StallView(TypedDict, total=False):
    secs: int
    lines: Sequence[str]
    suspects: Sequence[str]


class StragglerView(TypedDict):
    lines: Sequence[str]


class ProgressView(TypedDict, total=False):
    supported: bool
    monitored: bool
    finished: bool
    hang_timeout_secs: float | None
    stall: StallView | None
    straggler: StragglerView | None


class FailoverView(TypedDict, total=False):
    record_error: str | None
    away: Sequence[str]
    away_count: int
    fenced: Sequence[str]
    fence_secs_left: int | None
    blocker: str | None


class CoordinatorView(TypedDict, total=False):
    state: str


class SpareView(TypedDict):
    host: str


class QuarantineView(TypedDict):
    host: str
    reason: str
    by_operator: bool
    round: int | None


class PreviousRunView(TypedDict):
    lines: Sequence[str]
    failure_kind: str | None


class RefusalView(TypedDict):
    host: str
    code: str
    problem: str
    hint: str
    expected: str | None
    is_current: bool


class ConstraintView(TypedDict):
    fact: str
    expected: str | None
    set_by: str | None
    set_by_host: bool
    stated: int


class ChannelView(TypedDict):
    backends: int
    unreachable: Sequence[str]


class WaitView(TypedDict):
    key: str
    clients: int
    seconds: int


class StoreView(TypedDict, total=False):
    world_size: int
    waiting: Sequence[WaitView]


class DiagnosticView(TypedDict):
    who: Sequence[str]
    harmless: bool


class RunView(TypedDict):
    phase: str
    job_id: str | None
    round: int
    restarts: int
    restarts_left: int | None
    on_loss: str
    no_round: str | None
    next_run: bool
    hold: str | None
    failure_cause: CauseView | None
    report: ReportView
    window: WindowView
    members: Sequence[MemberView]
    waiting: Sequence[SpareView]
    silent_hosts: Sequence[str]
    quarantine: Sequence[QuarantineView]
    refusals: Sequence[RefusalView]
    facts: Sequence[ConstraintView]
    previous: Sequence[PreviousRunView]
    channels: Mapping[str, ChannelView]
    coordinator: CoordinatorView | None
    store: StoreView | None
    progress: ProgressView | None
    failover: FailoverView | None


class DiagnosedRunView(RunView):
    """The document once the result of ``summarize_diagnostics`` has been added."""

    status: str
    troubles: Sequence[DiagnosticView]
