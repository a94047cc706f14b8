"""Join window settings and the pure function that decides when the window closes."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from enum import Enum
from typing import Final

from flodl_tw.core.errors import SettingError
from flodl_tw.core.formatting import format_count, format_fraction, format_timeout
from flodl_tw.core.json_fields import Fields

DEFAULT_CAP: Final = 600
"""The default ``--max-join-timeout`` in seconds, unless ``--join-timeout`` is longer."""


class StartMode(Enum):
    """The trigger that closes the window once it has a quorum: the clock, the operator, or either."""

    AUTO = "auto"
    MANUAL = "manual"
    HYBRID = "hybrid"


class Phase(Enum):
    """The phase of a run, as reported in ``state.json``."""

    WAITING = "waiting"
    STAGING = "staging"
    FORMING = "forming"
    TRAINING = "training"
    DONE = "done"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class WindowSettings:
    """The conditions that close the join window.

    ``window_secs`` and ``cap_secs`` are ``join_timeout`` and ``max_join_timeout`` times FLODL_NET_TIMEOUT_SCALE.
    The run fails if more than ``max_rejects`` authenticated hosts are refused; 0 means unlimited.
    """

    min_rank_start: int = 1
    target_ranks: int | None = None
    join_timeout: int = 300
    max_join_timeout: int = DEFAULT_CAP
    start_mode: StartMode = StartMode.AUTO
    max_rejects: int = 1024
    window_secs: float = 300
    cap_secs: float = DEFAULT_CAP
    can_exceed_target: bool = False
    """Whether the last host may exceed the target even if the target equals the quorum."""

    @property
    def most_ranks(self) -> int | None:
        """The maximum world size: the target if it equals the quorum, otherwise None."""
        return self.target_ranks if self.target_ranks == self.min_rank_start and not self.can_exceed_target else None

    def check(self, source: Callable[[str], str]) -> None:
        """Raise SettingError if settings conflict. ``source`` maps an option name to where it was set."""
        target = self.target_ranks
        if target is not None and self.start_mode is StartMode.MANUAL:
            problem = "it has no effect with --start manual"
            raise SettingError(source("target-ranks"), target, problem, "remove it, or use --start hybrid")
        if target is not None and target < self.min_rank_start:
            problem = f"the minimum is --min-rank-start, {self.min_rank_start}"
            raise SettingError(source("target-ranks"), target, problem, "raise it, or lower --min-rank-start")
        if self.max_join_timeout < self.join_timeout:
            problem = f"the minimum is --join-timeout, {self.join_timeout} s"
            hint = "raise it, or lower --join-timeout"
            raise SettingError(source("max-join-timeout"), self.max_join_timeout, problem, hint)


@dataclass(frozen=True, slots=True)
class Formed:
    """A decision to form the world, with a human-readable reason."""

    why: str


@dataclass(frozen=True, slots=True)
class Failed:
    """A decision to fail the run, with a human-readable reason."""

    why: str
    is_empty: bool = field(default=False, compare=False)
    """Whether the window timed out without any member."""


WindowDecision = Formed | Failed | None
"""None: the window stays open."""


@dataclass(slots=True)  # Not frozen, because every join creates two.
class WindowStatus:
    """A snapshot of the join window. ``elapsed`` is in monotonic seconds; ``armed`` means a start was requested."""

    joined_ranks: int
    elapsed: float
    armed: bool = False
    refused: int = 0


@dataclass(frozen=True, slots=True)
class DecisionInputs:
    """The settings and status that ``decide_window`` received, recorded so that its decision can be reproduced."""

    settings: WindowSettings
    status: WindowStatus

    def as_json(self) -> dict[str, object]:
        settings = {**asdict(self.settings), "start_mode": self.settings.start_mode.value}
        # This setting affects admission only, and is not part of the event log format.
        del settings["can_exceed_target"]
        return {**settings, **asdict(self.status)}

    @classmethod
    def from_fields(cls, fields: Fields) -> DecisionInputs:
        """Parse the output of ``as_json``. Raise ShapeError if it is invalid."""
        names = ("min_rank_start", "join_timeout", "max_join_timeout", "max_rejects")
        mode = fields.get_str("start_mode")
        if mode not in [choice.value for choice in StartMode]:
            raise fields.make_error("start_mode", "auto, manual or hybrid")
        settings = WindowSettings(
            **{name: fields.get_int(name) for name in names},
            target_ranks=fields.get_optional("target_ranks", fields.get_int),
            start_mode=StartMode(mode),
            can_exceed_target=False,
            window_secs=fields.get_number("window_secs"),
            cap_secs=fields.get_number("cap_secs"),
        )
        ranks = fields.get_int("joined_ranks")
        refused = fields.get_int("refused")
        return cls(settings, WindowStatus(ranks, fields.get_number("elapsed"), fields.get_bool("armed"), refused))


def format_cap(settings: WindowSettings) -> str:
    text = format_timeout(settings.max_join_timeout)
    is_scaled = settings.cap_secs != settings.max_join_timeout
    return f"{text}, scaled to {format_timeout(settings.cap_secs)}" if is_scaled else text


def describe_window(settings: WindowSettings, *, rearms: bool = False) -> str:
    """Describe how long the join window stays open, as in ``open for 30 s``."""
    if settings.start_mode is StartMode.MANUAL:
        return "held for the operator's start"
    return f"open for {format_timeout(settings.window_secs)}" + (" from the first host's arrival" if rearms else "")


def describe_formation(
    settings: WindowSettings, rank_multiple: int = 1, *, rearms: bool = False, has_hint: bool = True
) -> str:
    """Describe when the world will form and, with ``has_hint``, the option that changes this."""
    mode = settings.start_mode
    target = settings.target_ranks
    hint = ""
    if mode is StartMode.AUTO and target is None:
        hint = "; use flodl-tw controller --target-ranks N to start as soon as N ranks have joined"
    elif mode is StartMode.AUTO and target is not None and settings.min_rank_start < target:
        hint = f"; use flodl-tw controller --min-rank-start {target} to wait for all {target} ranks"
    text = f"the world forms {describe_start_conditions(settings, rank_multiple, rearms=rearms)}"
    return text + hint if has_hint else text


def describe_start_conditions(settings: WindowSettings, rank_multiple: int = 1, *, rearms: bool = False) -> str:
    """Describe when the join window closes, as in ``as soon as it has 4 ranks``."""
    quorum = math.ceil(settings.min_rank_start / rank_multiple) * rank_multiple
    minimum = f"at least {format_count(quorum, 'rank')}"
    origin = "the first host joins" if rearms else "startup"
    target = settings.target_ranks
    secs = format_timeout(settings.window_secs)
    mode = settings.start_mode
    conditions = []
    if target is not None and mode is not StartMode.MANUAL:
        conditions.append(f"as soon as it has {format_count(target, 'rank')}")
    if mode is not StartMode.AUTO:
        conditions.append(f"at the operator's start with {minimum}")
    if mode is not StartMode.MANUAL and quorum != target:
        conditions.append(f"{secs} after {origin}, once it has {minimum}")
    return ", or ".join(conditions)


def decide_window(settings: WindowSettings, now: WindowStatus) -> WindowDecision:
    """Decide whether the join window forms a world, fails or stays open. The first matching rule wins."""
    quorum = now.joined_ranks >= settings.min_rank_start
    mode = settings.start_mode
    target = settings.target_ranks
    if settings.max_rejects and now.refused > settings.max_rejects:
        return Failed(
            f"too many refused hosts: {now.refused}, the limit is {settings.max_rejects} "
            f"(flodl-tw controller --max-rejects); {format_count(now.joined_ranks, 'rank')} had joined"
        )
    if now.armed and mode is not StartMode.AUTO and quorum:
        return Formed("operator start")
    if target is not None and mode is not StartMode.MANUAL and now.joined_ranks >= target:
        return Formed("target reached")
    if now.elapsed < settings.window_secs:
        return None
    if quorum and mode is not StartMode.MANUAL:
        return Formed("window closed with quorum")
    if now.elapsed < settings.cap_secs:
        return None
    if quorum:
        return Failed(
            f"the run was not started within the maximum join timeout ({format_cap(settings)}), with "
            f"{format_count(now.joined_ranks, 'rank')} waiting; start it sooner, "
            "or raise flodl-tw controller --max-join-timeout or the cluster file's max_join_timeout"
        )
    return Failed(
        f"quorum not met: {format_fraction(now.joined_ranks, settings.min_rank_start, 'rank')} joined "
        f"within the maximum join timeout ({format_cap(settings)})",
        is_empty=not now.joined_ranks,
    )


def open_phase(settings: WindowSettings, now: WindowStatus) -> Phase:
    """Return the phase of an open window: staging while the operator can start it, otherwise waiting."""
    quorum = now.joined_ranks >= settings.min_rank_start
    if quorum and settings.start_mode is not StartMode.AUTO and now.elapsed < settings.cap_secs:
        return Phase.STAGING
    return Phase.WAITING


def countdown(limit: float, elapsed: float) -> int | None:
    """Return the seconds until ``limit``, rounded down, or None once it has passed."""
    left = limit - elapsed
    return int(left) if left >= 0 else None
