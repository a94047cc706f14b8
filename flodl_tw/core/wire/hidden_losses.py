"""A host's reports of whether work may be lost although its ranks have exited with 0.

Either can concern a process that the ranks left running. So the hosts of a Slurm step stay connected after a success,
until they have waited for those processes. The step lasts that long anyway.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from flodl_tw.core.json_fields import MAX_U32, Fields
from flodl_tw.core.wire.extensions import Delivery, ExtensionFrame
from flodl_tw.core.wire.framing import FrameKind


@dataclass(frozen=True, slots=True)
class RanksSettled(ExtensionFrame):
    """The host's ranks have exited with 0, and nothing has stopped the processes that they left running.

    Only the hosts of a Slurm step send this. ``batch`` takes its absence for a save that may have been cut off.
    """

    KIND: ClassVar = FrameKind.RANKS_SETTLED
    DELIVERY: ClassVar = Delivery.AFTER_ABORT
    round: Annotated[int, lambda body, key: body.get_int(key, 0, MAX_U32)]
    has_oom_kill: Annotated[bool, Fields.get_bool]
    """Whether the kernel has killed a process for lack of memory during this round."""


@dataclass(frozen=True, slots=True)
class SaveLost(ExtensionFrame):
    """A process that the ranks left running was still writing when the host had to end it."""

    KIND: ClassVar = FrameKind.SAVE_LOST
    DELIVERY: ClassVar = Delivery.AFTER_ABORT
