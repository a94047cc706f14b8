"""Reduces a rank's stack to the RankLocation that the controller may show without a token."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, replace

from flodl_tw.agent.workers.probe_link import MAX_LABEL_CHARS, Collective
from flodl_tw.core.diagnosis.call_paths import build_path, identify_path
from flodl_tw.core.frames import MAX_NAME_CHARS, StackFrame, redact_frame, select_frame
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.wire.extensions import RankLocation
from flodl_tw.core.wire.framing import MAX_LATER_BYTES
from flodl_tw.core.wire.progress import RankStack


def build_location(round_number: int, stack: RankStack, collective: Collective | None = None) -> RankLocation:
    collective = collective or Collective()
    awaited = stack.awaited
    if stack.awaited_frames:
        awaited = f"{awaited} at {_locate(stack.awaited_frames)}"[:MAX_NAME_CHARS]
    frame = _locate(stack.frames)
    path = build_path(stack.frames)
    return RankLocation(
        round=round_number,
        rank=stack.rank,
        function=frame.function,
        file=frame.file,
        line=frame.line,
        is_waiting=stack.is_waiting,
        awaited=awaited,
        code=frame.code,
        call=stack.call[:MAX_LABEL_CHARS],
        is_exiting=stack.is_exiting,
        collective=collective.text,
        collective_id=collective.id,
        group_size=collective.group_size,
        path=path,
        path_id=identify_path(path),
        handled=stack.handled,
        group=collective.group or stack.group,
        is_changed=frame.is_changed,
    )


def omit_sent_path(location: RankLocation, sent: set[int]) -> RankLocation:
    """Return the location without its path if that is in ``sent`` or does not fit. Otherwise, add it to ``sent``."""
    if location.path_id in sent or len(encode_json(asdict(location)).encode()) > MAX_LATER_BYTES:
        return replace(location, path=())
    sent.add(location.path_id)
    return location


def _locate(frames: Sequence[StackFrame]) -> StackFrame:
    return redact_frame(select_frame(frames) or StackFrame("", "", 0))
