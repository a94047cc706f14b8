"""Reports what a rank imports and with which environment, so that the fork server can do the same."""

import os
import sys

FRAMEWORKS = frozenset(
    {
        "accelerate",
        "datasets",
        "peft",
        "timm",
        "torchvision",
        "transformers",
        "trl",
        "lightning",
        "lightning_fabric",
        "pytorch_lightning",
        "torchmetrics",
    }
)
"""The packages that are preloaded without ``--preload``. An arbitrary import could have effects outside the process."""


def is_framework(name: str) -> bool:
    return name.partition(".")[0] in FRAMEWORKS


def is_installed(name: str, origin: "str | None") -> bool:
    """Return whether the top-level module at ``origin`` can be the framework of this name."""
    # Many programs have a module of their own with this name on PYTHONPATH.
    return origin is not None and (name != "datasets" or "-packages/" in origin)


def _list_running_imports() -> "list[str]":
    """Return the modules that this thread is importing, innermost first."""
    names = []
    frame = sys._getframe().f_back
    while frame is not None:
        if frame.f_code.co_name == "_find_and_load_unlocked":
            names.append(frame.f_locals["name"])
        frame = frame.f_back
    return names


class ImportObserver:
    """A ``sys.meta_path`` entry that reports imports of ``modules`` and of frameworks.

    Each report has the environment variables that the program had changed by then. Any import updates the file's
    modification time, from which the agent sees that the rank is still importing.
    """

    def __init__(self, path: str, *modules: str) -> None:
        self._path = path
        self._modules = modules
        self._environ = dict(os.environ)
        self._pid = os.getpid()
        self._search_path = list(sys.path)
        self._frameworks = set(FRAMEWORKS)
        self._module_count = 0

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if os.getpid() != self._pid:
            return
        try:
            # Some programs try a missing module in every step.
            if len(sys.modules) != self._module_count:
                self._module_count = len(sys.modules)
                os.utime(self._path)
            if name in self._modules or self._is_candidate(name):
                self._report(name)
        except OSError:
            # A warm rank repeats the comparison itself.
            return

    def _report(self, name: str) -> None:
        now = dict(os.environ)
        changes = {key: now.get(key) for key, _ in now.items() ^ self._environ.items()}
        with open(self._path, "a", encoding="ascii") as file:
            file.write(f"{(name, changes)!a}\n")

    def _is_candidate(self, name: str) -> bool:
        if name.partition(".")[0] not in self._frameworks:
            return False
        running = _list_running_imports()
        if running[:1] != [name]:
            # The program only checks whether the module is installed.
            return False
        if "." in name:
            # Frameworks load their parts lazily. Preloading the outermost import covers those within it.
            return not any(is_framework(outer) and outer in sys.modules for outer in running[1:])
        finder = sys.modules["_frozen_importlib_external"].PathFinder
        spec = finder.find_spec(name)
        if not (spec and is_installed(name, spec.origin) and spec == finder.find_spec(name, self._search_path)):
            self._frameworks.discard(name)
        return name in self._frameworks

    def invalidate_caches(self) -> None:
        pass
