"""Tests for ``GET /metrics``."""

from __future__ import annotations

from dataclasses import replace

from flodl_tw.core.run.settings import AfterRun, OnLoss, RoundSettings
from flodl_tw.core.store.wire import Opcode, StoreLimits
from flodl_tw.core.wire.extensions import CanRestart
from flodl_tw.testing import ClockedController
from tests.support.http_messages import HttpResponse, build_request
from tests.support.in_memory import MANUAL, InMemoryTestCase, join_hosts, window
from tests.support.web_views import OPEN_METRICS, everything, scrape
from tests.unit.core.store.queries import HELLO, many


def read_samples(harness: ClockedController) -> dict[str, float]:
    """Return sample values keyed by name and label values."""
    return {
        " ".join((sample.name, *sample.labels.values())): sample.value
        for metric in scrape(harness)
        for sample in metric.samples
    }


class NameTests(InMemoryTestCase):
    def test_naming_conventions(self) -> None:
        for metric in everything().values():
            self.assertRegex(metric.name, "^flodl_[a-z_]+[a-z]$")
            self.assertNotRegex(metric.name, "_(secs|ms|kb|total|time)$")
            self.assertTrue(metric.documentation.endswith("."), metric.name)

    def test_labels_contain_no_peer_data(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        harness.dial("10.9.8.7").join(host="secret-host", libtorch="secret-libtorch", gpus=("secret-gpu",))
        harness.dial("10.9.8.7").join(host="secret-other", devices=0)
        harness.dial("10.9.8.7").send(b"secret")
        response = HttpResponse(harness.http(build_request("GET", "/metrics")))
        run_id = harness.controller.run.run_id.encode()
        self.assertEqual([part for part in (b"secret", b"10.9.8.7", run_id) if part in response.body], [])


class ValueTests(InMemoryTestCase):
    def read_values(self, harness: ClockedController, *names: str) -> list[float | None]:
        found = read_samples(harness)
        return [found.get(f"flodl_{name}") for name in names]

    def test_open_window_gauges(self) -> None:
        harness = ClockedController(window(min_rank_start=9, target_ranks=12))
        join_hosts(harness, 3, 2)
        harness.dial("10.3.3.3").join(host="bad", devices=0)
        names = "ranks in", "quorum_ranks", "target_ranks", "window_remaining_seconds", "cap_remaining_seconds"
        self.assertEqual(self.read_values(harness, *names), [6, 9, 12, 299, 599])
        names = "phase waiting", "phase training", "hosts in", "admissions_total", "refusals_total no-devices"
        self.assertEqual(self.read_values(harness, *names), [1, 0, 3, 3, 1])

    def test_unknown_values_are_absent(self) -> None:
        harness = ClockedController(window(start_mode=MANUAL, min_rank_start=1))
        join_hosts(harness, 1)
        self.assertEqual(
            self.read_values(harness, "target_ranks", "store_keys", "link_round_trip_seconds worst"), [None] * 3
        )
        harness.controller.run.arm("10.0.0.1")
        harness.turn()
        self.assertEqual(self.read_values(harness, "phase training", "window_remaining_seconds"), [1, None])

    def test_host_states_and_rank_exits(self) -> None:
        harness = ClockedController(window(target_ranks=8, on_loss=OnLoss.CONTINUE))
        clients = join_hosts(harness, 4, 2)
        harness.turn()
        for client in clients:
            client.messages()
        clients[0].send(clients[0].talk.encode_exit(0) + clients[0].talk.encode_exit(1))
        clients[1].send(clients[1].talk.encode_exit(2, -9) + clients[1].talk.encode_exit(3, 1))
        clients[2].reset()
        harness.turn()
        states = "hosts finished", "hosts failed", "hosts lost", "hosts training", "ranks lost"
        self.assertEqual(self.read_values(harness, *states), [1, 1, 1, 1, 2])
        exits = "rank_exits_total clean", "rank_exits_total failed", "rank_exits_total signal"
        self.assertEqual(self.read_values(harness, *exits, "hosts_lost_total"), [2, 1, 1, 1])

    def test_restart_gauges_reset_but_counters_outlive_the_run(self) -> None:
        settings = replace(window(target_ranks=2), rounds=RoundSettings(max_restarts=3))
        harness = ClockedController(settings, after_run=AfterRun.REARM)
        clients = join_hosts(harness, 2)
        harness.turn()
        for client in clients:
            client.messages()
            client.send(client.talk.encode_extension(CanRestart()))
        clients[0].reset()
        harness.turn()
        names = "restarts_used", "restarts_left", "rounds_ended_total loss", "runs_ended_total failed"
        self.assertEqual(self.read_values(harness, *names), [1, 2, 1, 0])
        harness.controller.run.abort("enough", "10.0.0.1")
        harness.turn()
        self.assertEqual(self.read_values(harness, *names), [0, 3, 1, 1])

    def test_empty_window_is_idle_not_failed(self) -> None:
        harness = ClockedController(window(min_rank_start=2), after_run=AfterRun.REARM)
        self.assertEqual(self.read_values(harness, "window_idle"), [1])
        harness.clock.advance(600)
        harness.turn()
        self.assertEqual(self.read_values(harness, "runs_ended_total nobody-came", "runs_ended_total failed"), [1, 0])
        join_hosts(harness, 1)
        self.assertEqual(self.read_values(harness, "window_idle"), [0])

    def test_oldest_store_wait(self) -> None:
        harness = ClockedController(replace(window(target_ranks=2), store=StoreLimits()))
        join_hosts(harness, 2)
        harness.turn()
        names = "store_clients", "store_waits", "store_oldest_wait_seconds"
        self.assertEqual(self.read_values(harness, *names), [0, 0, 0])
        for number in (1, 2):
            harness.dial(f"10.0.0.{number}").send(HELLO + many(Opcode.WAIT, b"/k"))
            harness.clock.advance(70)
        self.assertEqual(self.read_values(harness, *names), [2, 2, 141])

    def test_dropped_connections_are_counted_by_reason(self) -> None:
        harness = ClockedController()
        harness.dial().send(b"SSH-2.0")
        quiet = harness.dial()
        names = "dropped_connections_total unknown-channel", "pending_connections"
        self.assertEqual(self.read_values(harness, *names), [1, 1])
        quiet.hang_up()
        self.assertEqual(self.read_values(harness, "dropped_connections_total before-channel"), [1])


class RequestTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.harness = ClockedController(window(min_rank_start=9))

    def test_content_negotiation(self) -> None:
        plain = HttpResponse(self.harness.http(build_request("GET", "/metrics")))
        self.assertEqual(plain.headers["content-type"], "text/plain; version=0.0.4; charset=utf-8")
        self.assertNotIn(b"# EOF", plain.body)
        strict = HttpResponse(self.harness.http(build_request("GET", "/metrics", OPEN_METRICS)))
        self.assertEqual(strict.headers["content-type"], "application/openmetrics-text; version=1.0.0; charset=utf-8")
        self.assertTrue(strict.body.endswith(b"\n# EOF\n"))

    def test_response_is_cached_for_one_second(self) -> None:
        first = HttpResponse(self.harness.http(build_request("GET", "/metrics"))).body
        join_hosts(self.harness, 1)
        self.assertEqual(HttpResponse(self.harness.http(build_request("GET", "/metrics"))).body, first)
        self.harness.clock.advance(1)
        self.assertIn(
            b"flodl_admissions_total 1.0\n", HttpResponse(self.harness.http(build_request("GET", "/metrics"))).body
        )

    def test_stopping_cancels_the_lag_timer(self) -> None:
        read_samples(self.harness)
        self.harness.server.stopService()
        self.harness.clock.advance(5)
        self.assert_idle(self.harness)
