"""Redaction is one-way: a secret that a release hid stays hidden."""

from __future__ import annotations

import json
import unittest

from tests.compat import DATA
from tests.compat.redaction_cases import AMBIGUOUS_NAMES, DATA_NAMES, NAMELESS_FORMS, NAMES, list_rows


def is_ordinary(kind: str, form: str, name: str) -> bool:
    """Return whether ``docs/reference/access.md`` says that such a value is kept. Do not add exceptions."""
    is_variable = form.startswith("variable")
    if name in DATA_NAMES or (is_variable and name in ("secret_name", "secret_type", "token_limit")):
        return kind in ("word", "numbered word", "phrase")
    return kind == "word" and not is_variable and name in AMBIGUOUS_NAMES and name.endswith(("key", "token"))


class RedactionTests(unittest.TestCase):
    def test_every_secret_that_a_release_hid_stays_hidden(self) -> None:
        current, shown = dict(list_rows()), []
        tables = sorted(DATA.glob("*/secrets.json"))
        self.assertGreaterEqual(len(tables), 2)
        for table in tables:
            for key, released in json.loads(table.read_text()).items():
                kind, _, form = key.partition(" in ")
                names = NAMELESS_FORMS if form == "nameless" else NAMES
                shown += [
                    f"{table.parent.name}: {key}, for {name!r}"
                    for name, before, now in zip(names, released, current[key], strict=False)
                    if (before, now) == ("1", "0") and not is_ordinary(kind, form, name)
                ]
        if shown:
            self.fail(f"{len(shown)} secrets are no longer hidden:\n" + "\n".join(shown[:50]))
