"""The reactor interface that this package requires."""

from __future__ import annotations

from twisted.internet.interfaces import (
    IReactorCore,
    IReactorFromThreads,
    IReactorInThreads,
    IReactorProcess,
    IReactorSocket,
    IReactorTCP,
    IReactorTime,
    IReactorUNIXDatagram,
)


class IReactor(
    IReactorCore,
    IReactorTime,
    IReactorTCP,
    IReactorUNIXDatagram,
    IReactorSocket,
    IReactorProcess,
    IReactorFromThreads,
    IReactorInThreads,
):
    def run(installSignalHandlers: bool = True) -> None:  # noqa: N803, N805  Twisted's
        """Run the event loop, optionally handling signals and child exits."""
