"""The facts about the job that the agent passes to a rank. The controller gives every host the same ones."""

from __future__ import annotations

import json
from typing import Any, NamedTuple


class Job(NamedTuple):
    id: str = ""
    """A random ID that only the rounds of one launch share."""
    round: int = 0
    slurm_job: str = ""
    """The Slurm job of rank 0's host, if any."""
    requeues: int = 0
    """The number of times that Slurm has requeued that job."""
    is_elastic: bool = False
    """Whether the user has asked for a range of sizes."""

    @classmethod
    def decode(cls, text: str) -> Job:
        return cls(*json.loads(text))

    def encode(self) -> str:
        return json.dumps(self)

    def follows(self, writer: Any) -> bool:
        """Return whether this job wrote a Stamp or an Origin before its latest restart or requeue."""
        is_restarted = writer.job == self.id and writer.round < self.round
        # One allocation may run several launches.
        is_requeued = writer.slurm_job == self.slurm_job and writer.requeues < self.requeues
        return bool(is_restarted or is_requeued)

    @property
    def is_restart(self) -> bool:
        return bool(self.round or self.requeues)
