"""Compares a launcher's final message with the fault that was injected."""

from __future__ import annotations

import re
from dataclasses import dataclass

from tests.real.diagnosis.case import ALL, Case, Fact
from tests.real.diagnosis.cluster import HOSTS
from tests.support.transcripts import list_own_lines, read_cause

LAUNCH, TORCHRUN = "launch", "torchrun"
CONSEQUENCE = "connection (closed|reset)|timed out"
RANKS = r"\ball (\d+) ranks|\branks? (\d+(?:(?:-|, ?| and )\d+)*)"


@dataclass(frozen=True)
class Outcome:
    launcher: str
    consoles: list[str]
    """Each node's output, up to the moment when it exited or the runner stopped it."""
    status: int | None
    """The first node's exit status, or None if the runner had to stop it."""
    was_injected: bool = True
    has_finished: bool = False
    """Whether every rank reached the end of the program."""
    has_dump: bool = False
    rounds: int = 1

    @property
    def message(self) -> str:
        """The final message. torchrun's includes every failure in its summary, with the tracebacks."""
        if self.launcher == LAUNCH:
            return next(filter(None, map(read_cause, self.consoles)), "")
        start = "ChildFailedError:"
        summaries = [console[console.index(start) :].strip() for console in self.consoles if start in console]
        # Each node reports only its own ranks. A reader would prefer a node that did more than lose its peer.
        return min(summaries, key=lambda summary: _contains(summary, CONSEQUENCE), default="")


@dataclass(frozen=True)
class Score:
    """A criterion is None if it does not apply to the case."""

    right_rank: bool | None = None
    right_cause: bool | None = None
    user_line: bool | None = None
    facts: bool | None = None
    extras: bool | None = None
    """Warnings, hints, dumps and other nodes' consoles. torchrun promises none, so it is not scored on them."""
    healthy_rank_blamed: bool | None = None
    healthy_job_killed: bool | None = None
    not_injected: bool = False

    @property
    def cause_or_line(self) -> bool | None:
        return self.user_line or self.right_cause

    @property
    def is_miss(self) -> bool:
        has_gap = False in (self.right_rank, self.right_cause, self.user_line, self.facts, self.extras)
        return bool(has_gap or self.healthy_rank_blamed or self.healthy_job_killed or self.not_injected)


def find_blamed(outcome: Outcome) -> set[int]:
    """Return the rank of torchrun's root cause, or the first rank or list of ranks in the cause's headline."""
    if outcome.launcher == TORCHRUN:
        found = re.search(r"Root Cause.*?\brank +: (\d+)", outcome.message, re.DOTALL)
        return {int(found[1])} if found else set()
    headline = outcome.message.partition("\n")[0]
    return _parse_ranks(re.search(RANKS, headline))


def _parse_ranks(found: re.Match | None) -> set[int]:
    if found is None:
        return set()
    if found[1]:
        return set(range(int(found[1])))
    spans = re.findall(r"(\d+)(?:-(\d+))?", found[2])
    return {rank for first, last in spans for rank in range(int(first), int(last or first) + 1)}


def find_blamed_on_hosts(case: Case, outcome: Outcome) -> set[int]:
    """Return the blamed ranks. A host in the headline stands for its injecting ranks, or else for all of its ranks."""
    headline, size = outcome.message.partition("\n")[0], case.world_size // case.nodes
    named = [set(range(node * size, (node + 1) * size)) for node, name in enumerate(HOSTS) if name in headline]
    return {rank for ranks in named for rank in ranks & case.injecting_ranks or ranks} or find_blamed(outcome)


def find_shown_ranks(message: str, pattern: str) -> set[int]:
    """Return the ranks for which ``pattern`` is shown: on a line that starts with them, or on the lines below it."""
    shown = set()
    subjects = _parse_ranks(re.search(RANKS, message.partition("\n")[0]))
    for line in message.splitlines():
        subjects = _parse_ranks(re.match(RANKS, line.strip())) or subjects
        if _contains(line, pattern):
            shown |= subjects
    return shown


def find_missing_facts(case: Case, outcome: Outcome) -> list[Fact]:
    def is_shown(fact: Fact) -> bool:
        pattern = fact.pattern or "|".join(map(case.find_place, fact.lines))
        if outcome.launcher == TORCHRUN or not fact.ranks:
            return _contains(outcome.message, pattern)
        return find_shown_ranks(outcome.message, pattern) == fact.ranks

    return [fact for fact in case.facts if not is_shown(fact)]


def find_warnings(case: Case, console: str) -> list[str]:
    return [line for line in list_own_lines(console) if case.warning and _contains(line, case.warning)]


def score(case: Case, outcome: Outcome) -> Score:
    blamed = find_blamed_on_hosts(case, outcome) if case.machine else find_blamed(outcome)
    if case.cause is None:
        return Score(
            healthy_rank_blamed=bool(blamed),
            healthy_job_killed=outcome.status != 0 or not outcome.has_finished,
            not_injected=not outcome.was_injected,
        )
    if not outcome.was_injected:
        return Score(not_injected=True)
    is_launch = outcome.launcher == LAUNCH
    if case.may_name_nobody and len(blamed) == case.world_size:
        blamed = set()  # "All 3 ranks are at this line" singles out none of them.
    is_wrong = bool(blamed - case.injecting_ranks)
    if case.machine and case.rank is ALL and is_launch:
        is_wrong = bool(blamed)
    if case.warning:
        count = len(find_warnings(case, outcome.consoles[0]))
        # The agent and the controller may both log a failed health check.
        has_warned = count == 1 if case.is_hang else count > 0
        return Score(extras=has_warned if is_launch else None, healthy_rank_blamed=is_wrong)

    # Tracebacks quote source lines, whose markers must not count as a diagnosis.
    message = re.sub(r"# fault: [\w-]+", "", outcome.message) if outcome.status else ""
    is_right = blamed == case.injecting_ranks or (case.may_name_nobody and not blamed)
    if case.rank is ALL and not is_launch:
        is_right = bool(blamed)  # torchrun claims only to show the first failure.
    line = case.find_line()
    location = rf'\b{case.program}\.py(:|", line ){line}\b'
    extras = [_contains(message, hint) for hint in case.hints]
    if case.machine:
        # An unhealthy host leaves before the job ends, so its console has no summary.
        endings = [read_cause(console) or "\n".join(list_own_lines(console)) for console in outcome.consoles]
        extras += [_contains(ending, case.cause) for ending in endings]
        extras += [outcome.rounds == 1, not (case.machine.wrong and _contains(message, case.machine.wrong))]
    elif case.nodes > 1:
        extras += [_contains(console, location) for console in outcome.consoles]
    extras += [outcome.has_dump] if case.needs_dump else []
    return Score(
        right_rank=bool(message) and is_right,
        right_cause=_contains(message, case.cause),
        user_line=_contains(message, location) if line else None,
        facts=not find_missing_facts(case, outcome) if case.facts else None,
        extras=all(extras) if extras and is_launch else None,
        healthy_rank_blamed=is_wrong,
    )


def _contains(text: str, pattern: str) -> bool:
    return re.search(pattern, text, re.IGNORECASE) is not None
