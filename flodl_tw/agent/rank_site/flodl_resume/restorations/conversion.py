"""Applies transformers' rules for loading a checkpoint, which ``save_pretrained`` applies in reverse.

These are internals of transformers. This module imports them on first use, so that a version which changes them
affects only the models that need a conversion.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from copy import deepcopy
from dataclasses import dataclass, field
from importlib.util import find_spec
from typing import Any

import torch

COMPILED_PREFIX = "_orig_mod."
"""``torch.compile`` adds this to each name, and Trainer saves it."""


@dataclass
class Conversion:
    """The saved tensors that make up ``target``. If the converter splits them, that is only the first result."""

    target: str
    converter: Any = None
    """A WeightConverter, or None if only the name changes."""
    sources: dict[str, str | None] = field(default_factory=dict)
    """The saved names in order, each with the converter's pattern that it matches."""

    def has_source_for_each_row(self, rows: int) -> bool:
        """Return whether the target is a stack of experts, each of which can be converted by itself."""
        from transformers.core_model_loading import Concatenate, MergeModulelist

        first, *others = self.converter.operations
        is_stacked = type(first) is MergeModulelist and first.dim == 0
        keeps_rows = all(type(each) is Concatenate and each.dim > 0 for each in others)
        return is_stacked and keeps_rows and all(len(names) == rows for names in self._group_sources())

    def list_sources(self, part: Any) -> list[str]:
        """Return the saved names for a slice of the target's rows, or all of them for ``...``."""
        if part is ...:
            return list(self.sources)
        return [name for names in self._group_sources() for name in names[part]]

    def convert(self, model: Any, values: dict[str, Any]) -> dict[str, Any]:
        """Return the model's tensors by name. This empties ``values``, so that each is freed after its use."""
        converter = deepcopy(self.converter)
        for name, pattern in self.sources.items():
            if name in values:
                converter.add_tensor(self.target, name, pattern, values.pop(name))
        results = converter.convert(self.target, model=model, config=model.config)
        if isinstance(results, tuple):
            # transformers 5.0 also returns a collection of errors.
            results = results[0]
        return {name: value[0] if isinstance(value, list) else value for name, value in results.items()}

    def _group_sources(self) -> list[list[str]]:
        groups: dict[str | None, list[str]] = {}
        for name, pattern in self.sources.items():
            groups.setdefault(pattern, []).append(name)
        return list(groups.values())


def plan_conversions(model: Any, names: Collection[str], targets: dict[str, Any]) -> list[Conversion]:
    """Match a checkpoint's names with ``targets``, the model's state, and omit those without a match."""
    if find_spec("transformers.core_model_loading") is None:
        return _plan_prefixes(getattr(model, "_checkpoint_conversion_mapping", None) or {}, names, targets)
    from transformers.conversion_mapping import get_model_conversion_mapping

    all_rules = get_model_conversion_mapping(model)
    own_rules = getattr(model, "_weight_conversions", None) or all_rules
    prefix = COMPILED_PREFIX if any(name.startswith(COMPILED_PREFIX) for name in names) else ""
    # A checkpoint may have been saved without rules, by this model, or by one that was loaded from another format.
    plans = (
        _plan(names, targets, [], {}),
        _plan(names, targets, own_rules, _trace_save(model, targets, prefix)),
        _plan(names, targets, all_rules, {}),
    )
    return max(plans, key=_count_matches)


def _count_matches(plan: list[Conversion]) -> int:
    return sum(1 if conversion.converter is None else len(conversion.sources) for conversion in plan)


def _trace_save(model: Any, targets: dict[str, Any], prefix: str) -> dict[str, str]:
    """Return the target for each name under which this model would save a tensor unchanged.

    The rules for loading do not always undo those for saving, especially in a compiled model.
    """
    from transformers.core_model_loading import revert_weight_conversion

    # A tensor on this device has no memory.
    empty = {name: torch.empty(value.shape, dtype=value.dtype, device="meta") for name, value in targets.items()}
    by_identity = {id(value): name for name, value in empty.items()}
    saved = revert_weight_conversion(model, {prefix + name: value for name, value in empty.items()})
    return {name: by_identity[id(value)] for name, value in saved.items() if id(value) in by_identity}


def _plan(
    names: Collection[str], targets: Collection[str], rules: list[Any], known: dict[str, str]
) -> list[Conversion]:
    """Apply rules for loading. The ``known`` targets take precedence."""
    from transformers.core_model_loading import WeightConverter, WeightRenaming, dot_natural_key, rename_source_key

    # Rules have a state, and later saves use them too.
    rules = deepcopy(rules)
    renamings = [rule for rule in rules if isinstance(rule, WeightRenaming)]
    converters = [rule for rule in rules if isinstance(rule, WeightConverter)]
    by_pattern = {pattern: rule for rule in converters for pattern in rule.source_patterns}
    plan: dict[str, Conversion] = {}
    # Expert 10 must follow expert 9.
    for name in sorted(names, key=dot_natural_key):
        # A rule may match only with the prefix of a compiled model, or only without it.
        spellings = dict.fromkeys((name, remove_prefix(name)))
        candidates = [rename_source_key(each, renamings, converters) for each in spellings]
        candidates.append((name, None))
        if name in known:
            candidates.insert(0, (known[name], None))
        for renamed, pattern in candidates:
            target = remove_prefix(renamed)
            if target in targets:
                conversion = plan.setdefault(target, Conversion(target, by_pattern.get(pattern)))
                conversion.sources[name] = pattern
                break
    return list(plan.values())


def _plan_prefixes(rules: dict[str, str], names: Collection[str], targets: Collection[str]) -> list[Conversion]:
    """Plan for transformers 4, whose rules are regular expressions that only rename."""
    plan = []
    for name in names:
        plain = remove_prefix(name)
        candidates = (plain, *(re.sub(pattern, replacement, plain) for pattern, replacement in rules.items()))
        target = next((each for each in candidates if each in targets), None)
        if target is not None:
            plan.append(Conversion(target, sources={name: None}))
    return plan


def remove_prefix(name: str) -> str:
    return name[len(COMPILED_PREFIX) :] if name.startswith(COMPILED_PREFIX) else name
