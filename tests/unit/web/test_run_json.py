"""Tests for the schema, caching and long polling of ``GET /run.json``."""

from __future__ import annotations

import inspect
import json
import re
import unittest
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict
from unittest import mock

from twisted.internet.testing import MemoryReactorClock

from flodl_tw.core.failover.registry import SessionRegistry
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.run.events import CoordinatorChanged, StopDelayed
from flodl_tw.core.run.settings import AfterRun, RoundSettings, RunSettings
from flodl_tw.core.status import conditions, diagnostics
from flodl_tw.core.status.run_types import DiagnosedRunView
from flodl_tw.core.store.wire import Opcode, StoreLimits
from flodl_tw.core.wire.extensions import CanRestart
from flodl_tw.core.wire.framing import DATA_MAGIC
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.testing import ClockedController, FakeDial
from tests.support.examiner import CUDA, RESET, ExaminerTestCase
from tests.support.http_messages import HttpResponse, build_request
from tests.support.in_memory import MANUAL, TOKEN, join_hosts, window
from tests.support.repository import table
from tests.support.restarts import rounds
from tests.support.web_views import RunJsonTestCase
from tests.unit.core.run.reporting import ReportingWorld
from tests.unit.core.status.stepping import SteppingWorld
from tests.unit.core.store.queries import HELLO, many

KINDS = {"int": (int,), "float": (int, float), "str": (str,), "bool": (bool,), "list": (list,), "dict": (dict,)}
PAIRS = ("curve[]", "progress.series[]")
MAPS = ("connections.ended", "connections.strangers", "channels", "limits", "display_names")
"""Objects with arbitrary keys."""


def read_schema() -> dict[str, str]:
    """Return the documented type of each path."""
    schema = dict.fromkeys(PAIRS, "list")
    for path, fields, _ in table("docs/reference/run-json.md", "Path"):
        parent = path.rstrip("?.")
        if parent.endswith("[]"):
            schema[parent.removesuffix("[]")] = "list"
        elif parent:
            schema[parent] = schema[parent.removesuffix(".*")] = "dict?" if path.endswith("?") else "dict"
        for name, kind, item in re.findall(r"(\w+):([\w?]+)(?:\[(\w+)\])?", fields):
            key = f"{parent}.{name}".lstrip(".")
            schema[key] = kind
            if item:
                schema[f"{key}[]"] = item
            if kind == "dict":
                schema[f"{key}.*"] = "str" if key == "display_names" else "int"
    return schema


def fits(value: object, kind: str) -> bool:
    """Return whether the value has the documented type."""
    return (value is None and kind.endswith("?")) or type(value) in KINDS[kind.rstrip("?")]


def paths(value: object, path: str) -> Iterator[tuple[str, object]]:
    """Yield each nested value with its path."""
    # Objects in a list are documented by their keys.
    if path and not (path.endswith("[]") and isinstance(value, dict)):
        yield path, value
    if isinstance(value, dict):
        for key, part in value.items():
            name = "*" if path in MAPS else key
            yield from paths(part, f"{path}.{name}" if path else name)
    elif isinstance(value, list) and path not in PAIRS:
        for part in value:
            yield from paths(part, f"{path}[]")


def list_declared(hint: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield each path of an annotation with its type, in the notation of ``read_schema``."""
    suffix = ""
    if type(None) in get_args(hint):
        hint, _ = get_args(hint)
        suffix = "?"
    if is_typeddict(hint):
        if path and not path.endswith("[]"):
            yield path, f"dict{suffix}"
        for key, part in get_type_hints(hint).items():
            yield from list_declared(part, f"{path}.{key}".lstrip("."))
    elif get_origin(hint) is Sequence:
        yield path, f"list{suffix}"
        yield from list_declared(get_args(hint)[0], f"{path}[]")
    elif get_origin(hint) is Mapping:
        yield path, f"dict{suffix}"
        yield from list_declared(get_args(hint)[1], f"{path}.*")
    else:
        yield path, hint.__name__ + suffix


class DeclaredTypeTests(unittest.TestCase):
    def test_types_match_the_documented_schema(self) -> None:
        known = read_schema()
        compared = [(path, kind, known.get(path)) for path, kind in list_declared(DiagnosedRunView)]
        self.assertEqual([f"{path} is {real}, not {kind}" for path, kind, real in compared if kind != real], [])

    def test_keys_passed_to_get_are_declared(self) -> None:
        # mypy rejects an unknown key in a subscript, but not in get().
        source = inspect.getsource(conditions) + inspect.getsource(diagnostics)
        declared = {path.rpartition(".")[2] for path, _ in list_declared(DiagnosedRunView)}
        self.assertEqual(set(re.findall(r'\.get\("(\w+)"', source)) - declared, set())


class SchemaTests(RunJsonTestCase, ExaminerTestCase):
    def every_phase(self) -> Iterator[tuple[str, Any]]:
        """Yield the expected phase and the document at each step of a run."""
        settings = replace(
            window(start_mode=MANUAL, min_rank_start=2),
            store=StoreLimits(),
            rounds=RoundSettings(max_restarts=1, spare_ranks=2),
        )
        harness = ClockedController(settings, token=TOKEN, after_run=AfterRun.REARM)
        yield "waiting", self.fetch(harness)
        for noise in (b"\x16\x03\x01\2", b"SSH-2.0"):
            harness.dial("10.9.9.9").send(noise)
        clients = [harness.dial(f"10.0.0.{number}", token=TOKEN) for number in range(1, 4)]
        for number, client in enumerate(clients[:2]):
            client.join(host=f"h{number}", nccl_version=(2, 23, 4), model_sig=bytes(32), run_id="r")
        clients[2].join(host="late", devices=0)
        harness.turn()
        yield "staging", self.fetch(harness)
        harness.controller.run.arm("10.0.0.1")
        harness.turn()
        harness.dial("10.0.0.7", token=TOKEN).join(host="spare")
        harness.controller.run.exclude("broken", "a bad fan", "10.0.0.1")
        harness.dial("10.0.0.1").send(HELLO + many(Opcode.WAIT, b"/k"))
        harness.clock.advance(1)
        yield "training", self.fetch(harness)
        for client in clients[:2]:
            client.messages()
            client.send(client.talk.encode_extension(CanRestart()))
        error = clients[0].talk.encode_error_report(0, RankError("ValueError", "boom", StackFrame.parse("a.py:1 in f")))
        clients[0].send(error + clients[0].talk.encode_exit(0, 1))
        yield "training", self.fetch(harness)
        harness.turn()
        yield "waiting", self.fetch(harness)
        harness.controller.run.abort("enough", "10.0.0.1")
        harness.controller.run.evaluate()
        yield "failed", self.fetch(harness)
        harness.turn()
        yield "waiting", self.fetch(harness)
        yield "training", ReportingWorld().straggle(62).report(73, 72, 73, secs=62).fetch()
        stopping = ReportingWorld()
        stopping.harness.controller.record_signal("SIGTERM", "h0", is_stop=True)
        yield "training", stopping.fetch()
        resumed = SteppingWorld()
        resumed.send(33)
        resumed.restart()
        resumed.send(21, start_step=20)
        yield "training", resumed.fetch()

    def test_documents_match_the_documented_schema(self) -> None:
        known = read_schema()
        always = {path for path in known if "." not in path and "[" not in path}
        seen: set[str] = set()
        registry = SessionRegistry(1, 60, float, print, print, print)
        failover = registry.view(ClockedController().controller.run) | {"away": ["a"], "fenced": ["b"]}
        self.form(rounds(2, restarts=0), "ab")
        self.changes["b"] = (RESET,)
        self.crash(CUDA)
        faults = self.fetch(self.harness)["host_faults"]
        for phase, document in self.every_phase():
            # Forwarding needs sockets, which the fake clock lacks.
            document["channels"] = {
                "data": {"open": 1, "bytes_up": 2, "bytes_down": 3, "backends": 2, "unreachable": ["tcp:a:1: refused"]}
            }
            self.assertIsNone(document["coordinator"])
            document["coordinator"] = {"program": "train", **CoordinatorChanged().as_json()}
            document["failover"] = failover
            document["stopping"] = {"hosts": 1, "delay": StopDelayed((1,), 1, 570, False, "").as_json()}
            document["host_faults"] = faults
            document["silent_hosts"].append("a")
            document["window"] |= {"missing_hosts": ["a"], "auth_problems": ["no token"]}
            self.assertEqual(document["phase"], phase)
            self.assertEqual(set(document), always)
            for path, value in paths(document, ""):
                self.assertIn(path, known)
                self.assertTrue(fits(value, known[path]), (phase, path, value))
                seen.add(path)
        self.assertEqual(set(known) - seen, set())


class RequestTests(RunJsonTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.harness = ClockedController(window(min_rank_start=9))

    def start_request(self, query: str) -> FakeDial:
        client = self.harness.dial("127.0.0.1")
        client.send(build_request("GET", f"/run.json{query}"))
        self.harness.turn()
        return client

    def test_cache_expires_after_a_second_or_an_event(self) -> None:
        first = self.fetch(self.harness)
        self.assertEqual(self.fetch(self.harness), first)
        join_hosts(self.harness, 1)
        self.assertEqual(self.fetch(self.harness)["joined_hosts"], 1)
        self.harness.clock.advance(1)
        self.assertEqual(self.fetch(self.harness)["window"]["window_secs_left"], 299)

    def test_slow_render_delays_the_next_and_waiters_share_it(self) -> None:
        journal, clock = self.harness.controller.journal, self.harness.clock
        rendered = []

        def slow_wall() -> float:
            rendered.append(clock.rightNow)
            clock.rightNow += 0.03
            return 0.0

        self.assertEqual(self.fetch(self.harness)["joined_hosts"], 0)
        join_hosts(self.harness, 1)
        journal.wall_clock = slow_wall
        self.assertEqual(self.fetch(self.harness)["joined_hosts"], 1)
        self.assertEqual(self.fetch(self.harness)["joined_hosts"], 1)
        self.assertEqual(len(rendered), 1)
        journal.wall_clock = lambda: 0.0
        self.harness.dial("10.0.0.9").join(host="another")
        journal.wall_clock = slow_wall
        clients = [self.start_request("") for _ in range(3)]
        clients.pop().reset()
        clock.advance(0.2)
        self.assertEqual([client.received() for client in clients], [b"", b""])
        clock.advance(0.05)
        bodies = [HttpResponse(client.received()).body for client in clients]
        self.assertEqual(json.loads(bodies[0])["joined_hosts"], 2)
        self.assertEqual((bodies[0], len(rendered)), (bodies[1], 2))

    def test_run_end_bypasses_the_render_delay(self) -> None:
        run_id = self.fetch(self.harness)["run_id"]
        waiting = self.start_request(f"?wait={run_id}")
        journal, clock = self.harness.controller.journal, self.harness.clock

        def slow_wall() -> float:
            clock.rightNow += 0.1
            return 0.0

        join_hosts(self.harness, 1)
        journal.wall_clock = slow_wall
        self.fetch(self.harness)
        journal.wall_clock = lambda: 0.0
        self.harness.controller.run.abort("wrong data", "127.0.0.1")
        self.harness.turn()
        self.assertEqual(json.loads(HttpResponse(waiting.received()).body)["phase"], "failed")

    def test_no_render_for_a_disconnected_client(self) -> None:
        seq = self.fetch(self.harness)["seq"]
        waiting = self.start_request(f"?since={seq}")
        self.harness.clock.advance(5)
        rendered: list[None] = []
        self.harness.controller.journal.wall_clock = lambda: rendered.append(None) or 0.0  # type: ignore[func-returns-value]
        waiting.reset()
        self.harness.turn()
        self.assertEqual(rendered, [])

    def test_etag_returns_304_until_an_event(self) -> None:
        first = HttpResponse(self.harness.http(build_request("GET", "/run.json")))
        again = build_request("GET", "/run.json", f"If-None-Match: {first.headers['etag']}")
        self.harness.clock.advance(5)
        same = HttpResponse(self.harness.http(again), bodiless=True)
        self.assertEqual((same.code, same.rest, same.headers["etag"]), (304, b"", first.headers["etag"]))
        self.assertNotIn("content-length", same.headers)
        clients = join_hosts(self.harness, 1)
        joined = HttpResponse(self.harness.http(again))
        self.assertEqual((joined.code, json.loads(joined.body)["joined_hosts"]), (200, 1))
        clients[0].reset()
        self.assertNotEqual(
            HttpResponse(self.harness.http(build_request("GET", "/run.json"))).headers["etag"], joined.headers["etag"]
        )

    def test_repeated_refusals_update_the_count(self) -> None:
        for times in (1, 2, 3):
            self.harness.dial().join(host="bad", devices=0)
            (refused,) = self.fetch(self.harness)["refusals"]
            self.assertEqual(refused["times"], times)

    def test_since_batches_the_next_events(self) -> None:
        seq = self.fetch(self.harness)["seq"]
        clients = [self.start_request(f"?since={seq}") for _ in range(3)]
        join_hosts(self.harness, 2)
        self.harness.turn()
        self.assertEqual([client.received() for client in clients], [b"", b"", b""])
        self.harness.clock.advance(0.25)
        for client in clients:
            document = json.loads(HttpResponse(client.received()).body)
            self.assertEqual((document["joined_hosts"], document["seq"]), (2, seq + 2))

    def test_long_poll_returns_on_timeout_and_shutdown(self) -> None:
        seq = self.fetch(self.harness)["seq"]
        first = self.start_request(f"?since={seq}")
        self.harness.clock.advance(20)
        self.assertEqual(json.loads(HttpResponse(first.received()).body)["seq"], seq)
        second = self.start_request(f"?since={seq}")
        self.harness.server.stopService()
        self.harness.turn()
        self.assertEqual(json.loads(HttpResponse(second.received()).body)["phase"], "failed")

    @mock.patch("flodl_tw.web.resource.MAX_HELD", 2)
    def test_finished_long_polls_do_not_change_the_limit(self) -> None:
        seq = self.fetch(self.harness)["seq"]
        for _ in range(2):
            clients = [self.start_request(f"?since={seq}") for _ in range(3)]
            self.assertEqual([bool(client.received()) for client in clients], [False, False, True])
            clients[0].reset()
            self.harness.clock.advance(20)
            self.assertEqual(HttpResponse(clients[1].received()).code, 200)

    def test_stale_since_returns_immediately_and_invalid_since_is_400(self) -> None:
        for query in ("?since=0", "?since=999", "?since="):
            self.assertEqual(json.loads(HttpResponse(self.start_request(query).received()).body)["phase"], "waiting")
        for value in ("x", "-1", "1" * 21, "%FF", "1&since=2"):
            response = HttpResponse(self.start_request(f"?since={value}").received())
            self.assertEqual(response.code, 400, value)

    def test_nccl_constraint_is_absent_without_nccl(self) -> None:
        harness = ClockedController(RunSettings(nccl=False))
        self.assertNotIn("NCCL version", [each["fact"] for each in self.fetch(harness)["facts"]])


class ForwardedTests(RunJsonTestCase):
    def test_a_forwarded_channel_is_listed(self) -> None:
        harness, reactor = ClockedController(), MemoryReactorClock()
        forward = ForwardFactory(harness.front, reactor, "data", ["tcp:10.0.0.9:7001"])
        harness.front.routes = {**harness.front.routes, DATA_MAGIC: forward}
        quiet = {"open": 0, "bytes_up": 0, "bytes_down": 0, "backends": 1, "unreachable": []}
        self.assertEqual(self.fetch(harness)["channels"], {"data": quiet})
        # A failed connection changes the document, with its headline.
        forward.backends.record_failure(forward.backends.list_candidates()[0], "Connection refused")
        document = self.fetch(harness)
        self.assertEqual(document["channels"]["data"]["unreachable"], ["tcp:10.0.0.9:7001: Connection refused"])
        self.assertIn("data channel resets", document["troubles"][0]["what"])


class RecordTests(RunJsonTestCase):
    def test_rank_failure(self) -> None:
        harness = ClockedController(window(target_ranks=2))
        host = join_hosts(harness, 2)[1]
        harness.turn()
        host.messages()
        host.send(host.talk.encode_error_report(1, RankError("ValueError", "boom")) + host.talk.encode_exit(1, 3))
        document = self.fetch(harness)
        fields = [document["failure_cause"][key] for key in ("kind", "host", "rank", "exit_code", "error")]
        self.assertEqual(fields, ["rank-exit", "h1", 1, 3, "ValueError: boom"])
        self.assertEqual(document["failure"], f"{document['failure_cause']['headline']} (ValueError: boom)")
        self.assertEqual(
            [document["headline"], *document["details"]], ["rank 1 on h1 exited with code 3", "ValueError: boom"]
        )

    def test_only_an_empty_window_fails_as_no_hosts(self) -> None:
        for count, kind in enumerate(("no-hosts", "join-window")):
            harness = ClockedController(window(min_rank_start=2))
            join_hosts(harness, count)
            harness.clock.pump([300, 300, 1])
            self.assertEqual(self.fetch(harness)["failure_cause"]["kind"], kind)

    def test_host_names_that_resemble_message_text(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        harness.dial().join(host="the operator", nccl_version=(2, 23, 0))
        harness.dial().join(host="a: has NCCL version 1", nccl_version=(2, 21, 0))
        document = self.fetch(harness)
        self.assertEqual([(each["value"], each["expected"]) for each in document["refusals"]], [("2.21", "2.23")])
        self.assertIn("'the operator'", document["troubles"][0]["todo"])
        sentence = "{before}{secs}{after}".format(**document["window"]["countdown"])
        self.assertEqual(sentence.replace("600 s left", "10 min 0 s left"), document["headline"])
