"""Waits for the ranks that ``abort`` or ``restart`` has stopped, and names those that are slow."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from twisted.internet.task import deferLater

from flodl_tw.cli.client import ControllerClient, RequestError
from flodl_tw.core.formatting import describe_slow_stop
from flodl_tw.core.json_fields import Fields, ShapeError, decode_object
from flodl_tw.core.wire.assignment import CLUSTER_VARIABLE
from flodl_tw.core.wire.grace import SLOW_STOP_SECS

MAX_WAIT_SECS: Final = SLOW_STOP_SECS + 5
"""Leaves the hosts time to name their slow ranks."""
FIRST_POLL_SECS: Final = 0.1
MAX_POLL_SECS: Final = 1.0
REMEDY: Final = "repeat this command with --stop-grace 0"


def is_in_rank(environ: Mapping[str, str]) -> bool:
    """Return whether a rank has started this command. That rank cannot save until the command has returned."""
    return "TORCHELASTIC_RUN_ID" in environ or CLUSTER_VARIABLE in environ


async def wait_for_ranks(client: ControllerClient, write: Callable[[str], object]) -> None:
    """Return once the ranks have exited, or have been named as slow."""
    clock = client.clock
    deadline = clock.seconds() + MAX_WAIT_SECS
    delay = FIRST_POLL_SECS
    slow: Fields | None = None

    # The command has already succeeded, and a job's controller exits with its last rank.
    with suppress(RequestError, ShapeError):
        while (stopping := await _fetch_stop(client)) is not None and clock.seconds() < deadline:
            # One more poll after the first report lets the other hosts add their ranks.
            was_slow = slow is not None
            slow = stopping.get_optional("delay", stopping.get_object)
            if slow is not None and was_slow:
                write(
                    describe_slow_stop(slow.get_ints("ranks"), slow.get_int("rank_count"), slow.get_int("secs"), REMEDY)
                )
                return
            await deferLater(clock, delay if slow is None else MAX_POLL_SECS)
            delay = min(1.5 * delay, MAX_POLL_SECS)


async def _fetch_stop(client: ControllerClient) -> Fields | None:
    _, body = await client.request("GET", "/run.json")
    run = Fields(decode_object(body, "its response"))
    return run.get_optional("stopping", run.get_object)
