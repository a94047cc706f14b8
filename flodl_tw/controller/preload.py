"""Imports what requests would otherwise import on the reactor, possibly weeks later and from a hung file server."""

from contextlib import suppress
from importlib import import_module
from typing import Final

PRELOAD_DELAY_SECS: Final = 3.0
"""Keeps the imports out of the job's startup time."""
MODULES: Final = (
    "flodl_tw.web.metrics",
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
