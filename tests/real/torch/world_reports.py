"""The expected output of ``tests/real/torch/programs/world.py``."""

from __future__ import annotations

from typing import Any


def expected_reports(version: str, *ranks_per_host: int) -> list[dict[str, Any]]:
    """Return what ``world.py`` prints, in rank order."""
    hosts, size = len(ranks_per_host), sum(ranks_per_host)
    positions = [[local, count, host, hosts] for host, count in enumerate(ranks_per_host) for local in range(count)]
    samples = range(1, size + 1)
    weight, weights = 0.0, []
    for _ in range(3):
        weight -= 0.01 * sum(2 * sample * (weight * sample - 1) for sample in samples) / size
        weights.append(round(weight, 6))
    common = {"torch": version, "has_stale_keys": False, "sum": sum(samples), "positions": positions}
    reports = [{"rank": rank, "weights": weights, **common} for rank in range(size)]
    reports[0]["subgroup_sum"] = reports[-1]["subgroup_sum"] = sum({1, size})
    return reports
