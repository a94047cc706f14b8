"""Exports git revisions, so that a benchmark can interleave them with the working tree."""

from __future__ import annotations

import argparse
import compileall
import contextlib
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from benchmarks.figures import OURS
from benchmarks.shared import ROOT


def add_against_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--against",
        metavar="REV,...",
        type=lambda text: text.replace(",", " ").split(),
        action="extend",
        default=[],
        help="also measure these git revisions, or directories into which one was exported",
    )


@contextlib.contextmanager
def export_trees(revisions: Iterable[str]) -> Iterator[dict[str, Path]]:
    """Yield the byte-compiled working tree and revisions, by name. All use the installed dependencies."""
    with tempfile.TemporaryDirectory() as directory:
        trees = {OURS: ROOT}
        for revision in revisions:
            if Path(revision, "flodl_tw").is_dir():
                trees[revision] = Path(revision).absolute()
                continue
            command = ("git", "archive", "--end-of-options", revision, "flodl_tw", "twisted")
            archive = subprocess.run(command, cwd=ROOT, capture_output=True)
            if archive.returncode:
                raise SystemExit(f"--against {revision}: {archive.stderr.decode().strip()}; name a commit or tag")
            trees[revision] = Path(tempfile.mkdtemp(dir=directory))
            subprocess.run(("tar", "-x"), cwd=trees[revision], input=archive.stdout, check=True)
        for tree in trees.values():
            compileall.compile_dir(tree / "flodl_tw", quiet=1)
        yield trees


def interleave(names: Iterable[str], rounds: int) -> Iterator[str]:
    """Yield each name once per round, rotating the order."""
    order = list(names)
    for _ in range(rounds):
        yield from order
        order.append(order.pop(0))
