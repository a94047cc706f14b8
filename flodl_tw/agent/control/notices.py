"""Prints the controller's notices, and keeps its summary until the ranks have stopped."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from twisted.internet import defer

from flodl_tw.agent.control.link import JoinLink, LinkEnded
from flodl_tw.core.wire.notices import DRAFT, FENCE, SUMMARY, SUMMARY_REQUEST, Notice

SUMMARY_SECS: Final = 2.0
"""Time limit for the final summary once the ranks have stopped. Normally it has arrived by then."""


@dataclass(eq=False)
class NoticeReceiver:
    """The notices on one control connection."""

    link: JoinLink
    show: Callable[[Notice], None]

    def __post_init__(self) -> None:
        self.summary: Notice | None = None
        self.is_aborted = False
        self.has_stalled = False
        """Whether the controller has reported a stall."""
        self.is_world_delayed = False
        """Whether the controller has said how long the next world waits for the ranks of other hosts."""
        self.is_waiting = False
        """Whether the connection stays open only for the final summary."""
        self.keeps_link = False
        """Whether the connection stays open after that summary, until the ranks have exited."""

    def handle(self, notice: Notice) -> None:
        self.is_world_delayed |= notice.topic == FENCE
        if notice.topic not in (DRAFT, SUMMARY):
            self.show(notice)
            return
        self.summary = notice
        if self.is_waiting and notice.topic == SUMMARY:
            self.is_waiting = False
            if not self.keeps_link:
                self.link.close()

    def handle_abort(self) -> None:
        """Request the final summary if it is still to come. Call after this host has sent all its errors."""
        self.is_aborted = True
        if self.summary is not None and self.summary.topic == DRAFT:
            self.is_waiting = True
            self.link.send_extension(SUMMARY_REQUEST)

    async def wait_for_summary(self) -> None:
        with suppress(defer.TimeoutError):
            while self.is_waiting and not isinstance(event := await self.link.next(SUMMARY_SECS), LinkEnded):
                if isinstance(event, Notice):
                    self.handle(event)
