"""Rendering of ``state.json``. ``fdl`` depends on its exact keys and their order, so add none."""

from __future__ import annotations

from itertools import islice

from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.membership.ledger import Ledger, Member
from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.run.join_window import JoinWindow
from flodl_tw.core.run.run import Run


def member_view(member: Member, ranks: range) -> dict[str, object]:
    hello = member.offer.hello
    return {
        "host": hello.host,
        "ranks": list(ranks),
        "local_devices": list(hello.local_devices),
        "gpus": hello.gpus,
        "libtorch": hello.libtorch,
        "joined_at_secs": int(member.joined_at),
    }


class MembersJson:
    """The ``members`` array. To keep polling cheap, each member is rendered once until ranks move."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._moves = 0
        self._rendered: list[str] = []
        self._text = "[]"

    def text(self) -> str:
        """Return the array as JSON, reusing the same string object while it is unchanged."""
        ledger = self._ledger
        if self._moves != ledger.moves:
            self._moves = ledger.moves
            self._rendered.clear()
            self._text = ""
        if len(self._rendered) < ledger.joined_hosts:
            for member, ranks in islice(ledger.roster(), len(self._rendered), None):
                self._rendered.append(encode_json(member_view(member, ranks)))
            self._text = ""
        self._text = self._text or f"[{','.join(self._rendered)}]"
        return self._text


def state_head(window: JoinWindow, phase: Phase, *, is_open: bool) -> str:
    """Render ``state.json`` without its members."""
    window_secs, cap_secs = window.countdowns() if is_open else (None, None)
    head = {
        "phase": phase.value,
        "joined_ranks": window.ledger.joined_ranks,
        "joined_hosts": window.ledger.joined_hosts,
        "min_rank_start": window.settings.min_rank_start,
        "target_ranks": window.settings.target_ranks,
        "window_remaining_secs": window_secs,
        "cap_remaining_secs": cap_secs,
        "start_mode": window.settings.start_mode.value,
        "start_armed": window.armed,
    }
    return encode_json(head)


class StateJson:
    """The body of ``state.json``, cached and shared by all requests until it changes."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._members = MembersJson(run.ledger)
        self._cache_key: tuple[str, str] = ("", "")
        self._body = b""

    def body(self) -> bytes:
        head = state_head(self._run.window, self._run.phase, is_open=self._run.is_open)
        members = self._members.text()
        cached_head, cached_members = self._cache_key
        if cached_head != head or cached_members is not members:
            self._cache_key = (head, members)
            # The members go before the head's closing brace.
            self._body = f'{head[:-1]},"members":{members}}}'.encode()
        return self._body
