"""Metrics, alert rules and dashboard queries, checked with promtool if it is installed."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
import unittest
from collections.abc import Mapping
from typing import Any

from flodl_tw.testing import ClockedController
from tests.support.http_messages import HttpResponse, build_request
from tests.support.in_memory import join_hosts, window
from tests.support.repository import DEPLOY, panels

TIMEOUT_SECS = 60
EVERY_SECS = 15
TRAINING = {
    'flodl_phase{phase="waiting"}': "0",
    'flodl_phase{phase="staging"}': "0",
    'flodl_phase{phase="forming"}': "0",
    'flodl_phase{phase="training"}': "1",
    'flodl_phase{phase="done"}': "0",
    'flodl_phase{phase="failed"}': "0",
    'flodl_ranks{state="in"}': "0",
    'flodl_ranks{state="training"}': "16",
    'flodl_ranks{state="lost"}': "0",
    "flodl_quorum_ranks": "16",
    "flodl_window_idle": "0",
    "flodl_restarts_used": "0",
    "flodl_restarts_left": "0",
    "flodl_store_oldest_wait_seconds": "0",
    "flodl_loop_lag_seconds_sum": "0+0.015x60",
    'flodl_runs_ended_total{how="failed"}': "0",
    "flodl_hosts_lost_total": "0",
    'flodl_dropped_connections_total{reason="unknown-channel"}': "0",
    'flodl_dropped_connections_total{reason="before-channel"}': "0+60x60",
}
"""Fifteen minutes of a healthy run, with load balancer health checks."""
OPEN = {
    'flodl_phase{phase="training"}': "0",
    'flodl_phase{phase="waiting"}': "1",
    'flodl_ranks{state="training"}': "0",
    'flodl_ranks{state="in"}': "12",
    "flodl_cap_remaining_seconds": "900-15x60",
}
"""Overrides for a run that is below quorum as the hard cap approaches."""


def in_phase(phase: str) -> dict[str, str]:
    return {'flodl_phase{phase="training"}': "0", f'flodl_phase{{phase="{phase}"}}': "1"}


STAGING = {
    **OPEN,
    'flodl_ranks{state="in"}': "16",
    'flodl_phase{phase="waiting"}': "0",
    'flodl_phase{phase="staging"}': "1",
}
ALERTS: Mapping[str, tuple[Mapping[str, str], set[str]]] = {
    "healthy run": ({}, set()),
    "training has stalled": ({"flodl_progress_stalled": "1"}, {"FlodlTrainingStalled"}),
    "ranks are missing": (OPEN, {"FlodlWorldNotForming"}),
    "waiting for a manual start": (STAGING, {"FlodlWorldNotForming"}),
    "quorum met near the hard cap": ({**OPEN, 'flodl_ranks{state="in"}': "16"}, set()),
    "idle window": ({**OPEN, "flodl_window_idle": "1"}, set()),
    "a run has failed": ({'flodl_runs_ended_total{how="failed"}': "0+0x40 1+0x20"}, {"FlodlRunFailed"}),
    "a host is lost": ({"flodl_hosts_lost_total": "0+0x40 1+0x20"}, {"FlodlHostLost"}),
    "a rank hangs": ({"flodl_store_oldest_wait_seconds": "0+15x60"}, {"FlodlRankWaitsInStore"}),
    "the last restart": ({"flodl_restarts_used": "2", "flodl_restarts_left": "1"}, {"FlodlRestartsRunOut"}),
    "failed after the last restart": (
        {**in_phase("failed"), "flodl_restarts_used": "2"},
        set(),
    ),
    "a scan": ({'flodl_dropped_connections_total{reason="unknown-channel"}': "0+15x60"}, {"FlodlPortScanned"}),
    "expiring certificate": ({"flodl_certificate_remaining_seconds": "9000"}, {"FlodlCertificateEnds"}),
    "stalled event loop": ({"flodl_loop_lag_seconds_sum": "0+3x60"}, {"FlodlLoopStalls"}),
}
"""The overrides and expected alerts of each scenario."""
HEADLINES: Mapping[str, tuple[Mapping[str, str], float]] = {
    "Waiting for a quorum": (OPEN, 4),
    "start automatically": ({**OPEN, 'flodl_ranks{state="in"}': "17"}, 17),
    "flodl-tw start": (STAGING, 16),
    "hosts are connected": ({}, 16),
    "may be hung": ({"flodl_store_oldest_wait_seconds": "70", 'flodl_ranks{state="lost"}': "4"}, 70),
    "continuing after failures": ({'flodl_ranks{state="lost"}': "4"}, 4),
    "rank assignments": (in_phase("forming"), 16),
    "run succeeded": (in_phase("done"), 16),
    "run failed": (in_phase("failed"), 16),
    "No hosts": ({**OPEN, "flodl_window_idle": "1", 'flodl_ranks{state="in"}': "0"}, 0),
}
"""The overrides and expected value of each headline, by a fragment of its text."""


def series(overrides: Mapping[str, str]) -> list[dict[str, str]]:
    """Return fifteen minutes of samples in promtool's format."""
    found = []
    for name, values in {**TRAINING, **overrides}.items():
        labelled = name.replace("{", '{instance="ctl",') if "{" in name else f'{name}{{instance="ctl"}}'
        found.append({"series": labelled, "values": values if "x" in values else f"{values}+0x60"})
    return found


@unittest.skipUnless(shutil.which("promtool"), "promtool is not installed")
class PromtoolTests(unittest.TestCase):
    def promtool(self, *argv: str, stdin: bytes = b"") -> None:
        done = subprocess.run(["promtool", *argv], input=stdin, capture_output=True, timeout=TIMEOUT_SECS)
        self.assertEqual(done.returncode, 0, (done.stdout + done.stderr).decode())

    def run_rule_tests(self, tests: list[dict[str, Any]]) -> None:
        """Run promtool unit tests, written as JSON since that is valid YAML."""
        with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
            json.dump({"rule_files": [str(DEPLOY / "alerts.yml")], "tests": tests}, file)
            file.flush()
            self.promtool("test", "rules", file.name)

    def test_metrics_pass_lint(self) -> None:
        controller = ClockedController(window(target_ranks=2))
        join_hosts(controller, 2)
        controller.turn()
        self.promtool("check", "metrics", stdin=HttpResponse(controller.http(build_request("GET", "/metrics"))).body)

    def test_the_rules_can_be_loaded(self) -> None:
        self.promtool("check", "rules", str(DEPLOY / "alerts.yml"))

    def test_each_scenario_fires_only_the_expected_alerts(self) -> None:
        self.assertEqual(len(set().union(*(names for _, names in ALERTS.values()))), 9)
        firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
        self.run_rule_tests(
            [
                {
                    "name": name,
                    "interval": f"{EVERY_SECS}s",
                    "input_series": series(overrides),
                    "promql_expr_test": [
                        {
                            "expr": firing,
                            "eval_time": "14m",
                            "exp_samples": [{"labels": f'{{alertname="{each}"}}', "value": 1} for each in alerts],
                        }
                    ],
                }
                for name, (overrides, alerts) in ALERTS.items()
            ]
        )

    def test_dashboard_shows_exactly_one_headline(self) -> None:
        headlines = panels()[0]["targets"]
        self.assertEqual(len(headlines), len(HEADLINES))
        tests = []
        for fragment, (overrides, value) in HEADLINES.items():
            self.assertEqual(sum(fragment in each["legendFormat"] for each in headlines), 1, fragment)
            tests.append(
                {
                    "name": fragment,
                    "interval": f"{EVERY_SECS}s",
                    "input_series": series(overrides),
                    "promql_expr_test": [
                        {
                            "expr": f"sum by (instance) ({each['expr'].replace('$controller', 'ctl')})",
                            "eval_time": "15m",
                            "exp_samples": [{"labels": '{instance="ctl"}', "value": value}]
                            if fragment in each["legendFormat"]
                            else [],
                        }
                        for each in headlines
                    ],
                }
            )
        self.run_rule_tests(tests)
