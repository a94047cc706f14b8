"""Reads the ``console`` blocks of a documentation page, and compares them with the output of their commands."""

import re
from typing import NamedTuple

from tests.support.repository import ROOT

# An ellipsis, or a value that differs between runs: a duration, a job ID or the dashboard's port.
VARIABLE = r"\.\.\.|(?<=for )[0-9]+|(?<=after )[0-9.]+|(?<=up to )[0-9]+|\b[0-9a-f]{12}\b|(?<=:)[0-9]+(?=/\?view=)"


class Block(NamedTuple):
    commands: list[str]
    shown: list[str]

    @property
    def has_daemon(self):
        return any(command.startswith("twistd ") for command in self.commands)

    def find_missing_lines(self, output):
        """Return the lines that the page shows, but ``output`` lacks. Concurrent ranks may print in any order."""
        patterns = {line: ".*".join(map(re.escape, re.split(VARIABLE, line))) for line in self.shown}
        return [line for line, pattern in patterns.items() if not re.search(f"(?m)^{pattern}$", output)]


def read_blocks(page, port=29500):
    """Return the page's blocks, with ``port`` in place of the controller's default port."""
    texts = re.findall(r"(?s)```console\n(.*?)```", (ROOT / page).read_text().replace("29500", str(port)))
    assert texts, f"{page} has no console block"
    return [Block(re.findall(r"(?m)^\$ (.*)", text), re.findall(r"(?m)^[^$\n].*", text)) for text in texts]


def read_recipe(page, fragment):
    """Return the page's only shell block that contains ``fragment``, for two ranks instead of eight."""
    texts = re.findall(r"(?s)```(?:ba)?sh\n(.*?)```", (ROOT / page).read_text())
    (text,) = (text for text in texts if fragment in text)
    return text.replace(" 8 ", " 2 ")
