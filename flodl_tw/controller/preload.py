"""Imports what requests would otherwise import on the reactor, possibly weeks later and from a hung file server."""

from contextlib import suppress
from importlib import import_module
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorFromThreads

from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.threads import defer_to_daemon_thread

PRELOAD_DELAY_SECS: Final = 3.0
"""Keeps the imports out of the job's startup time."""
MODULES: Final = (
    # Only a job's controller has yet to import these four.
    "twisted.web.server",
    "flodl_tw.web.connection",
    "flodl_tw.web.in_flight",
    "flodl_tw.web.resource",
    "flodl_tw.web.metrics",
    "flodl_tw.net.peer_rank",
    # twisted.web needs these two to parse a Content-Type header.
    "email.policy",
    "encodings.charmap",
    # Werkzeug encodes the Host header.
    "encodings.idna",
)


def preload_modules() -> None:
    for name in MODULES:
        # The request that needs the module reports the error.
        with suppress(ImportError, OSError):
            import_module(name)


class Preloader:
    """Imports ``MODULES`` once, on a thread of its own.

    On a slow file server, that can take many seconds. In the reactor, it would delay a stop signal to the ranks. On the
    I/O thread, it would delay the writes of a job that ends meanwhile, and they would be lost.
    """

    def __init__(self, reactor: object) -> None:
        self._reactor = reactor
        self._has_started = False
        self._done: OneShot[None] = OneShot()

    def load(self) -> Deferred[None]:
        """Start the imports if necessary. Fire once they have ended, or if no thread can start."""
        if not self._has_started:
            self._has_started = True
            self._start()
        return self._done.wait()

    def _start(self) -> None:
        if IReactorFromThreads.providedBy(self._reactor):
            importing = defer_to_daemon_thread(IReactorFromThreads(self._reactor), "preload", preload_modules)
            importing.addBoth(lambda result: self._done.fire(None))
        else:
            preload_modules()
            self._done.fire(None)
