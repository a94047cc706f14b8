"""A protocol factory that does not log when it starts and stops."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, TypeVar

from twisted.internet.protocol import Factory, Protocol

ProtocolT = TypeVar("ProtocolT", bound=Protocol)

if TYPE_CHECKING:
    _GenericFactory = Factory
else:

    class _GenericFactory(Factory, Generic[ProtocolT]):
        """``Factory`` takes no type argument in older Twisted releases."""


class QuietFactory(_GenericFactory[ProtocolT]):
    """Calls ``create`` for each connection."""

    noisy = False

    def __init__(self, create: Callable[[], ProtocolT]) -> None:
        self._create = create

    def buildProtocol(self, addr: object) -> ProtocolT:
        return self._create()
