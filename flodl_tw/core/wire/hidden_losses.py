"""A host's reports of work that may be lost although its ranks have exited with 0.

Either can concern a process that the ranks left running. So the hosts of a Slurm step stay connected after a success,
until they have waited for those processes. The step lasts that long anyway.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from flodl_tw.core.json_fields import MAX_U32
from flodl_tw.core.wire.extensions import Delivery, ExtensionFrame
from flodl_tw.core.wire.framing import FrameKind


@dataclass(frozen=True, slots=True)
class OomKillCounted(ExtensionFrame):
    """The kernel has killed a process for lack of memory during this round.

    The host sends this before it reports a rank's exit with 0, or else once the leftovers have exited.
    """

    KIND: ClassVar = FrameKind.OOM_KILL_COUNTED
    DELIVERY: ClassVar = Delivery.AFTER_ABORT
    round: Annotated[int, lambda body, key: body.get_int(key, 0, MAX_U32)]


@dataclass(frozen=True, slots=True)
class SaveLost(ExtensionFrame):
    """A process that the ranks left running was still writing when the host had to end it."""

    KIND: ClassVar = FrameKind.SAVE_LOST
    DELIVERY: ClassVar = Delivery.AFTER_ABORT
