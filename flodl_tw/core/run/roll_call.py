"""Asks every host to confirm that it is not leaving, before an exit or a lost peer is taken at face value.

A stop signal can travel between ranks faster than its agent's message reaches the controller. So the controller asks
every host afterward. A host that is stopping, frozen or dead does not reply, and eventually fails the round instead.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from typing import Final

from flodl_tw.core.diagnosis.failure import RunFailure
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.control_links import ControlLink, ControlLinks
from flodl_tw.core.wire.extensions import RollCall

Subject = Member | RunFailure | str
"""An item pending a roll call: a host whose ranks exited with 0, a rank's failure, or a text for a late host."""
MAX_CLEARED: Final = 4096


class RollCaller:
    """Runs one roll call at a time. Each covers all subjects that were added before it started."""

    def __init__(self) -> None:
        self._queued: dict[Subject, None] = {}
        self._covered: dict[Subject, None] = {}
        self._cleared: set[Subject] = set()
        self._awaited: set[Member] = set()
        self._call = RollCall(0)

    def check(self, subject: Subject) -> bool:
        """Return whether a roll call has cleared the subject. If not, make sure that one will cover it."""
        if subject not in self._cleared and subject not in self._covered:
            self._queued[subject] = None
        return subject in self._cleared

    def forget(self, subject: Subject) -> None:
        self._cleared.discard(subject)

    def record_reply(self, member: Member, call_id: int) -> None:
        if call_id == self._call.id:
            self.excuse(member)

    def excuse(self, member: Member) -> None:
        self._awaited.discard(member)

    def repeat(self, member: Member, link: ControlLink) -> None:
        """Ask a host again that may have missed the roll call."""
        if member in self._awaited:
            link.send_extension(self._call)

    def start(self, members: Iterable[Member], links: ControlLinks, *, is_last: bool) -> bool:
        """Start a roll call if one is due, and return whether it was. The last one replaces any that is in progress."""
        if not self._queued or (self._covered and not is_last):
            return False
        self._covered = self._covered | self._queued
        self._queued = {}
        # A reply to an earlier controller must not count.
        self._call = RollCall(secrets.randbits(32), any(isinstance(each, RunFailure) for each in self._covered))
        for member in members:
            if member in links and member.offer.options.is_extended:
                self._awaited.add(member)
                links[member].send_extension(self._call)
        return True

    def collect(self) -> list[Member]:
        """End the roll call if every host has replied. Return the hosts whose exits it cleared."""
        if self._awaited:
            return []
        subjects, self._covered = self._covered, {}
        if len(self._cleared) > MAX_CLEARED:
            self._cleared.clear()
        self._cleared.update(subject for subject in subjects if not isinstance(subject, Member))
        return [subject for subject in subjects if isinstance(subject, Member)]
