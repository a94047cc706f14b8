"""Reports a cold rank's import-time environment, so that the fork server can import with the same values."""

import os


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
