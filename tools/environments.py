"""Test the built wheel on conda-forge's Python: 3.10.14 with the lowest dependencies, and 3.15 with the newest.

Both run the end-to-end tests, the tests of Twisted's private names, and the tests that need no processes. The lowest
also runs ``launch``, forwarding and ``--drain``. The newest also runs the process tests of the README's ``make test``,
which installs the pinned dependencies. FULL=1 adds its unit tests, and the simulation.

conda's builds lack names such as ``os.memfd_create``, ``os.pidfd_open`` and ``socket.TCP_NOTSENT_LOWAT``. Those from
before mid-2024, such as the lowest, also lack ``socket.TCP_USER_TIMEOUT``, ``os.O_PATH`` and ``fcntl.F_SETPIPE_SZ``.

The environments are kept in the user's cache. The tests run outside the checkout.

usage: python -m tools.environments lowest|newest [PYTEST_ARGUMENT ...]
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.conda import ensure_python, run
from tools.requirements import ROOT, read_requirements
from tools.torch_env import CACHE

PYTHONS = {"lowest": "3.10.14", "newest": "3.15"}
"""conda-forge built 3.10.14 against old headers, so it lacks constants that later builds have."""
NOT_COPIED = (".git", ".venv", ".*_cache", ".hypothesis", "__pycache__", "_trial_temp*", "dist", "target")
INTEGRATION = ("loopback", "real", "system")
"""Directories of integration tests, as in ``tests/conftest.py``."""
TWISTED_INTERNALS = ("tests/loopback/net/test_twisted_internals.py", "tests/loopback/net/test_stale_events.py")
SYSTEM_CALLS = (
    "tests/loopback/launch/test_launch.py",
    "tests/loopback/forwarding",
    "tests/loopback/daemon/test_drain.py",
    "tests/loopback/net/test_sockets.py",
)
"""Process tests of the code that needs those constants."""
AUDIT_HOOKS = "tests/loopback/agent/test_audit_hooks.py"
"""The probe adds a hook of its own only before Python 3.12."""
EMBEDDING_GUIDE = "tests/loopback/project/test_guides.py::GuideTests::test_embedding"
"""Some of trial's ways to load a test fail only on the newest Python."""
IS_FULL = os.environ.get("FULL") == "1"


class Environment:
    """A conda environment, and the directory in which its commands run."""

    def __init__(self, name: str, directory: Path) -> None:
        self._name, self._directory = name, directory
        self._prefix = CACHE / name / f"python-{PYTHONS[name]}"
        self._python = self._prefix / "bin" / "python"

    def install(self) -> None:
        """Create or update the environment, and install a new wheel in it."""
        ensure_python(self._prefix, f"python={PYTHONS[self._name]}", "pip>=25.1")
        pip = (self._python, "-m", "pip", "--quiet", "--disable-pip-version-check")
        install = (*pip, "install", "--root-user-action=ignore", "--no-warn-script-location")
        requirements = read_requirements()
        if self._name == "lowest":
            requirements = [each.replace(">=", "==") for each in requirements]
        self._run(*install, "--upgrade", "--upgrade-strategy=eager", "--group=test", *requirements)
        self._run(*pip, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir=dist", ROOT)
        self._run(*install, "--no-deps", "--force-reinstall", *self._directory.glob("dist/*.whl"))
        # Some tests read the package's source from beside their own directory.
        major, minor, *_ = PYTHONS[self._name].split(".")
        package = self._prefix / "lib" / f"python{major}.{minor}" / "site-packages" / "flodl_tw"
        (self._directory / "flodl_tw").symlink_to(package)

    def test(self, arguments: list[str]) -> None:
        """Run pytest with ``arguments``, or else run this environment's default tests."""
        # The torch environments belong to one Python, so they need their own cache.
        environ = {"XDG_CACHE_HOME": str(self._prefix.parent)}
        self._run(self._python, "-m", "tools.torch_env", *(() if arguments else ("--skip-oldest",)), **environ)
        pytest = (self._python, "-m", "pytest", "--dist=loadscope")
        if arguments:
            self._run(*pytest, *arguments, **environ)
            return
        self._run(*pytest, "-rsf", "tests/real/torch/test_end_to_end.py", FRESH_PROCESSES="1", **environ)
        self._run(*pytest, *TWISTED_INTERNALS, **environ)
        ignored = [f"--ignore=tests/{name}" for name in INTEGRATION]
        if not IS_FULL:
            ignored.append("--ignore=tests/simulation")
        if self._name == "lowest":
            self._run(*pytest, *SYSTEM_CALLS, AUDIT_HOOKS, **environ)
        else:
            self._run(*pytest, EMBEDDING_GUIDE, **environ)
            self._run_make_test()
        self._run(*pytest, "tests", *ignored, **environ)

    def _run_make_test(self) -> None:
        """Run ``make test`` as a new user would, in a copy of the checkout that has no ``.venv``."""
        with tempfile.TemporaryDirectory(prefix="flodl-tw-") as directory:
            shutil.copytree(ROOT, directory, ignore=shutil.ignore_patterns(*NOT_COPIED), dirs_exist_ok=True)
            path = os.pathsep.join((str(self._python.parent), *os.get_exec_path()))
            # An outer make passes on its options and variables, such as PYTHON, in MAKEFLAGS.
            environ = {"PATH": path, "MAKEFLAGS": "", "MAKELEVEL": "0"}
            if not IS_FULL:
                # The unit tests run on this Python anyway, with the newest dependencies.
                environ["PYTEST_ADDOPTS"] = "--deselect=tests/unit"
            run("make", "test", directory=Path(directory), **environ)

    def _run(self, *command: str | Path, **variables: str) -> None:
        run(*command, directory=self._directory, **variables)


def main(name: str = "", *arguments: str) -> str | None:
    """Return an error message, or None if the tests pass."""
    if name not in PYTHONS:
        return f"{name!r} is not an environment; choose {' or '.join(PYTHONS)}"
    if shutil.which("micromamba") is None:
        return "micromamba was not found; install it to test on conda-forge's Python"
    (CACHE / name).mkdir(parents=True, exist_ok=True)
    with (CACHE / name / "lock").open("w") as lock, tempfile.TemporaryDirectory(prefix="flodl-tw-") as directory:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.copytree(ROOT, directory, ignore=shutil.ignore_patterns(*NOT_COPIED, "flodl_tw"), dirs_exist_ok=True)
        environment = Environment(name, Path(directory))
        try:
            environment.install()
            environment.test(list(arguments))
        except subprocess.SubprocessError as error:
            return f"the {name} environment failed: {error}"
    return None


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
