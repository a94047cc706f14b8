"""Formats ``state.json``, which is all that flodl's own launcher serves, and all that needs no credential."""

from __future__ import annotations

from typing import Final

from flodl_tw.cli.status_text import format_headline
from flodl_tw.cli.window_text import HostRow, Window, format_hosts, format_window
from flodl_tw.core.json_fields import Fields

COUNTDOWNS: Final = ("window_remaining_secs", "cap_remaining_secs")


def format_state(address: str, state: Fields) -> list[str]:
    """Raise ShapeError if the state is malformed."""
    window = Window(
        phase=state.get_str("phase"),
        ranks=state.get_int("joined_ranks"),
        hosts=state.get_int("joined_hosts"),
        usable_ranks=state.get_int("joined_ranks"),
        quorum=state.get_int("min_rank_start"),
        target=state.get_optional("target_ranks", state.get_int),
        secs_left=state.get_optional("window_remaining_secs", state.get_int),
        cap_secs_left=state.get_optional("cap_remaining_secs", state.get_int),
        start_mode=state.get_optional("start_mode", state.get_str),
        is_armed=state.get_bool("start_armed"),
    )
    hosts = list(map(_read_host, state.get_objects("members")))
    return [format_headline(address, window.phase), *format_window(address, window), *format_hosts(hosts)]


def _read_host(member: Fields) -> HostRow:
    return HostRow(
        host=member.get_str("host"),
        ranks=member.get_ints("ranks"),
        devices=member.get_ints("local_devices"),
        gpus=member.get_strs("gpus"),
        libtorch=member.get_str("libtorch"),
        joined_at_secs=member.get_int("joined_at_secs"),
    )


def identify_state(state: Fields) -> object:
    """Return what ``--watch`` compares. A countdown changes it only by expiring."""
    return {key: value is None if key in COUNTDOWNS else value for key, value in state.values.items()}
