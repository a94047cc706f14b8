"""The ``replay`` command: re-evaluate the join window decisions in an event log."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from io import TextIOWrapper
from typing import Final

from flodl_tw.cli.terminal import Printer, log
from flodl_tw.core.encoding import detect_encoding
from flodl_tw.core.errors import SettingError
from flodl_tw.core.formatting import format_count
from flodl_tw.core.json_fields import Fields, ShapeError, decode_object
from flodl_tw.core.membership.window_policy import DecisionInputs, Failed, Formed, WindowDecision, decide_window
from flodl_tw.core.run.events import RunEnded, WorldForming
from flodl_tw.core.sanitize import make_printable

EXIT_CHANGED: Final = 1


def replay(options: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    """Print the decisions that changed. Return 1 if there are any, otherwise 0."""
    path = str(options["file"])
    printer = Printer()
    try:
        with open(path, "rb") as file, TextIOWrapper(file, detect_encoding(file.peek()), "replace") as text:
            count, differences = replay_decisions((line.encode() for line in text), log)
    except OSError as error:
        hint = "pass the file of flodl-tw controller --event-log, or a saved response of GET /runs/RUN_ID"
        raise SettingError("FILE", make_printable(path), f"it cannot be read ({error.strerror})", hint) from None
    if not count:
        hint = "pass a JSON event log (flodl-tw controller --event-log), one object per line"
        raise SettingError("FILE", make_printable(path), "it contains no decisions", hint)
    for line in differences:
        printer.show(line)
    printer.show(f"{format_count(count, 'decision')} replayed: {len(differences) or 'none'} changed")
    return EXIT_CHANGED if differences or printer.failed else 0


def replay_decisions(
    lines: Iterable[bytes], warn: Callable[[str], object] = lambda line: None
) -> tuple[int, list[str]]:
    """Return the number of logged decisions, and a line for each that this version would make differently."""
    count = 0
    differences = []
    for number, line in enumerate(lines, 1):
        try:
            event = Fields(decode_object(line, "the line"))
            if (
                event.values.get("event") not in (WorldForming.NAME, RunEnded.NAME)
                or event.values.get("judged") is None
            ):
                continue
            logged_reason = event.get_str("why")
            inputs = DecisionInputs.from_fields(event.get_object("judged"))
        except ShapeError as error:
            # Logs may contain plain text, so report only lines that look like a decision.
            if b'"judged"' in line:
                warn(make_printable(f"skipped the decision on line {number}: {error}"))
            continue
        count += 1
        logged = Formed(logged_reason) if event.values["event"] == WorldForming.NAME else Failed(logged_reason)
        current = decide_window(inputs.settings, inputs.status)
        # Compare outcomes only, because the wording of reasons changes between releases.
        if type(current) is not type(logged):
            location = f"line {number}, run {event.values.get('run_id')}"
            differences.append(
                make_printable(f"{location}: {_format_decision(logged)}; now {_format_decision(current)}")
            )
    return count, differences


def _format_decision(decision: WindowDecision) -> str:
    return "the window stays open" if decision is None else f"{type(decision).__name__.lower()}: {decision.why}"
