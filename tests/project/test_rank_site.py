"""Rules for the code that runs inside a rank. ``flodl_snapshot`` explains them."""

import ast
import re
from unittest import TestCase

from tests.support.repository import ROOT

SITE = ROOT / "flodl_tw/agent/rank_site"
OTHER_THREADS = {"_current_frames", "_current_exceptions", "_active", "dump_traceback", "get_referrers"}
COLLECTOR_SETTINGS = {"disable", "set_threshold"}
FRAMES = re.compile(r"_getframe|currentframe|f_(back|code|locals|globals|lineno)|(tb|gi|cr)_frame|__traceback__")
PROGRAM_THREAD_MODULES = {"flodl_errors", "flodl_exits", "flodl_import_observer", "flodl_warm_imports", "sitecustomize"}
"""The program's own threads call these modules, which may read the frames of the calling thread."""


def list_names(path):
    """Return the attributes and imported names that a module uses, including those in strings for ``getattr``."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute):
            names.add(node.attr)
        elif isinstance(node, ast.alias):
            names.add(node.name)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            names.update(node.value.split("."))
    return names


def find_users(is_restricted):
    return {path.stem for path in SITE.rglob("*.py") if any(map(is_restricted, list_names(path)))}


class RankSiteTests(TestCase):
    def test_one_module_reads_other_threads(self):
        self.assertEqual(find_users(OTHER_THREADS.__contains__), {"flodl_snapshot"})

    def test_one_module_pauses_the_collector(self):
        self.assertEqual(find_users(COLLECTOR_SETTINGS.__contains__), {"flodl_snapshot"})

    def test_rest_of_the_probe_uses_no_frames(self):
        self.assertEqual(find_users(FRAMES.fullmatch) - PROGRAM_THREAD_MODULES, {"flodl_snapshot"})
