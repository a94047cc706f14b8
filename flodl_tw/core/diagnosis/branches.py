"""Divides the ranks at each place of a stall by how they got there, within the space of one screen.

Consecutive frames of libraries form one *chain* of ``module.function`` names, outermost first, as in
``fit_loop.on_advance_end > … > model_checkpoint.on_train_epoch_end``. A chain has at most 140 characters.

An installed package counts as your program, not as a library, if the stack starts in it, if its ``main`` function is
running, or if a command-line library such as click or Hydra called it.

A message has at most six sets of ranks, with up to three more frames or chains each, in 18 lines. ``…`` after a label
marks omitted frames. The remaining ranks at a line are shown together, with up to three of their exceptions. The label
is ``some handling`` if not all of them have one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from flodl_tw.core.diagnosis.call_paths import CallPath, describe_path
from flodl_tw.core.diagnosis.failure import MAX_LISTED_PLACES, PlaceBranch, PlaceDetail, RankPlace
from flodl_tw.core.formatting import join_truncated
from flodl_tw.core.frames import GAP, Origin, StackFrame
from flodl_tw.core.rank_set import RankSet

MAX_BRANCHES: Final = 6
MAX_LINES: Final = 18
"""These two limits apply to all places together."""
MAX_SHOWN_FRAMES: Final = 3
MAX_LISTED_GROUPS: Final = 3
MAX_LISTED_EXCEPTIONS: Final = 3


class RankContext(NamedTuple):
    """A rank's line, and the other evidence about it."""

    frame: StackFrame = GAP
    path: CallPath = ()
    handled: Origin | None = None
    group: RankSet | None = None
    is_collective: bool = False
    """Whether its line calls torch.distributed directly."""


Contexts = Mapping[int, RankContext]


def add_branches(
    places: Sequence[RankPlace], contexts: Contexts, suspect: int | None, name_ranks: Callable[[Sequence[int]], str]
) -> tuple[RankPlace, ...]:
    """Return the places, with branches for those that are listed and have any details."""
    divisions = _divide(places[:MAX_LISTED_PLACES], contexts, suspect)
    # The last part of a place can have many paths. That of its last rank is the most common one.
    paths = [contexts[ranks[-1]].path for parts in divisions for ranks in parts]

    result = list(places)
    for index, parts in enumerate(divisions):
        branches = []
        for ranks in parts:
            distinct = list(dict.fromkeys(contexts[rank] for rank in ranks))
            max_lines = MAX_LINES // len(paths) - 1  # One line names the ranks and their place.
            details = _list_details(distinct, places[index], paths, max_lines)
            branches.append(PlaceBranch(name_ranks(sorted(ranks)), len(ranks), details))
        if any(branch.details for branch in branches):
            result[index] = replace(places[index], branches=tuple(branches))
    return tuple(result)


def _divide(places: Sequence[RankPlace], contexts: Contexts, suspect: int | None) -> list[list[list[int]]]:
    """Divide each place's ranks into parts. The parts for which there is no room become one."""
    divisions = [_split(place.ranks, contexts, suspect, uses_groups=True) for place in places]
    if sum(map(len, divisions)) > MAX_BRANCHES:
        divisions = [_split(place.ranks, contexts, suspect, uses_groups=False) for place in places]

    # Each place has at least one part. The earlier places get the spare ones.
    spare = MAX_BRANCHES - len(places)
    for parts in divisions:
        kept = min(spare, len(parts) - 1)
        parts[kept:] = [[rank for ranks in parts[kept:] for rank in ranks]]
        spare -= kept
    return divisions


def _split(ranks: Sequence[int], contexts: Contexts, suspect: int | None, *, uses_groups: bool) -> list[list[int]]:
    """Group ranks by context: first the suspect, then those with an exception, and then from fewest to most."""
    parts = defaultdict[object, list[int]](list)
    for rank in ranks:
        context = contexts[rank]
        parts[context.path, context.handled, context.group if uses_groups else None].append(rank)
    return sorted(parts.values(), key=lambda part: (suspect not in part, not contexts[part[0]].handled, len(part)))


def _list_details(
    contexts: Sequence[RankContext], place: RankPlace, paths: Sequence[CallPath], max_lines: int
) -> tuple[PlaceDetail, ...]:
    """Return the lines under the ranks that have these contexts."""
    facts = _list_facts(contexts)
    frames = _list_frames(contexts, place, paths, max_lines - len(facts))
    return (*frames, *facts)[:max_lines]


def _list_facts(contexts: Sequence[RankContext]) -> list[PlaceDetail]:
    """Return the lines about the exceptions that the ranks are handling, and about their process groups."""
    facts = []
    exceptions = list(dict.fromkeys(context.handled for context in contexts if context.handled))
    if exceptions:
        label = "while handling" if all(context.handled for context in contexts) else "some handling"
        facts.append(PlaceDetail(label, join_truncated(exceptions, MAX_LISTED_EXCEPTIONS, "; ")))

    groups = list(dict.fromkeys(context.group for context in contexts))
    if all(groups):
        label = "in the group of" if len(groups) == 1 else "in the groups of"
        facts.append(PlaceDetail(label, join_truncated(groups, MAX_LISTED_GROUPS, "; ")))
    return facts


def _list_frames(
    contexts: Sequence[RankContext], place: RankPlace, paths: Sequence[CallPath], spare_lines: int
) -> list[PlaceDetail]:
    """Return the frames of the ranks' path, or a summary of several. Allow one line even without ``spare_lines``."""
    first = contexts[0]
    distinct = {context.path for context in contexts}
    if len(distinct) == 1:
        max_frames = min(MAX_SHOWN_FRAMES, max(1, spare_lines))
        return describe_path(
            first.path, first.frame, paths, max_frames, is_collective=first.is_collective, is_waiting=place.is_waiting
        )

    known = distinct - {()}
    frames = [PlaceDetail("on", f"{len(known)} different paths")] if len(known) > 1 else []
    # Ranks that took different paths can still be stuck on the same line of a library.
    has_same_end = len({path[-1:] for path in distinct}) == 1
    if has_same_end and not place.is_waiting and len(frames) < spare_lines:
        frames += describe_path(first.path, first.frame, others=(), max_frames=1)
    return frames
