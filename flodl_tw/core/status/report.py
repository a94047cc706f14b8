"""The report of a run. Its field names are JSON keys, both stored and printed."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Final

from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.steps import RepeatedSteps, Steps
from flodl_tw.core.status.timeline import ACTIVITIES, Segment

FORMAT: Final = 1
MAX_SECS: Final = 10**10
MAX_CAUSE_CHARS: Final = 4000
RUNNING: Final = "running"
DONE: Final = "done"
FAILED: Final = "failed"
INTERRUPTED: Final = "interrupted"
RESTARTED: Final = "restarted"
CUT_OFF: Final = "cut-off"
"""The result of a run whose controller exited without recording one."""
ABORTED: Final = "aborted"
"""The word for a run that the operator has aborted. In JSON, its result is ``FAILED``."""
STOPPING: Final = "stopping"
STOPPED: Final = "stopped"


@dataclass(slots=True)
class SharedStack:
    """A stack, innermost call last, at which ``rank_count`` ranks were. ``ranks`` lists the first of them."""

    ranks: tuple[int, ...]
    rank_count: int
    frames: tuple[str, ...]
    handled: str | None = None
    """The exception that the ranks were handling, with its message."""


@dataclass(frozen=True, slots=True)
class Stop:
    """The end of a ``launch`` or ``run`` job that did not succeed. From ``at``, its ranks have ``grace`` to save."""

    at: float
    grace: float
    signal: str | None = None
    """The first stop signal that the launcher received."""
    state: str = STOPPING
    """``STOPPED`` once the launcher's ranks have exited, or ``CUT_OFF`` if the launcher was killed before that."""

    @classmethod
    def from_json(cls, body: Fields) -> Stop:
        signal = body.get_optional("signal", body.get_str)
        return cls(read_secs(body, "at"), read_secs(body, "grace"), signal, body.get_str("state"))


@dataclass(frozen=True, slots=True)
class KilledRanks:
    """The ``rank_count`` ranks that outlasted ``grace`` seconds. ``ranks`` lists the first of them."""

    ranks: tuple[int, ...] = ()
    rank_count: int = 0
    grace: float = 0.0
    has_shell: bool = False

    @classmethod
    def from_json(cls, body: Fields) -> KilledRanks:
        grace = read_secs(body, "grace")
        return cls(body.get_ints("ranks"), body.get_int("rank_count"), grace, body.get_bool("has_shell"))


@dataclass(slots=True)
class StopFailure:
    """An error of which ``rank_count`` ranks died during a planned stop. ``ranks`` lists the first of them.

    No rank is listed if healthy ranks raise the error too.
    """

    error: str
    ranks: tuple[int, ...] = ()
    rank_count: int = 0

    @classmethod
    def from_json(cls, body: Fields) -> StopFailure:
        return cls(body.get_str("error"), body.get_ints("ranks"), body.get_int("rank_count"))


@dataclass(slots=True)
class RoundReport:
    """One round. ``host`` and ``rank`` are to blame for its failure, if the evidence names them."""

    round: int
    start: float
    end: float | None = None
    result: str = RUNNING
    cause: str | None = None
    host: str | None = None
    rank: int | None = None
    stack_rank: int | None = None
    stack: tuple[str, ...] = ()
    """Innermost call last."""
    output_rank: int | None = None
    output: tuple[str, ...] = ()
    stall: str | None = None
    """The diagnosis of a stall that lasted until the end of the round."""
    kind: str | None = None
    """The ``FailureKind`` value of the cause, if it is known."""
    stacks: list[SharedStack] = field(default_factory=list)
    """The distinct stacks of all ranks during the stall: the suspect's first, then the rarest."""
    omitted_stacks: int = 0
    signal: str | None = None
    """The last signal that the controller's launcher received and passed on to its ranks."""
    signal_at: float | None = None
    cause_lines: tuple[str, ...] = ()
    """The cause in the console's words: a headline and its details. It is empty if only ``cause`` is known."""
    stall_lines: tuple[str, ...] = ()
    late_faults: tuple[str, ...] = ()
    """The faults that hosts reported only after the next round had formed, and that the cause therefore lacks."""
    unread_sources: dict[str, int] = field(default_factory=dict)
    """The number of hosts that could not read each source of faults, such as the kernel log."""
    early_exit_ranks: tuple[int, ...] = ()
    """The first of the ranks that exited with code 0 while a peer still needed them."""
    killed: KilledRanks | None = None
    stop_failures: list[StopFailure] = field(default_factory=list)
    stack_age_secs: float = 0.0
    """The time for which the stall went on after ``stacks`` were read."""
    steps: Steps | None = None
    repeated_steps: RepeatedSteps | None = None
    """The previous round's steps after the one from which this round resumed."""

    @property
    def display_result(self) -> str:
        return ABORTED if self.result == FAILED and self.kind == FailureKind.ABORTED.value else self.result

    @property
    def has_failed(self) -> bool:
        """Whether the round has a cause other than a requested stop. It need not have ended."""
        stops = (FailureKind.ABORTED.value, FailureKind.PREEMPTED.value, FailureKind.STOPPED.value)
        return self.kind not in (None, *stops) and self.result != INTERRUPTED

    @property
    def shown_rank(self) -> int:
        """The rank whose output the report shows: the one to blame, or else the suspect of a stall, or else rank 0."""
        return (self.stack_rank or 0) if self.rank is None else self.rank

    def as_public_json(self) -> dict[str, object]:
        return {
            **{key: getattr(self, key) for key in ("round", "start", "end", "result", "cause", "host", "rank")},
            "steps": self.steps and asdict(self.steps),
            "repeated_steps": self.repeated_steps and asdict(self.repeated_steps),
        }


@dataclass(slots=True)
class Report:
    """A run's first ``secs`` seconds. Times count from ``began_at``, and the hosts are those of the last round."""

    run_id: str = ""
    job_id: str | None = None
    command: tuple[str, ...] = ()
    script: str | None = None
    """The program's base name, which the dashboard's link shows."""
    began_at: float = 0.0
    secs: float = 0.0
    result: str = RUNNING
    reason: str | None = None
    world_size: int = 0
    host_count: int = 0
    hosts: tuple[str, ...] = ()
    longest_pause_secs: float = 0.0
    totals: dict[str, float] = field(default_factory=lambda: dict.fromkeys(ACTIVITIES, 0.0))
    segments: list[Segment] = field(default_factory=list)
    rounds: list[RoundReport] = field(default_factory=list)
    reason_lines: tuple[str, ...] = ()
    """The reason for a failure in the console's words, if they are known."""
    is_aborted: bool = False
    stop: Stop | None = None
    steps: Steps | None = None
    """The steps of the latest round that has any."""
    repeated_steps: RepeatedSteps | None = None
    """The sum over all rounds, including the omitted ones."""
    error: str | None = None
    """The error message of the rank whose failure ended the run, without its location."""
    python_version: str | None = None
    torch_version: str | None = None
    """Both versions are those of the ranks on rank 0's host."""

    @property
    def is_stopping(self) -> bool:
        return self.stop is not None and self.stop.state == STOPPING

    @property
    def display_result(self) -> str:
        if self.result == RUNNING and self.is_stopping:
            return STOPPING
        # Earlier releases recorded an abort only as the cause of the last round.
        is_aborted = self.is_aborted or any(entry.display_result == ABORTED for entry in self.rounds[-1:])
        return ABORTED if self.result == FAILED and is_aborted else self.result

    @property
    def restarts(self) -> int:
        return self.rounds[-1].round if self.rounds else 0

    @property
    def activity(self) -> str | None:
        return self.segments[-1].kind if self.segments and self.result == RUNNING else None

    def as_json(self) -> dict[str, object]:
        return {"format": FORMAT, **asdict(self), "segments": [segment._asdict() for segment in self.segments]}

    def as_public_json(self) -> dict[str, object]:
        """Return the times and causes, without the command, stacks and output."""
        return {
            **{key: getattr(self, key) for key in ("script", "result", "secs", "totals", "longest_pause_secs")},
            "activity": self.activity,
            "segments": [segment._asdict() for segment in self.segments],
            "rounds": [entry.as_public_json() for entry in self.rounds],
            "repeated_steps": self.repeated_steps and asdict(self.repeated_steps),
            "stop": self.stop and asdict(self.stop),
        }

    @classmethod
    def from_json(cls, body: Fields) -> Report:
        """Read the output of ``as_json``, or raise ShapeError."""
        if body.get_int("format") != FORMAT:
            raise body.make_error("format", f"{FORMAT}; upgrade flodl-tw")
        return cls(
            run_id=body.get_str("run_id"),
            job_id=body.get_optional("job_id", body.get_str),
            command=body.get_strs("command"),
            script=body.get_optional("script", body.get_str),
            began_at=read_secs(body, "began_at"),
            secs=read_secs(body, "secs"),
            result=body.get_str("result"),
            reason=body.get_optional("reason", body.get_str),
            world_size=body.get_int("world_size"),
            host_count=body.get_int("host_count"),
            hosts=body.get_strs("hosts"),
            longest_pause_secs=read_secs(body, "longest_pause_secs"),
            totals={kind: read_secs(body.get_object("totals"), kind) for kind in ACTIVITIES},
            segments=[
                Segment(segment.get_str("kind"), read_secs(segment, "start"), read_secs(segment, "end"))
                for segment in body.get_objects("segments")
            ],
            rounds=list(map(_read_round, body.get_objects("rounds"))),
            reason_lines=body.get_optional("reason_lines", body.get_strs) or (),
            is_aborted=bool(body.get_optional("is_aborted", body.get_bool)),
            stop=body.get_optional("stop", lambda key: Stop.from_json(body.get_object(key))),
            steps=body.get_optional("steps", lambda key: Steps.from_json(body.get_object(key))),
            repeated_steps=body.get_optional(
                "repeated_steps", lambda key: RepeatedSteps.from_json(body.get_object(key))
            ),
            error=body.get_optional("error", body.get_str),
            python_version=body.get_optional("python_version", body.get_str),
            torch_version=body.get_optional("torch_version", body.get_str),
        )


def read_secs(body: Fields, key: str) -> float:
    """Return a duration or Unix time that can be formatted, or raise ShapeError."""
    secs = body.get_number(key)
    if not 0 <= secs <= MAX_SECS:
        raise body.make_error(key, f"from 0 to {MAX_SECS}")
    return secs


def _read_stack(body: Fields) -> SharedStack:
    handled = body.get_optional("handled", body.get_str)
    return SharedStack(body.get_ints("ranks"), body.get_int("rank_count"), body.get_strs("frames"), handled)


def _read_round(body: Fields) -> RoundReport:
    unread = body.get_optional("unread_sources", body.get_object) or Fields({})
    return RoundReport(
        round=body.get_int("round"),
        start=read_secs(body, "start"),
        end=body.get_optional("end", lambda key: read_secs(body, key)),
        result=body.get_str("result"),
        cause=body.get_optional("cause", body.get_str),
        host=body.get_optional("host", body.get_str),
        rank=body.get_optional("rank", body.get_int),
        stack_rank=body.get_optional("stack_rank", body.get_int),
        stack=body.get_strs("stack"),
        output_rank=body.get_optional("output_rank", body.get_int),
        output=body.get_strs("output"),
        stall=body.get_optional("stall", body.get_str),
        kind=body.get_optional("kind", body.get_str) if "kind" in body else infer_kind(body.values.get("cause")),
        stacks=list(map(_read_stack, body.get_optional("stacks", body.get_objects) or ())),
        omitted_stacks=body.get_optional("omitted_stacks", body.get_int) or 0,
        signal=body.get_optional("signal", body.get_str),
        signal_at=body.get_optional("signal_at", lambda key: read_secs(body, key)),
        cause_lines=body.get_optional("cause_lines", body.get_strs) or (),
        stall_lines=body.get_optional("stall_lines", body.get_strs) or (),
        late_faults=body.get_optional("late_faults", body.get_strs) or (),
        unread_sources={name: unread.get_int(name) for name in unread.values},
        early_exit_ranks=body.get_optional("early_exit_ranks", body.get_ints) or (),
        killed=body.get_optional("killed", lambda key: KilledRanks.from_json(body.get_object(key))),
        stop_failures=list(map(StopFailure.from_json, body.get_optional("stop_failures", body.get_objects) or ())),
        stack_age_secs=body.get_optional("stack_age_secs", lambda key: read_secs(body, key)) or 0.0,
        steps=body.get_optional("steps", lambda key: Steps.from_json(body.get_object(key))),
        repeated_steps=body.get_optional("repeated_steps", lambda key: RepeatedSteps.from_json(body.get_object(key))),
    )


def infer_kind(cause: object) -> str | None:
    """Return the kind of a cause that an earlier release stored only as text. Only hangs can be recognized."""
    return FailureKind.HANG.value if isinstance(cause, str) and cause.startswith("hang:") else None
