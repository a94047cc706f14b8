"""Turns a starting interpreter into the fork server, or makes a normal rank report its import-time environment.

The server has the ranks' command line, but never finishes importing this module. In a forked rank the import
returns, and the program runs as usual, with its own ``__main__``, tracebacks and exit status.
"""

from __future__ import annotations

import os
import sys

SERVER_VARIABLE = "FLODL_TW_WARM_SERVER"
OBSERVER_VARIABLE = "FLODL_TW_WARM_OBSERVER"
"""The path of the report file and the modules to observe, comma-separated."""
DIRECTORY = os.path.dirname(os.path.abspath(__file__))


class ImportObserver:
    """A ``sys.meta_path`` entry that reports which environment variables the program changed before each import."""

    def __init__(self, path: str, *modules: str) -> None:
        self._path = path
        self._modules = modules
        self._environ = dict(os.environ)
        self._pid = os.getpid()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name not in self._modules or os.getpid() != self._pid:
            return
        now = dict(os.environ)
        changes = {key: now.get(key) for key, _ in now.items() ^ self._environ.items()}
        try:
            with open(self._path, "a", encoding="ascii") as file:
                file.write(f"{(name, changes)!a}\n")
        except OSError:
            # A warm rank repeats the comparison itself.
            return

    def invalidate_caches(self) -> None:
        pass


def main() -> None:
    is_cold = SERVER_VARIABLE not in os.environ
    if not is_cold:
        try:
            __import__("flodl_warm_server").serve(SERVER_VARIABLE)
        except BaseException as error:
            try:
                sys.excepthook(type(error), error, error.__traceback__)
            finally:
                # site would ignore the exception and run the program.
                os._exit(1)
    sys.path[:] = [entry for entry in sys.path if entry != DIRECTORY]
    _, separator, rest = os.environ.pop("PYTHONPATH", "").partition(os.pathsep)
    if separator:
        os.environ["PYTHONPATH"] = rest
    observed = os.environ.pop(OBSERVER_VARIABLE, "")
    if observed and is_cold:
        sys.meta_path.insert(0, ImportObserver(*observed.split(",")))
    # Run the sitecustomize that this one shadows. If there is none, site ignores the ImportError.
    del sys.modules["sitecustomize"]
    __import__("sitecustomize")


if __name__ == "sitecustomize":
    main()
