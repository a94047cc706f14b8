"""The stored data of every commit in ``RELEASES``, and what the manual of the last one shows.

The files in ``data/RELEASE`` were written by that release (see ``record.py``). If a test of stored data fails, fix
the package. Remove a flag or an observation only together with an upgrade step in the changelog. Additions pass, and
prose is pinned only if a program parses it or a release has stored it. A test of stored data sets up the machine that
reads it with ``machine.py``.

These modules never import ``flodl_tw`` with an import statement. They name released paths as strings, so that a
refactoring tool cannot update them.
"""

from pathlib import Path

DATA = Path(__file__).parent / "data"
RELEASES = {
    "19d3281": "0.1.0",
    "b9d6d33": "0.1.0",
    "f0aff18": "0.2.0",
    "39431cf": "0.3.0",
    "c26de51e": "0.4.0",
    "ee51c976": "0.5.0",
    "db8d1c3c": "0.6.0",
    "5c874a19": "0.7.0",
    "f5a1d1ba": "0.8.0",
    "0be2cb7c": "0.9.0",
    "a385c20b": "0.10.0",
    "004116e3": "0.11.0",
    "cb8a4ecb": "0.12.0",
    "685915c5": "0.12.1",
    "879366a8": "0.12.2",
    "926b72d8": "0.12.3",
    "deb81bd2": "0.13.0",
}
"""The version of each released commit, oldest first."""
LAST_RELEASE = list(RELEASES)[-1]


def list_releases_since(version: str) -> list[str]:
    """Return the last commit with this version, and all later ones. Of the two commits of 0.1.0, it omits the first."""
    commits = list(RELEASES)
    first = max(index for index, commit in enumerate(commits) if RELEASES[commit] == version)
    return commits[first:]
