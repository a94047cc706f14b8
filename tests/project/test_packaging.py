"""Contents of the sdist, the wheel and constraints.txt."""

from __future__ import annotations

import re
import unittest
from configparser import ConfigParser
from email import message_from_string
from email.message import Message
from importlib.metadata import EntryPoint
from pathlib import PurePath

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.backports import tomllib
from tests.support.distributions import NAME, archives
from tests.support.repository import ROOT

PACKAGES = ("flodl_tw", "twisted")


def modules(directory: str) -> set[str]:
    return {str(path.relative_to(ROOT)) for path in (ROOT / directory).rglob("*.py")}


class WheelTests(unittest.TestCase):
    def setUp(self) -> None:
        _, self.files = archives()

    def metadata(self) -> Message:
        return message_from_string(self.files[f"{NAME}.dist-info/METADATA"].decode())

    def test_contains_only_modules_static_files_plugin_and_py_typed(self) -> None:
        code = {name for name in self.files if PurePath(name).parts[0] != f"{NAME}.dist-info"}
        others = {"flodl_tw/py.typed", "twisted/plugins/flodl_controller.py"}
        page = {str(path.relative_to(ROOT)) for path in (ROOT / "flodl_tw" / "web" / "static").iterdir()}
        self.assertEqual(code, modules("flodl_tw") | others | page)

    def test_packages_match_the_source_tree(self) -> None:
        directories = {str(PurePath(name).parent) for name in self.files if name.startswith("flodl_tw/")}
        parts = {path.parent.relative_to(ROOT) for path in ROOT.glob("flodl_tw/**/__init__.py")}
        self.assertEqual(directories, {"flodl_tw/web/static", *map(str, parts)})

    def test_does_not_shadow_the_twisted_package(self) -> None:
        self.assertEqual([name for name in self.files if name.startswith("twisted/") and "__init__" in name], [])

    def test_includes_the_license(self) -> None:
        self.assertEqual(self.files[f"{NAME}.dist-info/licenses/LICENSE"], (ROOT / "LICENSE").read_bytes())
        self.assertEqual(self.metadata()["License-Expression"], "MIT")

    def test_console_scripts_load(self) -> None:
        parser = ConfigParser()
        parser.read_string(self.files[f"{NAME}.dist-info/entry_points.txt"].decode())
        commands = dict(parser["console_scripts"])
        self.assertEqual(set(commands), {"flodl-tw", "flodl-tw-agent"})
        for name, value in commands.items():
            self.assertTrue(callable(EntryPoint(name, value, "console_scripts").load()), name)

    def test_classifiers_match_requires_python(self) -> None:
        metadata = self.metadata()
        named = [each.rpartition(" ")[2] for each in metadata.get_all("Classifier", []) if "Python :: 3." in each]
        self.assertEqual(metadata["Requires-Python"], f">={named[0]}")
        self.assertEqual(named, [f"3.{minor}" for minor in range(10, 10 + len(named))])

    def test_requires_only_runtime_dependencies(self) -> None:
        declared = self.metadata().get_all("Requires-Dist", [])
        requirements = {each.partition(">")[0] for each in declared if "extra ==" not in each}
        self.assertEqual(
            requirements,
            {"klein", "prometheus-client", "pyyaml", "treq", "twisted", "cryptography", "werkzeug", "zope-interface"},
        )


class ConstraintsTests(unittest.TestCase):
    def test_dependencies_are_pinned_within_bounds_and_hashed(self) -> None:
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())
        groups = project["dependency-groups"]
        pins = {}
        for pin in re.sub(r"\\\n", "", (ROOT / "constraints.txt").read_text()).splitlines():
            name, version = pin.split()[0].split("==")
            pins[name] = version
            self.assertIn("--hash=sha256:", pin)
        for text in (*project["project"]["dependencies"], *groups["test"], *groups["check"]):
            named = Requirement(text)
            self.assertIn(pins.get(canonicalize_name(named.name), "none"), named.specifier, f"{text}: make constraints")

    def test_pip_and_uv_install_the_same_test_tools_as_make(self) -> None:
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())
        groups = project["dependency-groups"]
        self.assertEqual(project["project"]["optional-dependencies"]["test"], groups["test"])
        self.assertIn({"include-group": "test"}, groups["dev"])

    def test_no_registry_is_named(self) -> None:
        self.assertNotIn("://", (ROOT / "constraints.txt").read_text())


class SdistTests(unittest.TestCase):
    def setUp(self) -> None:
        self.files, _ = archives()

    def test_includes_source_tests_and_docs(self) -> None:
        self.assertLessEqual(modules("flodl_tw") | modules("twisted") | modules("tests"), set(self.files))
        documents = {str(path.relative_to(ROOT)) for path in (ROOT / "docs").glob("*.md")}
        self.assertLessEqual({*documents, "README.md", "CHANGELOG.md", "LICENSE", "pyproject.toml"}, set(self.files))
        self.assertIn("flodl_tw/py.typed", self.files)

    def test_includes_test_data(self) -> None:
        self.assertIn("tests/support/vectors/join-v4.json", self.files)
        self.assertIn("tests/unit/config/cluster/fdl.yml", self.files)
        self.assertIn("deploy/alerts.yml", self.files)
        self.assertIn("docs/screenshots/hang-light.png", self.files)

    def test_excludes_build_artifacts(self) -> None:
        artifacts = [name for name in self.files if set(PurePath(name).parts) & {".venv", "__pycache__", "dist", ".ci"}]
        self.assertEqual(artifacts, [])
        self.assertEqual([name for name in self.files if name.endswith((".pyc", "dropin.cache"))], [])
