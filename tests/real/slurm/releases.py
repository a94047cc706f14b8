"""The releases of Slurm that the tests can use instead of the machine's own. They run with cgroups.

usage: python -m tests.real.slurm.releases RELEASE

The command checks the machine, and puts that release in the cache (110 MB).
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.cgroups import find_cgroup_problem
from tools.torch_env import CACHE

DEBIAN_SUITES = {"24.11": "trixie"}
CONTROLLERS = ("freezer", "memory")
"""``proctrack/cgroup`` needs the first of these cgroup controllers, and ``task/cgroup`` the second."""


def get_directory(release):
    return CACHE.absolute() / f"slurm-{release}"


def find_problem(release):
    if release not in DEBIAN_SUITES:
        return f"it is unknown; choose {' or '.join(DEBIAN_SUITES)}, or omit SLURM to use the machine's own Slurm"
    if os.geteuid() != 0:
        return "it needs root"
    if "overlay" not in Path("/proc/filesystems").read_text().split():
        return "it needs the overlay file system; run `modprobe overlay`"
    return find_cgroup_problem(CONTROLLERS)


def main(release):
    if problem := find_problem(release):
        sys.exit(f"cannot test Slurm {release}: {problem}")
    command = [Path(__file__).with_name("unpack.sh"), DEBIAN_SUITES[release], get_directory(release)]
    sys.exit(subprocess.run(command).returncode)


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    main(sys.argv[1])
