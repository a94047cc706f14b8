"""Records each preloaded import's inputs and side effects, and replays the effects when a forked rank imports it."""

from __future__ import annotations

import importlib
import opcode
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any, NoReturn


def diff_environ(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str | None]:
    """Return the changed environment variables, with None for those that were removed."""
    return {name: after.get(name) for name, _ in before.items() ^ after.items()}


def merge_environ(environ: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    return {name: value for name, value in {**environ, **changes}.items() if value is not None}


def update_environ(changes: Mapping[str, str | None]) -> None:
    for name, value in changes.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def open_anonymous_file() -> int:
    """Return the descriptor of a private file without a name, in memory if possible."""
    # conda-forge's Python has no memfd_create().
    with suppress(AttributeError, OSError):
        return os.memfd_create("flodl-tw")
    with suppress(OSError):
        return _open_unlinked("/dev/shm")  # noqa: S108
    return _open_unlinked(os.environ.get("TMPDIR") or "/tmp")  # noqa: S108


def _open_unlinked(directory: str) -> int:
    # tempfile caches its directory, which forked ranks would inherit.
    path = os.path.join(directory, f"flodl-tw-{os.urandom(16).hex()}")
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.unlink(path)
    return descriptor


def list_directory(path: str) -> list[str]:
    try:
        return os.listdir(path or ".")
    except OSError:
        return []


def find_shadowing_file(names: set[str], path: list[str], new_entries: Iterable[str]) -> str | None:
    """Return a file that shadows a preloaded module now that the search ``path`` has ``new_entries``, or None."""
    for name in names & {file.partition(".")[0] for entry in new_entries for file in list_directory(entry)}:
        spec = PathFinder.find_spec(name, path)
        loaded = getattr(sys.modules.get(name), "__file__", None)
        if spec and spec.origin and loaded and os.path.realpath(spec.origin) != os.path.realpath(loaded):
            return spec.origin
    return None


def has_process_group() -> bool:
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    return c10d is not None and bool(c10d.is_initialized())


class ImportTrigger:
    """Calls ``callback`` once, at the next import of one of the already loaded modules in ``names``.

    Such an import skips ``sys.meta_path``, but CPython still reads ``__spec__._initializing``.
    """

    def __init__(self, names: Iterable[str]) -> None:
        self.callback: Callable[[], None] | None = None
        watched = type("ModuleSpec", (ModuleSpec,), {"_initializing": property(self._on_read, lambda *_: None)})
        for name in names:
            spec = getattr(sys.modules[name], "__spec__", None)
            if type(spec) is ModuleSpec and spec.name == name:
                spec.__class__ = watched

    def _on_read(self, spec: ModuleSpec) -> bool:
        if (callback := self.callback) is not None:
            frame = sys._getframe(1)
            code = frame.f_code
            is_statement = code.co_code[frame.f_lasti] == opcode.opmap["IMPORT_NAME"]
            # A failed attribute lookup on the module also reads the flag.
            if is_statement or code.co_name == "_find_and_load" or "__import__" in code.co_names:
                self.callback = None
                callback()
        return False


@contextmanager
def _record_reads(names: set[str]) -> Iterator[None]:
    environ_type: Any = type(os.environ)
    original = environ_type.__getitem__

    def get_item(environ: object, name: str | bytes) -> object:
        # Copying the environment for a subprocess is not a dependency on every variable.
        if sys._getframe(1).f_code.co_name not in ("copy", "__iter__"):
            names.add(os.fsdecode(name))
        return original(environ, name)

    environ_type.__getitem__ = get_item
    try:
        yield
    finally:
        environ_type.__getitem__ = original


@contextmanager
def _capture(descriptor: int, output: dict[int, bytes]) -> Iterator[None]:
    original = os.dup(descriptor)
    with open(open_anonymous_file(), "rb") as file:
        os.dup2(file.fileno(), descriptor)
        try:
            yield
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            os.dup2(original, descriptor)
            os.close(original)
            file.seek(0)
            output[descriptor] = file.read()


class Preload:
    """Imports a module after the ``earlier`` ones, and records the import's inputs and effects."""

    def __init__(self, name: str, earlier: list[Preload]) -> None:
        self.name = name
        self.environ = dict(os.environ)
        self.reads: set[str] = set()
        self.output: dict[int, bytes] = {}
        self.dependencies: dict[Preload, dict[str, str | None]] = {}
        """The earlier preloads that this one imports, each with the variables that it had changed by then."""
        self._earlier_writes: set[str] = {variable for other in earlier for variable in other.writes}
        for other in earlier:
            other.trigger.callback = partial(self._add_dependency, other)
        before = set(sys.modules)
        with ExitStack() as stack:
            for recorder in (_capture(1, self.output), _capture(2, self.output), _record_reads(self.reads)):
                stack.enter_context(recorder)
            importlib.import_module(name)
        for other in earlier:
            other.trigger.callback = None
        self.writes: dict[str, str | None] = diff_environ(self.environ, os.environ)
        self.modules = set(sys.modules) - before
        self.trigger: ImportTrigger = ImportTrigger(each for each in self.modules if f"{each}.".startswith(f"{name}."))

    def _add_dependency(self, other: Preload) -> None:
        self.dependencies[other] = diff_environ(self.environ, os.environ)

    def find_conflicts(self, environ: Mapping[str, str], per_rank: Iterable[str]) -> set[str]:
        """Return the variables in ``environ`` that might have changed the result of the import."""
        changed = set(diff_environ(self.environ, environ))
        if self.name.startswith("torch.") or not self.modules:
            # torch's native libraries were already loaded.
            return changed & self.reads
        # Native code's getenv() calls are not recorded, so assume that it read everything else.
        return changed & self.reads | changed.difference(per_rank, self._earlier_writes)

    def describe_conflict(self, names: Iterable[str]) -> str:
        return f"{self.name} was preloaded with a different {', '.join(sorted(names))}"


class ImportGuard:
    """Checks each preloaded module when a forked rank first imports it.

    Calls ``abandon`` if a fresh import might have had a different result.
    """

    def __init__(self, preloads: list[Preload], per_rank: list[str], abandon: Callable[[str], NoReturn]) -> None:
        self._pending = [preload for preload in preloads if preload.modules]
        self._per_rank = per_rank
        self._abandon = abandon
        self._path = list(sys.path)
        self._putenv = os.putenv
        self._is_replaying = False
        for preload in self._pending:
            preload.trigger.callback = partial(self._replay, preload, {})

    def check_assignments(self) -> None:
        """Check environment variables for conflicts as soon as the program sets them.

        The import that depends on them may come after ``init_process_group``, when the rank can no longer re-execute
        itself.
        """
        os.putenv = self._check_and_putenv

    def _check_and_putenv(self, name: Any, value: Any, /) -> None:
        variable = os.fsdecode(name)
        for preload in self._pending:
            is_conflict = variable in preload.reads and preload.environ.get(variable) != os.fsdecode(value)
            if is_conflict and not self._is_replaying and not has_process_group():
                self._abandon(preload.describe_conflict([variable]))
        self._putenv(name, value)

    def _replay(self, preload: Preload, changes: Mapping[str, str | None]) -> None:
        if preload not in self._pending:
            return
        self._pending.remove(preload)
        conflicts = preload.find_conflicts(merge_environ(os.environ, changes), self._per_rank)
        for dependency, more in preload.dependencies.items():
            self._replay(dependency, {**changes, **more})
        # The server imported the dependencies first, so the variables that they set are not conflicts.
        conflicts &= preload.find_conflicts(merge_environ(os.environ, changes), self._per_rank)
        if conflicts:
            self._abandon(preload.describe_conflict(conflicts))
        if file := find_shadowing_file(preload.modules, sys.path, set(sys.path) - set(self._path)):
            self._abandon(f"{file} hides a preloaded module")
        self._is_replaying = True
        update_environ(preload.writes)
        self._is_replaying = False
        for descriptor, data in preload.output.items():
            with open(descriptor, "wb", closefd=False) as stream:
                stream.write(data)
