"""Builds the sdist and the wheel."""

from __future__ import annotations

import tarfile
import tempfile
import zipfile
from collections.abc import Callable
from functools import cache
from pathlib import Path

from flodl_tw import __version__
from tests.support.backports import chdir
from tests.support.repository import ROOT

NAME = f"flodl_tw-{__version__}"


def build_archive(hook: Callable[[str], str], source: Path, target: str) -> Path:
    """Run a build backend hook in ``source`` and return the archive's path."""
    with chdir(source):
        return Path(target, hook(target))


@cache
def archives() -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Build the sdist and the wheel offline, and return the files of each."""
    from hatchling import build

    with tempfile.TemporaryDirectory(prefix="flodl-tw-") as directory:
        sdist = build_archive(build.build_sdist, ROOT, directory)
        with tarfile.open(sdist) as archive:
            # Debian 12's Python has no extraction filters.
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(directory)
        unpacked = Path(directory, NAME)
        source = {str(path.relative_to(unpacked)): path.read_bytes() for path in unpacked.rglob("*") if path.is_file()}
        with zipfile.ZipFile(build_archive(build.build_wheel, unpacked, directory)) as wheel:
            return source, {name: wheel.read(name) for name in wheel.namelist()}
