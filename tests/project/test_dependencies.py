"""pyproject.toml declares every package that the source imports."""

import sys
from importlib.metadata import packages_distributions
from unittest import TestCase

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.backports import tomllib
from tests.support.repository import ROOT, imports


class DependencyTests(TestCase):
    def test_declared_dependencies_match_the_imports(self):
        requirements = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
        distributions, imported = packages_distributions(), set()
        in_ranks = {path.stem for path in (ROOT / "flodl_tw/agent/rank_site").glob("*.py")}
        for name in set().union(*imports().values()):
            top, *rest = name.split(".")
            if top == "zope":
                imported.add(f"zope-{rest[0]}")
            # Only code that runs in torchrun or in a rank imports the last three, after the program has.
            elif top not in {*sys.stdlib_module_names, *in_ranks, "flodl_tw", "safetensors", "torch", "transformers"}:
                # Python 3.10 lists only the distributions that have a top_level.txt.
                imported.update(map(canonicalize_name, distributions.get(top, [top])))
        self.assertEqual(imported - {"flodl-tw"}, {canonicalize_name(Requirement(r).name) for r in requirements})
