"""The frames about the grace period of a planned stop."""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from flodl_tw.core.json_fields import Fields
from flodl_tw.core.wire.extensions import ControllerFrame, Delivery, ExtensionFrame, read_grace
from flodl_tw.core.wire.framing import FrameKind

LONG_GRACE: Final = 600.0
"""The default period if no world can follow, or if the operator or a new host has caused the restart."""
DEPARTURE_GRACE: Final = 120.0
"""The default period if a host is leaving and another world follows. That host's machine may vanish at any moment."""
SLOW_STOP_SECS: Final = 30.0
"""The time after which the user learns which ranks are still stopping."""


@dataclass(frozen=True, slots=True)
class GraceGranted(ControllerFrame):
    """The ranks of this round have ``secs`` between their stop signal and SIGKILL, even if they are already stopping.

    A host with its own ``--stop-grace`` keeps that. After an Abort, every host that has received this frame stays
    connected until its ranks have exited.
    """

    KIND: ClassVar = FrameKind.GRACE_GRANTED
    round: Annotated[int, Fields.get_int]
    secs: Annotated[float, read_grace]
    is_explicit: Annotated[bool, Fields.get_bool] = False
    """Whether the operator has chosen the period. It then applies to every host, but never prolongs a running stop."""


@dataclass(frozen=True, slots=True)
class StillStopping(ExtensionFrame):
    """These world ranks have had their stop signal for ``SLOW_STOP_SECS``, and will be killed in ``secs``."""

    KIND: ClassVar = FrameKind.STILL_STOPPING
    DELIVERY: ClassVar = Delivery.AFTER_ABORT
    round: Annotated[int, Fields.get_int]
    ranks: Annotated[tuple[int, ...], Fields.get_ints]
    secs: Annotated[float, read_grace]
