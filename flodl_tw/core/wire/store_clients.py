"""The frames through which the controller asks a host who has opened a connection to the store.

The controller asks only a host whose hello has the ``source_address`` that it sees itself. The agent answers in any
round, and between rounds.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from flodl_tw.core.addresses import MAX_PORT, is_address
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.wire.extensions import ControllerFrame, Delivery, ExtensionFrame
from flodl_tw.core.wire.framing import FrameKind


def _read_address(body: Fields, key: str) -> str:
    address = body.get_str(key)
    if not is_address(address):
        raise body.make_error(key, "an IP address")
    return address


@dataclass(frozen=True, slots=True)
class ClientQuery(ControllerFrame):
    """The store has a connection from this address and port."""

    KIND: ClassVar = FrameKind.CLIENT_QUERY
    id: Annotated[int, Fields.get_int]
    address: Annotated[str, _read_address]
    port: Annotated[int, lambda body, key: body.get_int(key, 0, MAX_PORT)]
    destination: Annotated[str, _read_address] = ""
    """The controller's end, if it differs from that of the control connection, which the host may know by another."""


@dataclass(frozen=True, slots=True)
class ClientAnswer(ExtensionFrame):
    """The reply to a ClientQuery."""

    KIND: ClassVar = FrameKind.CLIENT_ANSWER
    DELIVERY: ClassVar = Delivery.AFTER_ABORT
    id: Annotated[int, Fields.get_int]
    is_own: Annotated[bool, Fields.get_bool]
    """Whether the client is a process of the agent's user, of root or of a rank, or the host has no socket table."""
