"""A checksum of some rows of a dataset. It never calls the program's code, which could draw random numbers."""

from __future__ import annotations

import copy
import sys
import zlib
from collections import UserDict
from typing import Any

ARROW_ROWS = 8
LIST_ROWS = 100
LIST_VALUES = 16
_ARRAYS = (("torch", "Tensor"), ("numpy", "ndarray"))


def compute_checksum(value: object) -> int:
    return zlib.crc32(ascii(value).encode())


def sample_rows(dataset: Any) -> int | None:
    """Return the checksum of a ``datasets.Dataset`` or a plain list, and None for anything that cannot be read."""
    arrow_class: Any = getattr(sys.modules.get("datasets"), "Dataset", ())
    try:
        if type(dataset) is list:
            return compute_checksum([_sample(row) for row in dataset[:: len(dataset) // LIST_ROWS + 1]])
        if not isinstance(dataset, arrow_class):
            return None

        # with_format would make a deep copy of the program's transform, which may hold an open file or a model.
        plain = copy.copy(dataset)
        arrow_class.set_format(plain, "arrow")
        rows = arrow_class.__getitem__(plain, slice(None, None, len(dataset) // ARROW_ROWS + 1))
        return compute_checksum(sorted(rows.to_pydict().items()))
    except Exception:
        # For example, a list may contain itself, or a sparse tensor.
        return None


def _sample(value: Any) -> Any:
    """Return the parts of a row that are plain data. The text of any other object may contain its address."""
    kind = type(value)
    if issubclass(kind, UserDict):
        # A tokenizer returns one.
        return _sample(vars(value)["data"])
    if issubclass(kind, dict):
        return sorted((name, _sample(each)) for name, each in dict.items(value) if type(name) is str)
    if kind in (list, tuple):
        return [_sample(each) for each in value[:: len(value) // LIST_VALUES | 1]]
    if (kind.__module__, kind.__name__) in _ARRAYS:
        flat = value.reshape(-1)
        return _sample(flat[:: len(flat) // LIST_VALUES | 1].tolist())
    if kind is float:
        # Another host may round a computed feature differently.
        return f"{value:.1e}"
    return value if kind in (bool, int, str, bytes) else None
