"""Settings and states of the flodl coordinator, and detection of programs that need one."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum
from typing import Final

from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.rank_errors import RankError

MIN_WORLD_SIZE: Final = 2
"""flodl's launcher panics in a world of one rank."""
MISSING_HINT: Final = (
    "a flodl Trainer program needs a coordinator: "
    "use flodl-tw launch --cluster FILE or, if you run flodl-tw controller, add --coordinator PROGRAM"
)
_RELAY_UNREACHABLE = re.compile(r"connect to 127\.0\.0\.1:[0-9]+ failed after [0-9]+ attempts")


@dataclass(frozen=True, slots=True)
class CoordinatorSettings:
    argv: tuple[str, ...]
    """The absolute path of the program, followed by its arguments."""
    start_secs: int = 120
    """Maximum time from the close of the join window until the coordinator is ready."""
    finish_secs: int = 600
    """Maximum time for the program's code after ``join()``."""


class CoordinatorState(Enum):
    IDLE = "idle"
    STARTING = "starting"
    RUNNING = "running"
    FINISHING = "finishing"
    EXITED = "exited"
    FAILED = "failed"

    @property
    def is_alive(self) -> bool:
        return self in (CoordinatorState.STARTING, CoordinatorState.RUNNING, CoordinatorState.FINISHING)


def needs_coordinator(hello: Hello, exit_code: int, error: RankError | None) -> bool:
    """Return whether a failed rank appears to belong to a flodl ``Trainer`` program.

    flodl's agent reports no error text, but it sends a model signature only for such a program.
    """
    if error is None:
        return exit_code > 0 and hello.model_sig is not None
    return _RELAY_UNREACHABLE.search(error.message) is not None
