"""The difference between a saved report's JSON and a later version, which is much smaller than the report."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from flodl_tw.core.json_fields import Fields

_GROWING_KEYS: Final = ("segments", "rounds")
"""Lists that usually change only at their end."""


def build_update(saved: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, object]:
    changed = {key: value for key, value in current.items() if value != saved[key]}
    kept = {}
    for key in _GROWING_KEYS:
        matches = [before == after for before, after in zip(saved[key], current[key], strict=False)]
        kept[key] = [*matches, False].index(False)
        changed[key] = current[key][kept[key] :]
    return {"base": saved["writer"], "kept": kept, "changed": changed}


def apply_update(saved: Fields, update: Fields) -> Fields:
    """Return the later version, or ``saved`` if the update is for another save. Raise ShapeError if it is damaged."""
    if update.values.get("base") != saved.values.get("writer"):
        return saved
    changed = update.get_object("changed")
    kept = update.get_object("kept")
    lists = {
        key: [item.values for item in (*saved.get_objects(key)[: kept.get_int(key)], *changed.get_objects(key))]
        for key in _GROWING_KEYS
    }
    return Fields({**saved.values, **changed.values, **lists})
