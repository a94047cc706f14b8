"""The status headline and diagnostics."""

from __future__ import annotations

import unittest
from typing import Any

from flodl_tw.core.formatting import PHASE_DESCRIPTIONS
from flodl_tw.core.membership.constraints import NCCL_CONSTRAINT, format_setter_hint
from flodl_tw.core.status.diagnostics import MAX_DIAGNOSTICS, MAX_LISTED_HOSTS, summarize_diagnostics


def host(name: str, ranks: tuple[int, ...] = (0,), state: str = "training", **more: Any) -> dict[str, Any]:
    return {"host": name, "ranks": ranks, "state": state, "link": "open", "exits": [], **more}


def exited(rank: int, code: int, text: str = "") -> dict[str, Any]:
    return {"rank": rank, "code": code, "text": text or f"code {code}"}


def refusal(name: str, code: str, reason: str) -> dict[str, Any]:
    problem, _, hint = reason.partition(": ")
    return {"host": name, "code": code, "problem": problem, "hint": hint, "expected": "2.23", "is_current": True}


def summarize(**run: Any) -> dict[str, Any]:
    """Summarize a healthy run with the given overrides."""
    healthy: dict[str, Any] = {
        "phase": "training",
        "failure_cause": None,
        "window": {
            "open": run.get("phase") == "waiting",
            "blocking_on": run.pop("blocking_on", None),
            "auth_problems": run.pop("auth_problems", []),
        },
        "silent_hosts": [],
        "failover": None,
        "members": [],
        "job_id": None,
        "report": {"result": "running", "activity": "unknown", "rounds": []},
        "refusals": [],
        "facts": [],
        "previous": [],
        "channels": {},
        "store": None,
        "on_loss": "abort",
        "no_round": None,
        "next_run": False,
        "restarts": 0,
        "restarts_left": 0,
    }
    return summarize_diagnostics({**healthy, **run})


def waits(key: str, clients: int = 1, seconds: int = 40, world_size: int = 4) -> dict[str, Any]:
    return {"world_size": world_size, "waiting": [{"key": key, "clients": clients, "seconds": seconds}]}


def rows(**run: Any) -> list[tuple[str, str, str]]:
    return [(", ".join(each["who"]), each["what"], each["todo"]) for each in summarize(**run)["troubles"]]


class StallHintTests(unittest.TestCase):
    def test_hang_timeout_is_suggested_only_if_it_is_unset(self) -> None:
        for secs, is_suggested in ((None, True), (600, False)):
            [(_, _, hint)] = rows(progress={"stall": {"secs": 60, "lines": ["no progress"]}, "hang_timeout_secs": secs})
            self.assertEqual("--hang-timeout" in hint, is_suggested)


class HeadlineTests(unittest.TestCase):
    def test_headline_shows_the_most_severe_problem(self) -> None:
        lost = [host("a", state="lost", link="silent")]
        for run, pattern in (
            ({"failure_cause": {"lines": ["rank 1 failed"]}, "members": lost}, "^rank 1 failed$"),
            ({"phase": "waiting", "blocking_on": "2 ranks short"}, "^2 ranks short$"),
            ({"members": lost}, "^host a: lost.*rank 0"),
            ({"members": [*lost, host("c", (2,), "lost", link="silent")]}, "^hosts a, c: lost.*ranks 0, 2"),
            ({"store": waits("/k", 2, 10)}, "^2 ranks.*/k.*10 s"),
            ({}, f"^{PHASE_DESCRIPTIONS['training']}; progress is not monitored"),
            ({"phase": "done"}, f"^{PHASE_DESCRIPTIONS['done']}$"),
        ):
            self.assertRegex(summarize(**run)["headline"], pattern)

    def test_headline_counts_the_restarts_of_a_healthy_run(self) -> None:
        progress = {"supported": True, "monitored": 2, "stall": None, "straggler": None}
        summary = summarize(progress=progress, round=1, report={"result": "running", "activity": "progressing"})
        self.assertEqual(summary["headline"], "the ranks are making progress after 1 restart")

    def test_hosts_outside_the_world_never_make_the_headline(self) -> None:
        outsiders = {
            "refusals": [refusal("a", "duplicate-host", "joined: stop it"), refusal("b", "bad-label", "long: cut it")],
            "quarantine": [{"host": "c", "reason": "it failed twice", "by_operator": False}],
            "auth_problems": ["no token"],
        }
        for phase in ("forming", "training", "done"):
            summary = summarize(phase=phase, members=[host("a")], **outsiders)
            self.assertEqual(summary["headline"], summarize(phase=phase)["headline"])
            self.assertEqual(
                [(*row["who"], row["harmless"]) for row in summary["troubles"]], [("b", True), ("c", False)]
            )

    def test_silent_spare_is_listed_but_does_not_make_the_headline(self) -> None:
        summary = summarize(silent_hosts=["c"], waiting=[{"host": "c", "ranks": 1}])
        self.assertEqual(summary["headline"], summarize()["headline"])
        self.assertEqual([(*row["who"], row["harmless"]) for row in summary["troubles"]], [("c", True)])

    def test_finished_run_is_not_described_by_its_backends(self) -> None:
        channels = {"data": {"backends": 1, "unreachable": ["tcp:a:1: refused"]}}
        self.assertIn("no backend", summarize(channels=channels)["headline"])
        self.assertEqual(summarize(phase="done", channels=channels)["headline"], PHASE_DESCRIPTIONS["done"])

    def test_run_that_continues_after_a_loss_says_so(self) -> None:
        run = {"members": [host("a", state="lost"), host("b", (1,))], "on_loss": "continue"}
        self.assertRegex(summarize(**run)["headline"], "^the run continues")
        summary = summarize(store=waits("/k", 2), **run)
        self.assertRegex(summary["headline"], "^2 ranks wait")
        self.assertEqual([row["is_headline"] for row in summary["troubles"]], [False, True])

    def test_exception_in_the_headline_is_not_repeated(self) -> None:
        cause = {"lines": ["rank 1 raised an exception", "ValueError"], "rank": 1, "exit_code": 1}
        first = host("a", state="failed", exits=[exited(0, 2), exited(1, 1, "code 1 (ValueError)")])
        same = host("b", state="failed", exits=[exited(2, 1, "code 1 (ValueError)")])
        killed = host("c", state="failed", exits=[exited(3, -1, "killed by a signal")])
        for other, expected in (
            (killed, (["c"], "a rank was killed by a signal")),
            (same, (["a", "b"], "a rank on each host failed as rank 1 did")),
        ):
            troubles = summarize(failure_cause=cause, members=[first, other])["troubles"]
            self.assertEqual([(row["who"], row["what"]) for row in troubles if not row["is_headline"]], [expected])

    def test_headline_counts_the_unlisted_hosts(self) -> None:
        lost = [host(f"h{number}", (number,), "lost") for number in range(MAX_LISTED_HOSTS + 3)]
        self.assertIn("h7 and 3 more: lost", summarize(members=lost)["headline"])


class DiagnosticTests(unittest.TestCase):
    def assert_rows(self, actual: list[tuple[str, str, str]], *expected: tuple[str, str]) -> None:
        """Compare diagnostics with pairs of their hosts and a pattern for their problem."""
        for (hosts, problem, _), (expected_hosts, pattern) in zip(actual, expected, strict=True):
            self.assertEqual(hosts, expected_hosts)
            self.assertRegex(problem, pattern)

    def test_healthy_run_has_no_diagnostics(self) -> None:
        self.assertEqual(rows(members=[host("a"), host("b", (1,))]), [])

    def test_identical_failures_are_grouped(self) -> None:
        same = [host(name, (index,), "failed", exits=[exited(index, 1)]) for index, name in enumerate("ab")]
        other = host("c", (2, 3), "failed", exits=[exited(2, 0), exited(3, -9, "code -9 (killed by SIGKILL)")])
        # A failed host with no exits listed.
        blank = host("d", (4,), "failed")
        self.assert_rows(
            rows(phase="failed", members=[*same, other, blank], next_run=True),
            ("a, b", "code 1$"),
            ("c", "code -9.*SIGKILL"),
        )

    def test_lost_host_hint_depends_on_the_close_reason(self) -> None:
        silent, closed = (host(link, (index,), "lost", link=link) for index, link in enumerate(("silent", "closed")))
        (_, _, network), (_, _, agent) = rows(members=[silent, closed])
        self.assertIn("network", network)
        self.assertIn("agent", agent)

    def test_refusals_are_grouped_with_a_hint(self) -> None:
        hint_text = "sent 300 GPU labels: send fewer"
        refusals = [refusal(name, "bad-label", hint_text) for name in ("b", "c")]
        fixed = refusal("a", "no-devices", "offers no device: make one visible") | {"is_current": False}
        twice = refusal("a", "duplicate-host", "already joined: stop it")
        self.assertEqual(
            rows(phase="waiting", members=[host("a", state="in")], refusals=[*refusals, fixed, twice]),
            [
                (
                    "b, c",
                    "refused (bad-label): sent 300 GPU labels",
                    "send fewer",
                ),
                ("a", "refused (duplicate-host): already joined", "stop it"),
            ],
        )

    def test_refusals_explain_only_a_failure_to_form(self) -> None:
        for kind, harmless in (("join-window", False), ("rank-exit", True)):
            run = {
                "failure_cause": {"kind": kind, "lines": ["failed"]},
                "refusals": [refusal("b", "bad-label", "x: y")],
            }
            (row,) = summarize(phase="failed", next_run=True, **run)["troubles"]
            self.assertIs(row["harmless"], harmless)

    def test_mismatch_hint_depends_on_the_majority(self) -> None:
        def get_hint(*hosts: str, holders: int = 3, by_host: bool = True, expected: str = "2.23") -> str:
            refusals = [refusal(name, "nccl-mismatch", "has NCCL version 2.21: unused") for name in hosts]
            row = {
                "fact": "NCCL version",
                "stated": holders,
                "set_by": "a",
                "set_by_host": by_host,
                "expected": expected,
            }
            return rows(phase="waiting", refusals=refusals, facts=[row])[0][2]

        one, several = (NCCL_CONSTRAINT.hint.format(host=name, expected="2.23") for name in ("odd", "each of them"))
        self.assertEqual(get_hint("odd"), one)
        self.assertEqual(get_hint("b", "c"), several)
        self.assertRegex(get_hint("b", "c", "d"), f"^{several}; .*3 joined hosts")
        self.assertEqual(get_hint("b", "c", "d", by_host=False), several)
        self.assertEqual(get_hint("odd", holders=1, expected="2.21"), one)
        self.assertEqual(get_hint("odd", holders=1), one + format_setter_hint("a"))

    def test_empty_and_quoted_host_names_keep_the_full_reason(self) -> None:
        nameless = refusal("", "bad-host", "the host name '' is blank: give the host a name")
        self.assertEqual(
            rows(
                phase="waiting",
                refusals=[nameless, refusal("it's", "no-devices", "offers no device: make one visible")],
            ),
            [
                ("", "refused (bad-host): the host name '' is blank", "give the host a name"),
                ("it's", "refused (no-devices): offers no device", "make one visible"),
            ],
        )

    def test_hosts_and_diagnostics_are_capped(self) -> None:
        lost = [host(f"h{number}", (number,), "lost") for number in range(MAX_LISTED_HOSTS + 3)]
        (diagnostic,) = summarize(members=lost)["troubles"]
        self.assertEqual((len(diagnostic["who"]), diagnostic["more"]), (MAX_LISTED_HOSTS, 3))
        many = [host(f"h{n}", (n,), "failed", exits=[exited(n, n + 1)]) for n in range(MAX_DIAGNOSTICS + 5)]
        self.assertEqual(len(summarize(members=many)["troubles"]), MAX_DIAGNOSTICS)

    def test_auth_failures_are_shown_only_while_waiting(self) -> None:
        problems = ["a wrong token", "no token"]
        self.assert_rows(rows(phase="waiting", auth_problems=problems), ("", "a wrong token or no token"))
        self.assertEqual(rows(auth_problems=problems), [])

    def test_store_wait_identifies_the_late_host(self) -> None:
        def wait_rows(key: str, seconds: int = 40) -> list[tuple[str, str, str]]:
            return rows(members=[host("a", (0, 1)), host("b", (2, 3))], store=waits(key, seconds=seconds))

        self.assert_rows(wait_rows("/default_pg/0//cpu//0/2"), ("b", "^1 rank .*rank 2, 40 s"))
        self.assert_rows(wait_rows("/default_pg/0//cpu//0/9"), ("", "rank 9, 40 s"))
        self.assert_rows(wait_rows("/default_pg/0//1//cpu//0/1"), ("", "rank 1 of group 1, 40 s"))
        self.assertEqual(wait_rows("/default_pg/0//cpu//0/2", 9), [])

    def test_stall_hint_explains_the_effect_of_killing_the_rank(self) -> None:
        for run, pattern in (
            ({"on_loss": "restart", "restarts_left": 2}, "restart.*2 left"),
            ({"on_loss": "restart", "restarts_left": None}, "restart$"),
            ({}, "ends the run.*Restart"),
            ({"no_round": "cannot restart"}, "ends the run$"),
            ({"on_loss": "continue", "no_round": "cannot restart"}, "does not stop"),
        ):
            for key in ("/default_pg/0//cpu//0/2", "/k"):
                ((_, _, hint),) = rows(store=waits(key), **run)
                self.assertRegex(hint, pattern)

    def test_world_is_stalled_if_half_its_ranks_wait_for_one_key(self) -> None:
        self.assertEqual(summarize(store=waits("/k", clients=2))["stalled_secs"], 40)
        self.assertEqual(summarize(store=waits("/k", clients=1))["stalled_secs"], None)
        self.assertEqual(summarize(store=waits("/k", clients=3, seconds=9))["stalled_secs"], None)
        self.assertEqual(summarize(phase="failed", store=waits("/k", clients=3))["stalled_secs"], None)
        self.assertEqual(summarize()["stalled_secs"], None)

    def test_failed_run_has_a_recovery_hint(self) -> None:
        def get_hint(**run: Any) -> str:
            return "".join(hint for hosts, _, hint in rows(phase="failed", **run) if not hosts)

        lost = [host("a", state="lost")]
        self.assertIn("--after-run rearm", get_hint())
        self.assertNotIn("--max-restarts", get_hint())
        self.assertIn("--max-restarts", get_hint(members=lost))
        self.assertNotIn("--max-restarts", get_hint(members=lost, restarts=2))
        self.assertNotIn("--max-restarts", get_hint(members=lost, on_loss="continue"))
        self.assertEqual(get_hint(members=lost, next_run=True), "")

    def test_previous_run_failure_is_shown(self) -> None:
        def before(failure: str | None, kind: str = "rank-exit") -> list[tuple[str, bool]]:
            diagnostics = summarize(
                phase="waiting", previous=[{"lines": [failure] if failure else [], "failure_kind": kind}]
            )["troubles"]
            return [(each["what"], each["harmless"]) for each in diagnostics]

        self.assertEqual(before(None), [])
        self.assertEqual(before("boom"), [("the previous run failed: boom", False)])
        self.assertTrue(before("timed out", "no-hosts")[0][1])
        self.assertEqual(before("a signal", "interrupted"), [("the previous run was interrupted: a signal", True)])

    def test_unreachable_backend_is_harmless_only_with_a_fallback(self) -> None:
        for backends, harmless, pattern in (
            (1, False, "data .*no backend.*tcp:a:1: refused"),
            (2, True, "data .*unreachable.*tcp:a:1: refused"),
        ):
            with self.subTest(backends=backends):
                (diagnostic,) = summarize(
                    channels={"data": {"backends": backends, "unreachable": ["tcp:a:1: refused"]}}
                )["troubles"]
                self.assertRegex(diagnostic["what"], pattern)
                self.assertIs(diagnostic["harmless"], harmless)
        self.assertEqual(summarize(channels={"data": {"backends": 1, "unreachable": []}})["troubles"], [])

    def test_early_clean_exit_is_harmless(self) -> None:
        early = host("a", (0, 1), exits=[exited(1, 0)])
        (diagnostic,) = summarize(members=[early, host("b", (2,))])["troubles"]
        self.assertEqual((diagnostic["who"], diagnostic["harmless"]), (["a"], True))
        self.assertIn("rank 1 exited", diagnostic["what"])
        self.assertEqual(rows(members=[host("a", state="finished", exits=[exited(0, 0)])]), [])
