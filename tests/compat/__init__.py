"""Compatibility with the releases 19d3281, b9d6d33, f0aff18, 39431cf, c26de51e, ee51c976 and db8d1c3c.

The files in ``data/RELEASE`` were written by that release (see ``record.py``). If a test here fails, fix the package,
not the data. Additions pass, and prose is pinned only if a released program parses it. A test of stored data sets up
the machine that reads it with ``machine.py``.

These modules never import ``flodl_tw`` with an import statement. They name released paths as strings, so that a
refactoring tool cannot update them.
"""

from pathlib import Path

DATA = Path(__file__).parent / "data"
RELEASES = ("19d3281", "b9d6d33", "f0aff18", "39431cf", "c26de51e", "ee51c976", "db8d1c3c")
