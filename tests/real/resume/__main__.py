"""The entry point of ``make trainer-versions``. It prints a line for each release, and exits with 1 if any fails.

usage: python -m tests.real.resume [RELEASE...]
"""

import os
import subprocess
import sys

from tests.real.resume.cases import RELEASE_VARIABLE
from tests.support.repository import ROOT
from tools import trainer_env
from tools.torch_env import BuildError

MODULES = ("test_continuing.py", "test_differences.py", "test_rotation.py")


def run_tests(release):
    """Return whether the tests pass with this release."""
    try:
        trainer_env.ensure_environment(release)
    except BuildError as error:
        print(f"transformers {release}: {error}", flush=True)
        return False

    selection = "UnrecognizedTests" if release == trainer_env.UNRECOGNIZED_RELEASE else "not Unrecognized"
    paths = [ROOT / "tests/real/resume" / name for name in MODULES]
    command = (sys.executable, "-m", "pytest", "-n", "2", "--dist", "load", "--tb=short", "-k", selection, *paths)
    environ = os.environ | {"FRAMEWORK_TESTS": "1", "FULL": "1", RELEASE_VARIABLE: release}
    result = subprocess.run(command, env=environ, stdout=subprocess.PIPE, text=True)
    if result.returncode:
        print(result.stdout)
    print(f"transformers {release}: {result.stdout.splitlines()[-1]}", flush=True)
    return not result.returncode


if __name__ == "__main__":
    releases = sys.argv[1:] or [trainer_env.UNRECOGNIZED_RELEASE, *trainer_env.RELEASES]
    results = [run_tests(release) for release in releases]
    sys.exit(not all(results))
