"""Fixtures for the metrics and the run's JSON document."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import cache
from typing import Any
from unittest import mock

from prometheus_client import Metric
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from twisted.internet.testing import MemoryReactorClock

from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.core.wire.framing import DATA_MAGIC
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.testing import ClockedController
from tests.support.http_messages import HttpResponse, build_request
from tests.support.in_memory import InMemoryTestCase, join_hosts, window

OPEN_METRICS = "Accept: application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2"


def scrape(harness: ClockedController) -> list[Metric]:
    """Advance past the cache lifetime, then scrape with the strict OpenMetrics parser."""
    harness.clock.advance(1)
    response = HttpResponse(harness.http(build_request("GET", "/metrics", OPEN_METRICS)))
    return list(text_string_to_metric_families(response.body.decode()))


@cache
def everything() -> dict[str, Metric]:
    """Return all metric families, merging samples from before and after the world forms."""
    settings = replace(window(target_ranks=2), store=StoreLimits())
    harness, reactor = ClockedController(settings), MemoryReactorClock()
    # Forwarding needs sockets, which the fake clock lacks.
    harness.front.routes = {
        **harness.front.routes,
        DATA_MAGIC: ForwardFactory(harness.front, reactor, "data", ["tcp:10.0.0.9:7001"]),
    }
    before = scrape(harness)
    join_hosts(harness, 2)
    harness.turn()
    harness.front.tls = mock.Mock(**{"identity.seconds_until_expiry": lambda: 86400.0})
    with mock.patch("flodl_tw.net.sockets.rtt_ms", return_value=0.5):
        found = {metric.name: metric for metric in scrape(harness)}
    for metric in before:
        known = {str(sample.labels) for sample in found[metric.name].samples}
        found[metric.name].samples += [sample for sample in metric.samples if str(sample.labels) not in known]
    return found


class RunJsonTestCase(InMemoryTestCase):
    def fetch(self, harness: ClockedController, query: str = "") -> Any:
        return json.loads(HttpResponse(harness.http(build_request("GET", f"/run.json{query}"))).body)

    def state_of(self, harness: ClockedController, host: str) -> tuple[str, str]:
        """Return a host's state and connection state."""
        return next((each["state"], each["link"]) for each in self.fetch(harness)["members"] if each["host"] == host)
