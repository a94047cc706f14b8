"""Check the Prometheus alerts and Grafana dashboard against the exported metrics."""

from __future__ import annotations

import re
import unittest
from collections.abc import Iterator
from typing import Any

import yaml

from tests.support.repository import DEPLOY, panels
from tests.support.web_views import everything

SELECTOR = re.compile(r"(flodl_\w+)(?:{([^}]*)})?")
MATCHER = re.compile(r'(\w+)(=~|!=|=)"([^"]*)"')


def alerts() -> list[dict[str, Any]]:
    """Return the rules in ``alerts.yml``."""
    groups = yaml.safe_load((DEPLOY / "alerts.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def queries() -> Iterator[str]:
    """Yield every PromQL expression."""
    yield from (rule["expr"] for rule in alerts())
    yield from (target["expr"] for panel in panels() for target in panel["targets"])


class DeployTests(unittest.TestCase):
    def setUp(self) -> None:
        self.samples = [sample for metric in everything().values() for sample in metric.samples]

    def test_queries_use_existing_metrics_and_labels(self) -> None:
        known = {(sample.name, *label) for sample in self.samples for label in sample.labels.items()}
        for query in queries():
            selectors = SELECTOR.findall(query)
            self.assertTrue(selectors, query)
            for name, matchers in selectors:
                self.assertIn(name, {sample.name for sample in self.samples})
                for label, _, values in MATCHER.findall(matchers):
                    if label != "instance":
                        self.assertLessEqual({(name, label, value) for value in values.split("|")}, known)

    def test_alerts_have_required_fields(self) -> None:
        for rule in alerts():
            self.assertEqual(set(rule), {"alert", "expr", "for", "labels", "annotations"})
            self.assertEqual(set(rule["annotations"]), {"summary", "description"})
            self.assertIn(rule["labels"]["severity"], ("page", "warn"))

    def test_panel_and_query_ids_are_unique(self) -> None:
        for panel in panels():
            names = [target["refId"] for target in panel["targets"]]
            self.assertEqual(len(set(names)), len(names))
        self.assertEqual(len({panel["id"] for panel in panels()}), len(panels()))
