"""Tests for formatting status documents for a terminal."""

from __future__ import annotations

import json
import unittest
from typing import Any

from flodl_tw.cli.state_text import format_state
from flodl_tw.cli.status_text import (
    MAX_ERRORS,
    format_headline,
    format_json,
    format_rank_errors,
    format_round_history,
    format_store,
)
from flodl_tw.cli.window_text import MAX_HOSTS
from flodl_tw.core.json_fields import Fields, ShapeError

H100 = "NVIDIA H100 (80GB, sm_90)"
NUL = "\x00"
UNSAFE_JSON = '{"host":"ü\x9b2J\u202e\U000e0001",\r\n"x":1}'


def make_member(host: str = "gpu-a", ranks: list[int] | None = None, **fields: Any) -> dict[str, Any]:
    ranks = list(range(8)) if ranks is None else ranks
    base = {"host": host, "ranks": ranks, "local_devices": list(range(len(ranks))), "gpus": [H100] * len(ranks)}
    return {**base, "libtorch": "precompiled/cu128", "joined_at_secs": 12, **fields}


def make_state(**fields: Any) -> dict[str, Any]:
    base = {
        "phase": "staging",
        "joined_ranks": 9,
        "joined_hosts": 2,
        "min_rank_start": 4,
        "target_ranks": None,
        "window_remaining_secs": 292,
        "cap_remaining_secs": 592,
        "start_mode": "manual",
        "start_armed": False,
        "members": [make_member(), make_member("node-with-a-long-name", [8], joined_at_secs=3725)],
    }
    return {**base, **fields}


def state_of(value: dict[str, Any]) -> Fields:
    return Fields(value, "its state's ")


def render(**fields: Any) -> list[str]:
    return format_state("ctl:29500", state_of(make_state(**fields)))


class StateLinesTests(unittest.TestCase):
    def test_ended_run_has_no_spare(self) -> None:
        run = {"round": 0, "restarts": 0, "rounds": [], "waiting": [{"host": "a", "ranks": 1}]}
        self.assertIn("a is a spare with 1 rank", format_round_history(run | {"phase": "training"}))
        self.assertEqual(format_round_history(run | {"phase": "failed"}), [])

    def test_layout(self) -> None:
        self.assertEqual(
            render(),
            [
                "The run at ctl:29500 is staging: quorum is met, and the operator can start the run.",
                "  joined    9 ranks on 2 hosts; quorum 4 (met)",
                "  window    open until the operator starts the run",
                "  timeout   the run fails in 9 min 52 s, at the maximum join timeout, if no world has formed",
                "  start     manual, not requested yet (flodl-tw start ctl:29500)",
                "",
                "HOST                   RANKS  DEVICES  GPUS                           LIBTORCH           JOINED AFTER",
                "gpu-a                  0-7    0-7      8 x NVIDIA H100 (80GB, sm_90)  precompiled/cu128  12 s",
                "node-with-a-long-name  8      0        NVIDIA H100 (80GB, sm_90)      precompiled/cu128  1 h 2 min",
            ],
        )

    def test_an_empty_window(self) -> None:
        empty = {"phase": "waiting", "joined_ranks": 0, "joined_hosts": 0, "members": []}
        headline, joined, window, cap = render(**empty, target_ranks=16, start_mode="auto", cap_remaining_secs=5)
        self.assertIn("waiting", headline)
        self.assertRegex(joined, "0 ranks.*0 hosts.*quorum 4.*not met.*target 16")
        self.assertIn("4 min 52 s", window)
        self.assertIn("5 s", cap)

    def test_window_line_per_mode(self) -> None:
        table = (
            ("auto", 292, 9, "4 min 52 s.*already"),
            ("hybrid", 0, 1, "0 s.*if "),
            ("auto", None, 1, "overdue"),
            ("manual", None, 9, "operator"),
        )
        for mode, left, ranks, text in table:
            with self.subTest(text):
                lines = render(start_mode=mode, window_remaining_secs=left, joined_ranks=ranks, phase="waiting")
                self.assertRegex(lines[2], f"window .*{text}")

    def test_a_closed_window_has_no_countdown(self) -> None:
        for phase in ("forming", "training", "done", "failed"):
            lines = render(phase=phase, window_remaining_secs=None, cap_remaining_secs=None, start_armed=True)
            self.assertEqual([line.split()[:1] for line in lines[1:3]], [["joined"], []], phase)

    def test_start_requested_before_quorum(self) -> None:
        self.assertIn("  start     manual, requested", render(phase="waiting", joined_ranks=1, start_armed=True))

    def test_start_line_is_omitted_without_start_mode(self) -> None:
        state = make_state()
        del state["start_mode"], state["start_armed"]
        lines = format_state("ctl:1337", state_of(state))
        self.assertFalse([line for line in lines if line.startswith("  start")])

    def test_unknown_keys_are_ignored(self) -> None:
        self.assertEqual(render(more=[1]), render())

    def test_control_characters_are_escaped(self) -> None:
        evil = "\x1b[31mred\r\n\u202e" + NUL
        member = make_member(evil, [0], gpus=[evil], libtorch=evil)
        text = "\n".join(render(phase=evil, start_mode=evil, members=[member]))
        self.assertTrue(text.replace("\n", "").isprintable())
        self.assertIn("\\x1b[31mred\\r\\n\\u202e\\x00", text)
        text.encode()

    def test_long_values_are_truncated(self) -> None:
        member = make_member("h" * 300, list(range(0, 400, 2)), gpus=["g" * 300] * 4, libtorch="l" * 300)
        lines = render(members=[member])
        self.assertLess(len(lines[-1]), 250)
        self.assertEqual(lines[-1].count("…"), 4)

    def test_mixed_gpus_are_counted_by_model(self) -> None:
        lines = render(members=[make_member(gpus=[H100, "A100", "A100"], ranks=[0, 1, 2])])
        self.assertIn(f"  {H100}, 2 x A100  ", lines[-1])

    def test_empty_cells_have_dashes_and_libtorch_is_omitted(self) -> None:
        lines = render(members=[make_member(gpus=[], libtorch="", ranks=[])])
        self.assertEqual(lines[-1].split(), ["gpu-a", "-", "-", "-", "12", "s"])
        self.assertNotIn("LIBTORCH", lines[-2])

    def test_host_table_is_truncated(self) -> None:
        for more, expected in (
            (0, []),
            (1, ["and 1 more host; use --json to list all"]),
            (9, ["and 9 more hosts; use --json to list all"]),
        ):
            members = [make_member(f"h{number}", [number]) for number in range(MAX_HOSTS + more)]
            lines = render(members=members)
            self.assertEqual(lines[6 + 1 + MAX_HOSTS :], expected)
            self.assertTrue(lines[6 + MAX_HOSTS].startswith(f"h{MAX_HOSTS - 1} "))


class ParseTests(unittest.TestCase):
    def test_error_identifies_invalid_field(self) -> None:
        table: tuple[tuple[dict[str, Any], str], ...] = (
            ({}, "phase is missing:"),
            (make_state(phase=7), "phase 7:"),
            (make_state(joined_ranks=-1), "joined_ranks -1:"),
            (make_state(joined_ranks=True), "joined_ranks true:"),
            (make_state(joined_hosts=1.5), "joined_hosts 1.5:"),
            (make_state(min_rank_start=10**18), "min_rank_start 1000000000000000000:"),
            (make_state(target_ranks="8"), "target_ranks '8':"),
            (make_state(cap_remaining_secs=[]), "cap_remaining_secs (a list of 0):"),
            (make_state(start_mode=1), "start_mode 1:"),
            (make_state(start_armed="no"), "start_armed 'no':"),
            (make_state(members={}), "members (an object):"),
            (make_state(members=[make_member(), []]), "its state's members[1] must be an object"),
            (make_state(members=[make_member(ranks="0-7")]), "members[0].ranks '0-7':"),
            (make_state(members=[make_member(local_devices=[None])]), "members[0].local_devices[0] null:"),
            (make_state(members=[make_member(gpus=[1])]), "members[0].gpus[0] 1:"),
            (make_state(members=[make_member(joined_at_secs=None)]), "members[0].joined_at_secs null:"),
        )
        for value, text in table:
            with self.subTest(text), self.assertRaises(ShapeError) as caught:
                format_state("ctl:29500", state_of(value))
            self.assertIn(text, str(caught.exception))


def make_error(
    rank: int = 3, kind: str = "ValueError", message: str = "boom", line: str = "a.py:1 in f"
) -> dict[str, Any]:
    return {"rank": rank, "type": kind, "message": message, "line": line}


class RankErrorTests(unittest.TestCase):
    def format_errors(self, failure: Any, *errors: Any) -> list[str]:
        return format_rank_errors(
            {"phase": "failed", "failure": failure, "exited_ranks": 2, "rank_errors": list(errors)}
        )

    def test_no_lines_without_errors(self) -> None:
        self.assertEqual(self.format_errors(None), [])

    def test_rank_error_omits_empty_fields(self) -> None:
        self.assertEqual(
            self.format_errors(
                "rank 3 exited",
                make_error(),
                make_error(4, message=""),
                make_error(5, line=""),
                make_error(6, "", "", ""),
            ),
            [
                "rank 3: ValueError: boom, at a.py:1 in f",
                "rank 4: ValueError, at a.py:1 in f",
                "rank 5: ValueError: boom",
            ],
        )

    def test_exited_ranks_are_counted_during_training(self) -> None:
        body = {"failure": None, "rank_errors": []}
        self.assertEqual(
            format_rank_errors({**body, "phase": "training", "exited_ranks": 3}), ["exited: 3 ranks so far"]
        )
        self.assertEqual(format_rank_errors({**body, "phase": "training", "exited_ranks": 0}), [])
        self.assertEqual(format_rank_errors({**body, "phase": "done", "exited_ranks": 4}), [])

    def test_errors_are_escaped_truncated_and_limited(self) -> None:
        *lines, _more = self.format_errors(
            "\x1b[2J" + "x" * 2000,
            *[make_error(n, message=chr(ord("a") + n) + NUL * 500) for n in range(MAX_ERRORS + 5)],
        )
        self.assertEqual(len(lines), MAX_ERRORS)
        lines.append(format_headline("gpu-a:1", "failed", "\x1b[2J" + "x" * 2000))
        for line in lines:
            self.assertTrue(line.isprintable(), line)
            self.assertLessEqual(len(line), 1040)
        self.assertTrue(lines[-1].startswith("The run at gpu-a:1 has failed: \\x1b[2Jxxx"))

    def test_error_identifies_invalid_field(self) -> None:
        for body, pattern in (
            ({}, "run.json's rank_errors is missing:"),
            ({"rank_errors": [7]}, r"run.json's rank_errors\[0\] must be an object"),
            ({"rank_errors": [make_error(-1)]}, r"run.json's rank_errors\[0\].rank -1:"),
            ({"rank_errors": [{"rank": 1}]}, r"run.json's rank_errors\[0\].type is missing"),
        ):
            with self.subTest(body=body), self.assertRaisesRegex(ShapeError, pattern):
                format_rank_errors({"exited_ranks": 0, **body})
        with self.assertRaisesRegex(ShapeError, "run.json's exited_ranks 'many':"):
            format_rank_errors({"rank_errors": [], "exited_ranks": "many"})


class JsonLineTests(unittest.TestCase):
    def test_output_is_one_line_of_printable_ascii_with_the_same_values(self) -> None:
        line = format_json(Fields(json.loads(UNSAFE_JSON)))
        self.assertEqual(line, '{"host":"\\u00fc\\u009b2J\\u202e\\udb40\\udc01","x":1}')


class StoreLinesTests(unittest.TestCase):
    def store(self, *waiting: Any, **fields: Any) -> list[str]:
        base = {"workers": 4, "world_size": 8, "keys": 1, "bytes": 2, "waiting": list(waiting)}
        return format_store({"store": {**base, **fields}})

    def test_no_lines_without_store(self) -> None:
        self.assertEqual(format_store({"store": None}), [])
        self.assertEqual(format_store({}), [])

    def test_store_is_shown_only_if_it_explains_something(self) -> None:
        self.assertEqual(self.store(workers=8, max_keys=100) + self.store(workers=0), [])
        self.assertTrue(self.store(workers=8, keys=99, max_keys=100))
        self.assertTrue(self.store({"key": "/k", "clients": 1, "seconds": 1}, workers=8))

    def test_waiters_are_listed(self) -> None:
        self.assertEqual(self.store(), ["store: 4 of 8 ranks connected, 1 key, 2 bytes"])
        self.assertEqual(
            self.store(
                {"key": "/worker/0/ready", "clients": 4, "seconds": 40}, {"key": "\n" * 300, "clients": 1, "seconds": 0}
            ),
            [
                "store: 4 of 8 ranks connected, 1 key, 2 bytes",
                "  4 clients waiting for /worker/0/ready, 40 s so far",
                "  1 client waiting for " + ("\\n" * 100)[:199] + "…, 0 s so far",
            ],
        )

    def test_only_the_first_keys_are_listed(self) -> None:
        waiting = [{"key": f"/{n}", "clients": 1, "seconds": 1} for n in range(MAX_ERRORS + 3)]
        self.assertEqual(len(self.store(*waiting)), 1 + MAX_ERRORS)

    def test_error_identifies_invalid_field(self) -> None:
        for fields, pattern in (
            ({"workers": -1}, "store.json's store.workers -1:"),
            ({"waiting": None}, "store.json's store.waiting null:"),
            ({"waiting": [{"clients": 1, "key": 1}]}, r"store.json's store.waiting\[0\].key 1:"),
        ):
            with self.subTest(fields=fields), self.assertRaisesRegex(ShapeError, pattern):
                self.store(**fields)
        with self.assertRaisesRegex(ShapeError, "store.json's store must be an object"):
            format_store({"store": 7})
