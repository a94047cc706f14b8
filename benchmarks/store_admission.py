"""Measure the controller's CPU for each new store connection of a real agent's rank.

The controller has a token, so it checks the user of every connection. The agent runs on the controller's host, or on
another one in a network namespace. Its rank first opens idle connections, which fill the kernel's socket table.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from pathlib import Path

from benchmarks.figures import OURS
from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import HERE, BenchmarkParser, print_header, print_row, raise_descriptor_limit
from benchmarks.store import GREETING
from flodl_tw.core.tokens import TOKEN_VARIABLE
from tests.support.network import BRIDGE_ADDRESS, Network

COMMAND = (sys.executable, "-m", "flodl_tw")
PLACES = {"another host": ("worker", BRIDGE_ADDRESS), "loopback": (None, "127.0.0.1")}
"""The agent's host, and the address at which it joins."""


def measure(tree: Path, place: str, idle: int, count: int) -> float:
    """Return the controller's CPU for one connection, in microseconds."""
    host, address = PLACES[place]
    environ = {"PYTHONPATH": str(tree), TOKEN_VARIABLE: "5a" * 16}
    with Network() as network:
        controller = network.spawn(*COMMAND, "controller", "--target-ranks=1", environ=environ)
        controller.wait_for("listening on")
        arguments = map(str, (controller.pid, GREETING.hex(), idle, count))
        rank = (sys.executable, str(HERE.absolute() / "programs/store_connections.py"), *arguments)
        agent = network.spawn(*COMMAND, "join", address, "--nproc=1", "--", *rank, host=host, environ=environ)
        return float(agent.wait_for(r"CPU per connection: (\S+) s")[1]) * 1e6


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --connections=8 --idle=8")
    parser.add_argument("--rounds", type=int, default=5, help="samples per figure")
    parser.add_argument("--connections", type=int, default=2000, help="connections per sample, one at a time")
    parser.add_argument("--idle", type=int, nargs="+", default=[0, 3000], help="numbers of idle connections")
    add_against_option(parser)
    options = parser.parse_options()
    raise_descriptor_limit()

    baseline = next(iter(options.against), "")
    print_header(baseline)
    with export_trees(options.against) as trees:
        for place in PLACES:
            for idle in options.idle:
                figures = defaultdict[str, list[float]](list)
                for name in interleave(trees, options.rounds):
                    figures[name].append(measure(trees[name], place, idle, options.connections))
                label = f"from {place}, {idle:,} idle: CPU per connection"
                print_row(label, figures[OURS], figures[baseline], "µs", "")


if __name__ == "__main__":
    main()
