"""Reads a run record of format 1, which the releases before the numbered protocols wrote."""

from __future__ import annotations

from typing import Any

from flodl_tw.core.wire.rank_errors import RankError


def upgrade_format_1(record: dict[str, Any]) -> dict[str, Any]:
    """Convert the JSON of a record to the current format, in place, and return it."""
    record["protocol"] = 0
    run = record.get("run")
    if run is None:
        return record

    members = [entry["member"] for entry in run["members"]]
    for member in (*members, *run.get("waiting", ())):
        # It was a list of the optional features that the host had.
        member["offer"]["options"]["features"] = 0
    _restore_exception(run)
    return record


def _restore_exception(run: dict[str, Any]) -> None:
    """Add its exception to the round's failure. Releases up to 0.3.0 stored only the exception's text with it."""
    failure = run["first_failure"]
    if failure is None or failure.get("raised") is not None:
        return
    for _, error in run["errors"]:
        if RankError(error["type"], error["message"], error["line"]).text == failure.get("error"):
            failure["raised"] = error
            return
