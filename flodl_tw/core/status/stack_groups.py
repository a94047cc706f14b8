"""Groups ranks by identical stacks."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from flodl_tw.core.wire.stacks import RankStack

MAX_GROUPS: Final = 128


@dataclass(slots=True)
class StackGroup:
    stack: RankStack | None
    error: str | None
    ranks: list[int] = field(default_factory=list)
    hosts: dict[str, int] = field(default_factory=dict)
    """One rank of each host, by which the hosts are listed in the order of their ranks."""
    has_other_messages: bool = False
    """Whether the messages of the ranks' exceptions differ, as the amounts in out-of-memory errors do."""

    @property
    def handled(self) -> str | None:
        """The exception that the ranks are handling, with its message."""
        if self.stack is None or not self.stack.handled:
            return None
        text = ": ".join(filter(None, (str(self.stack.handled), self.stack.handled_message)))
        return f"{text} (the message of rank {self.stack.rank})" if self.has_other_messages else text


class StackGroups:
    """Ranks grouped by their stack, or by the reason that they have none."""

    def __init__(self, suspect: int | None = None) -> None:
        self.suspect = suspect
        self._groups: dict[object, StackGroup] = {}

    def add(self, host: str, ranks: Collection[int], stack: RankStack) -> None:
        key = stack.frames, stack.handled
        if not stack.frames:
            self.add_error(host, ranks, "the rank did not report its stack; install py-spy on the host")
        elif key in self._groups or len(self._groups) < MAX_GROUPS or self.suspect in ranks:
            self._extend(key, StackGroup(stack, None), host, ranks)
        else:
            self.add_error(host, ranks, f"more than {MAX_GROUPS} different stacks; request one rank")

    def add_error(self, host: str, ranks: Collection[int], error: str) -> None:
        self._extend(error, StackGroup(None, error), host, ranks)

    def _extend(self, key: object, new: StackGroup, host: str, ranks: Collection[int]) -> None:
        if ranks:
            group = self._groups.setdefault(key, new)
            group.ranks.extend(ranks)
            group.hosts[host] = min(ranks)
            if group.stack and new.stack and group.stack.handled_message != new.stack.handled_message:
                group.has_other_messages = True

    def sort(self) -> list[StackGroup]:
        """Return the groups: the suspect's first, then from smallest to largest."""
        return sorted(
            self._groups.values(),
            key=lambda group: (self.suspect not in group.ranks, len(group.ranks), min(group.ranks)),
        )

    def to_json(self) -> list[dict[str, object]]:
        return [
            {
                "ranks": sorted(group.ranks),
                "hosts": sorted(group.hosts, key=group.hosts.__getitem__),
                "suspected": self.suspect in group.ranks,
                "source": group.stack and group.stack.source,
                "frames": [frame.to_json() for frame in group.stack.frames] if group.stack else [],
                "handled": group.handled,
                "error": group.error,
            }
            for group in self.sort()
        ]
