"""Reads a run record of format 1, which the releases before the numbered protocols wrote."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from flodl_tw.core.chains import OMITTED
from flodl_tw.core.frames import GAP, StackFrame
from flodl_tw.core.wire.rank_errors import RankError


def upgrade_format_1(record: dict[str, Any]) -> dict[str, Any]:
    """Convert the JSON of a record to the current format, in place, and return it."""
    record["protocol"] = 0
    if (run := record.get("run")) is not None:
        _reset_features(run)
        _restore_exception(run)
    _convert_frames(record)
    return record


def _reset_features(run: dict[str, Any]) -> None:
    members = [entry["member"] for entry in run["members"]]
    for member in (*members, *run.get("waiting", ())):
        # It was a list of the optional features that the host had.
        member["offer"]["options"]["features"] = 0


def _restore_exception(run: dict[str, Any]) -> None:
    """Add its exception to the round's failure. Releases up to 0.3.0 stored only the exception's text with it."""
    failure = run["first_failure"]
    if failure is None or failure.get("raised") is not None:
        return
    errors = (error for _, error in run["errors"] if _format_error(error) == failure.get("error"))
    failure["raised"] = deepcopy(next(errors, None))


def _format_error(error: dict[str, Any]) -> str:
    return RankError(error["type"], error["message"], StackFrame.parse(error["line"])).text


def _convert_frames(value: Any) -> None:
    """Replace the formatted frames of every error and failure with their fields."""
    if isinstance(value, list):
        for item in value:
            _convert_frames(item)
    elif isinstance(value, dict):
        _convert_frames(list(value.values()))
        if "forks" in value:
            value["forks"] = list(map(_to_row, value["forks"]))
        if value.keys() >= {"type", "message", "line"}:
            _convert_error(value)


def _convert_error(error: dict[str, Any]) -> None:
    error["frame"] = _to_row(error.pop("line"))
    if plain := error.get("without_warning"):
        plain[2] = _to_row(plain[2])
    if path := error.get("path"):
        path["callees"] = list(map(_to_row, path["callees"]))
        path["callers"] = list(map(_to_row, path["callers"]))
        # An origin without a file is shown as its first field alone.
        path["handled"] = [[text] for text in path["handled"]]


def _to_row(text: str) -> list[object] | None:
    frame = GAP if text == OMITTED else StackFrame.parse(text)
    return None if frame is None else list(frame)
