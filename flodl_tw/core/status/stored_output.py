"""The contents of ``RUN_ID.output``: the end of a job's output, which ``logs`` prints after the job has ended."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from flodl_tw.core.json_fields import Fields
from flodl_tw.core.sanitize import make_printable

FORMAT: Final = 1


@dataclass(frozen=True)
class StoredTail:
    """A rank's last lines in one round. The field names are stored keys.

    ``start`` and ``ends`` are offsets as in ``POST /logs``. Redaction changes lengths, so the lines do not imply them.
    """

    round: int
    rank: int
    host: str
    failed: bool
    start: int
    ends: tuple[int, ...]
    lines: tuple[str, ...]

    @classmethod
    def from_json(cls, fields: Fields) -> StoredTail:
        lines = tuple(map(make_printable, fields.get_strs("lines")))
        return cls(
            round=fields.get_int("round"),
            rank=fields.get_int("rank"),
            host=make_printable(fields.get_str("host")),
            failed=fields.get_bool("failed"),
            start=fields.get_int("start"),
            ends=fields.get_ints("ends", count=len(lines)),
            lines=lines,
        )

    def list_lines_after(self, offset: int) -> list[str]:
        return [line for end, line in zip(self.ends, self.lines, strict=True) if end > offset]


@dataclass(frozen=True)
class StoredOutput:
    tails: tuple[StoredTail, ...] = ()
    is_final: bool = False
    """Whether the controller has stopped. The job has its result before the hosts have uploaded their output."""

    @classmethod
    def from_json(cls, fields: Fields) -> StoredOutput:
        if fields.get_int("format") != FORMAT:
            raise fields.make_error("format", f"{FORMAT}; upgrade flodl-tw")
        return cls(tuple(map(StoredTail.from_json, fields.get_objects("tails"))), fields.get_bool("is_final"))

    def as_json(self) -> dict[str, object]:
        return {"format": FORMAT, "is_final": self.is_final, "tails": [vars(tail) for tail in self.tails]}
