"""Gives each file one name in a message about several ranks.

An agent tells apart only the files in one rank's stack. Another rank may be in a different file of the same name, or
may have the same file without its namesake.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TypeVar

from flodl_tw.core.frames import Origin, StackFrame, find_long_names, name_file
from flodl_tw.core.wire.extensions import RankLocation

Place = TypeVar("Place", StackFrame, Origin)


def unify_file_names(locations: Mapping[int, RankLocation]) -> Mapping[int, RankLocation]:
    """Return the locations, with directories for the files whose names collide."""
    file_lists = {location.files for location in locations.values()}
    long_names = _find_collisions(file_lists)
    if not long_names:
        return locations

    names = {files: _map_names(files, long_names) for files in file_lists}
    return {rank: _rename(location, names[location.files]) for rank, location in locations.items()}


def _find_collisions(file_lists: Iterable[tuple[str, ...]]) -> set[str]:
    # Hosts can have the program in different directories, so compare only ranks with the same entry point.
    programs = defaultdict[str, set[str]](set)
    for files in filter(None, file_lists):
        programs[files[0]].update(files)
    return {name for files in programs.values() for name in find_long_names(files)}


def _map_names(files: tuple[str, ...], long_names: set[str]) -> dict[str, str]:
    """Return the new name for each name that the agent has chosen."""
    names_in_rank = find_long_names(files)
    return {name_file(file, names_in_rank): name_file(file, long_names) for file in files}


def _rename(location: RankLocation, names: Mapping[str, str]) -> RankLocation:
    def rename(place: Place) -> Place:
        return place._replace(file=names.get(place.file, place.file))

    return replace(
        location,
        file=rename(location.frame).file,
        path=tuple(map(rename, location.path)),
        threads=tuple(map(rename, location.threads)),
        awaited_frame=location.awaited_frame and rename(location.awaited_frame),
        handled=location.handled and rename(location.handled),
    )
