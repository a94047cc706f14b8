"""An in-memory reactor with name resolution, which older Twisted releases do not provide."""

from twisted.internet.address import IPv4Address
from twisted.internet.interfaces import IReactorPluggableNameResolver
from twisted.internet.testing import MemoryReactorClock
from zope.interface import implementer


class LoopbackResolver:
    def resolveHostName(self, receiver, hostName, portNumber=0, **options):  # noqa: N802, N803  Twisted's names
        receiver.resolutionBegan(None)
        receiver.addressResolved(IPv4Address("TCP", "127.0.0.1", portNumber))
        receiver.resolutionComplete()


@implementer(IReactorPluggableNameResolver)
class ResolvingReactor(MemoryReactorClock):
    def __init__(self):
        super().__init__()
        self.nameResolver = LoopbackResolver()

    def installNameResolver(self, resolver):  # noqa: N802  Twisted's name
        previous, self.nameResolver = self.nameResolver, resolver
        return previous
