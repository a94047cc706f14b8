"""Warns if the command line names a checkpoint, which every round then loads.

A rank cannot give this warning, because it cannot tell such a path from one that a wrapper computes in each round.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from typing import Final

from flodl_tw.config.command_options import AUTO_RESUME
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.sanitize import make_printable

FLAGS: Final = ("--resume_from_checkpoint", "--resume-from-checkpoint")
KEYWORDS: Final = ("true", "latest")
"""Programs take these for their newest checkpoint. A link named "latest" moves too."""


def check_named_checkpoint(options: OptionReader, script: Sequence[str]) -> list[str]:
    """Return the warning, if it applies. Of a Slurm step's tasks, only the first returns it."""
    if not options[AUTO_RESUME] or options.environ.get("SLURM_PROCID", "0") != "0":
        return []

    path = _find_value(script)
    is_keyword = os.path.basename(os.path.normpath(path)).lower() in KEYWORDS
    if is_keyword or not os.path.exists(path):
        return []

    # Given a directory of checkpoints, a program searches it in each round.
    if glob.glob("checkpoint-*", root_dir=path):
        return []
    return [
        f"every restart or requeue rewinds to {make_printable(path)}, because {FLAGS[0]} names it. "
        "Once output_dir has the checkpoint to continue from, remove that argument."
    ]


def _find_value(script: Sequence[str]) -> str:
    """Return the flag's last value, as argparse does, or an empty string."""
    found = ""
    for word, next_word in zip(script, [*script[1:], ""], strict=True):
        flag, equals, value = word.partition("=")
        if flag in FLAGS:
            found = value if equals else next_word
    return found
