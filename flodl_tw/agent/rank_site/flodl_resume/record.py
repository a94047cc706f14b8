"""The file in ``output_dir`` that says which training its checkpoints belong to. It is a stored format.

Format 1 is a JSON object with ``format`` and the fields of ``Record``. Readers ignore other keys, so a new key must be
optional. They refuse a later format. Trainer does not upload files whose names start with an underscore.
"""

from __future__ import annotations

import json
import os
import shlex
from dataclasses import asdict, dataclass, field, fields
from typing import Any

FORMAT = 1
RECORD_NAME = "_flodl_tw_resume.json"
OVERRIDE_NAME = "_flodl_tw_resume_anyway"
"""The user creates this file to overrule one refusal. It is removed once the record has been updated."""


class CannotResumeError(RuntimeError):
    """Resuming could give a wrong model, or starting over could delete checkpoints."""


class PermanentCannotResumeError(CannotResumeError):
    """A world of the same size would refuse again. The controller recognizes this class by its name.

    A program that exits with 1 while handling it still ends the job. Another exit code gets a restart.
    """


class FatalCannotResumeError(BaseException):
    """A permanent refusal that ``except Exception`` does not catch. The controller recognizes it by its name too.

    It comes after Trainer has loaded a sound checkpoint. A program's handler would take that one for damaged and delete
    it, or start over with its weights.
    """


def format_override(directory: str) -> str:
    """Return the end of a sentence that offers the override."""
    return "run: touch " + shlex.quote(os.path.join(directory, OVERRIDE_NAME))


@dataclass
class Save:
    """One checkpoint. It is recorded before Trainer writes it, because Trainer deletes older ones before on_save."""

    ranks: int
    """The number of ranks that wrote it."""
    is_first: bool = False
    """Whether it is the training's first and was never completed, so that starting over loses nothing."""
    weights: int | None = None
    """The checksum of rank 0's weights, if it is known."""
    replaces: int | None = None
    """The modification time of the ``trainer_state.json`` that Trainer has yet to overwrite, in nanoseconds."""
    precedes_origin: bool = False
    """Whether it was written before the record's ``origin`` was loaded. After a rewind, its step may be higher."""
    has_other_length: bool = False
    """Whether the override has accepted another ``max_steps`` or ``num_train_epochs`` since it was written."""
    batch_size: int | None = None
    """The batch size per rank that the program asked for. Trainer may have kept that of a named checkpoint."""
    is_extra: bool = False
    """Whether only a stop has caused it, so that an undisturbed run would not have it."""


@dataclass
class Origin:
    """A checkpoint that the program has named, and the latest round in which it did so."""

    path: str
    job: str
    """The job's random ID. Unlike its run ID, it differs in each launch."""
    round: int
    slurm_job: str = ""
    requeues: int = 0
    """The number of times that Slurm had requeued that job."""


@dataclass
class Record:
    settings: dict[str, Any]
    """The compared values, by name."""
    saves: dict[int, Save] = field(default_factory=dict)
    """The checkpoints, by step."""
    is_reused: bool = False
    """Whether the program trains more than once in this directory."""
    is_finished: bool = False
    job: str | None = None
    """The run ID of the job that finished the training, while a later round of that job may still repeat its end."""
    round: int = 0
    """The round in which it finished."""
    origin: Origin | None = None
    final_step: int | None = None
    """The step at which the training has ended by itself, even if the program failed later."""


def read_record(directory: str) -> Record | None:
    """Return the record, or None if it is missing or damaged. Raise CannotResumeError if its format is newer."""
    path = os.path.join(directory, RECORD_NAME)
    try:
        with open(path, encoding="utf-8") as file:
            values = json.load(file)
        if values["format"] > FORMAT:
            raise PermanentCannotResumeError(
                f"{path} has format {values['format']}, but this flodl-tw reads only format {FORMAT}; "
                "upgrade flodl-tw, or use a new output_dir"
            )
        saves = {int(step): Save(**_select(save, Save)) for step, save in values["saves"].items()}
        origin = Origin(**_select(values["origin"], Origin)) if values.get("origin") else None
        record = Record(**{**_select(values, Record), "saves": saves, "origin": origin})
    except (FileNotFoundError, NotADirectoryError, ValueError, TypeError, KeyError, AttributeError, RecursionError):
        return None
    numbers = [record.round, *(save.ranks for save in saves.values())]
    if origin is not None:
        numbers += [origin.round, origin.requeues]
    is_valid = isinstance(record.settings, dict) and all(isinstance(number, int) for number in numbers)
    return record if is_valid else None


def _select(values: dict[str, Any], kind: Any) -> dict[str, Any]:
    names = {each.name for each in fields(kind)}
    return {name: value for name, value in values.items() if name in names}


def write_record(directory: str, record: Record, rank: int) -> None:
    """Replace the record atomically. With ``save_on_each_node``, several ranks do so at once."""
    os.makedirs(directory, exist_ok=True)
    path = os.path.join(directory, RECORD_NAME)
    temporary = f"{path}.{rank}"
    with open(temporary, "w", encoding="utf-8") as file:
        json.dump({"format": FORMAT, **asdict(record)}, file, indent=1)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)
