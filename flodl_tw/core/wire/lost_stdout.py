"""A host's report that it could not write its ranks' stdout."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from flodl_tw.core.wire.extensions import Delivery, ExtensionFrame
from flodl_tw.core.wire.framing import FrameKind
from flodl_tw.core.wire.rank_errors import sanitize_field


@dataclass(frozen=True, slots=True)
class StdoutLost(ExtensionFrame):
    """The host's stdout is a file that lacks some output. The host sends this before it reports a rank's exit."""

    KIND: ClassVar = FrameKind.STDOUT_LOST
    DELIVERY: ClassVar = Delivery.AFTER_ABORT
    error: Annotated[str, lambda body, key: sanitize_field("line", body.get_str(key))]
    """The system's description, such as "No space left on device"."""
