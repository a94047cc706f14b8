"""Released import paths, signatures, members, constants and flags."""

from __future__ import annotations

import dataclasses
import json
import unittest
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

from tests.compat import DATA, RELEASES
from tests.compat.api import create_instances, describe_parameters, list_flags, load, to_json
from tests.support.backports import tomllib


def read_entries(name: str) -> Iterator[tuple[str, str, Any]]:
    for release in RELEASES:
        for key, value in json.loads((DATA / release / name).read_text()).items():
            yield release, key, value


def compare_parameters(released: list[list[Any]], current: list[list[Any]]) -> Iterator[str]:
    """Yield each difference that breaks a call written for the released signature."""
    by_name = {name: (index, kind, default) for index, (name, kind, *default) in enumerate(current)}
    kinds = {kind for _, kind, *_ in current}
    for index, (name, kind, *default) in enumerate(released):
        if kind in ("*", "**"):
            # Explicit keyword parameters may replace **kwargs.
            if kind not in kinds and not (kind == "**" and "keyword" in kinds):
                yield f"{kind}{name} is missing"
        elif name not in by_name:
            if kind != "keyword" or "**" not in kinds:
                yield f"parameter {name} is missing"
        else:
            new_index, new_kind, new_default = by_name[name]
            if default and new_default and isinstance(default[0], dict) and isinstance(new_default[0], dict):
                # A default that is a dataclass may gain fields.
                new_default = [{key: value for key, value in new_default[0].items() if key in default[0]}]
            if kind == "positional" and (new_index, new_kind) != (index, kind):
                yield f"parameter {name} is no longer at position {index}"
            if default and default != new_default and not (new_default and default == ["<object>"]):
                yield f"default of {name} changed from {default} to {new_default}"
    known = {name for name, *_ in released}
    for name, kind, *default in current:
        if name not in known and not default and kind not in ("*", "**"):
            yield f"new parameter {name} has no default"


def compare(path: str, entry: dict[str, Any]) -> Iterator[str]:
    try:
        value = load(path)
    except (ImportError, AttributeError) as error:
        yield str(error)
        return
    if "parameters" in entry:
        yield from compare_parameters(entry["parameters"], describe_parameters(value))
    if "value" in entry and to_json(value) != entry["value"]:
        yield f"value changed from {entry['value']!r} to {to_json(value)!r}"
    if "base" in entry and not issubclass(value, resolve_name(f"builtins:{entry['base']}")):
        yield f"no longer a {entry['base']}"
    if "fields" in entry:
        names = [field.name for field in dataclasses.fields(value)]
        if names[: len(entry["fields"])] != entry["fields"]:
            yield f"fields changed from {entry['fields']} to {names}"


class ApiTests(unittest.TestCase):
    def test_names_signatures_fields_and_values(self) -> None:
        problems = [
            f"{release} {path}: {problem}"
            for release, path, entry in read_entries("api.json")
            for problem in compare(path, entry)
        ]
        if problems:
            self.fail("\n".join(problems))

    def test_instance_attributes(self) -> None:
        instances = create_instances()
        missing = [
            f"{release} {owner}.{name}"
            for release, owner, names in read_entries("attributes.json")
            for name in names
            if not hasattr(instances[owner], name)
        ]
        self.assertEqual(missing, [])

    def test_alternative_paths_name_the_same_class(self) -> None:
        self.assertIs(load("server:ControllerServer"), load(":ControllerServer"))
        self.assertIs(load("settings:ControllerSettings"), load(":ControllerSettings"))

    def test_moved_modules_stay_importable(self) -> None:
        for module in (
            "agent.workers.oom",
            "cli.standalone",
            "cli.worker",
            "core.run.root_cause",
            "core.wire.delivery",
        ):
            self.assertIsInstance(load(f"{module}:"), ModuleType)
        self.assertIs(load("cli.worker:run"), load("cli.run:run"))

    def test_classes_named_by_the_design(self) -> None:
        for path in ("channels.join:JoinProtocol", "web.resource:StatusResource"):
            self.assertIsInstance(load(path), type)

    def test_plugin_options_return_their_defaults(self) -> None:
        options = load("tap:Options")()
        options.parseOptions(["--store", "off"])
        values = [options[name] for name in ("backend", "rejoin-timeout", "store", "port")]
        self.assertEqual(values, ["nccl", "30", "off", None])

    def test_star_imports(self) -> None:
        names = {path.partition(":")[2] for _, path, _ in read_entries("api.json") if path.startswith("testing:")}
        self.assertLessEqual({name for name in names if "." not in name}, set(load("testing:__all__")))
        self.assertLessEqual({"ControllerServer", "ControllerSettings"}, set(load(":__all__")))
        self.assertRegex(load(":__version__"), r"^\d+\.\d+\.\d+")

    def test_star_import_includes_the_names_that_have_moved(self) -> None:
        names = {}
        exec("from flodl_tw.core.wire.progress import *", names)
        self.assertIs(names["RankStack"], load("core.wire.stacks:RankStack"))
        self.assertIs(names["decode_progress"], load("core.wire.progress:decode_progress"))

    def test_entry_points(self) -> None:
        project = tomllib.loads((DATA.parents[2] / "pyproject.toml").read_text())["project"]
        self.assertIs(resolve_name(project["scripts"]["flodl-tw"]), load("cli.main:main"))
        self.assertIs(resolve_name(project["scripts"]["flodl-tw-agent"]), load("cli.main:agent_main"))
        self.assertIs(
            resolve_name(project["entry-points"]["torchrun.handlers"]["flodl"]), load("torchrun.entry:backend")
        )

    def test_flags_of_every_command(self) -> None:
        missing = [
            f"{release} {command} {flag}"
            for release, command, flags in read_entries("flags.json")
            for flag in set(flags) - set(list_flags(command))
        ]
        self.assertEqual(missing, [])

    def test_codes_and_environment_variables_remain_in_the_source(self) -> None:
        """Catch renames of the codes and variables that no scenario reaches."""
        source = "".join(path.read_text() for path in Path(load(":__file__")).parent.rglob("*.py"))
        groups = [codes for path in DATA.glob("*/codes.json") for codes in json.loads(path.read_text()).values()]
        self.assertEqual([code for codes in groups for code in codes if f'"{code}"' not in source], [])


class ComparisonTests(unittest.TestCase):
    def compare(self, function: Any) -> list[str]:
        return list(compare_parameters(describe_parameters(lambda a, b=1: 0), describe_parameters(function)))

    def test_optional_trailing_parameters_are_compatible(self) -> None:
        self.assertEqual(self.compare(lambda a, b=1, c=2, *, d=3: 0), [])

    def test_breaking_changes_are_reported(self) -> None:
        for function in (
            lambda x, b=1: 0,
            lambda a, b=2: 0,
            lambda a, b: 0,
            lambda a, c=0, b=1: 0,
            lambda a, *, b=1: 0,
            lambda a, b=1, *, c: 0,
        ):
            self.assertTrue(self.compare(function), describe_parameters(function))
