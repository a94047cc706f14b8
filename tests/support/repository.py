"""Paths in the repository, and readers of its source, documentation and dashboard."""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator
from functools import cache
from importlib.util import resolve_name
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
EXAMPLE = ROOT / "examples" / "ddp.py"


def get_module_name(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def walk_statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield nodes like ``ast.walk``, but skip expressions, which cannot contain an import."""
    yield node
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield from walk_statements(child)


@cache
def imports(directory: str = "flodl_tw") -> dict[str, set[str]]:
    """Map each module to the dotted names that it imports, including inside functions."""
    found = {}
    for path in (ROOT / directory).rglob("*.py"):
        names = found[get_module_name(path)] = set[str]()
        for node in walk_statements(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                names.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                # A package in rank_site has another name inside a rank, so it imports its own modules relatively.
                module = resolve_name(
                    "." * node.level + (node.module or ""), get_module_name(path.with_name("__init__.py"))
                )
                names.update(f"{module}.{alias.name}" for alias in node.names)
    return found


def table(document: str, first_heading: str) -> list[list[str]]:
    """Return the rows of the table with this first heading, without backquotes."""
    rows: list[list[str]] | None = None
    for line in (ROOT / document).read_text().splitlines():
        cells = [cell.strip().replace("`", "") for cell in line.strip("|").split("|")] if line.startswith("|") else None
        if cells is not None and cells[0] == first_heading:
            rows = []
        elif rows is not None and cells is None:
            return rows
        elif rows is not None and cells is not None and not cells[0].startswith("---"):
            rows.append(cells)
    if rows is not None:
        return rows
    raise AssertionError(f"{document} has no table headed {first_heading!r}")


def panels() -> list[dict[str, Any]]:
    """Return the Grafana panels."""
    found: list[dict[str, Any]] = json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    return found
