"""Start the lab, and run its tests. FULL=1 adds the slow ones.

usage: python -m tests.real.kubernetes [PYTEST_OPTION ...]

``make kubernetes`` covers training with torch, a crash and its report, the eviction of a later pod and of the first of
seven, a controller's failover, a missing token, and another user's pod. The slow tests add:

- A node's power failure, a network outage of 30 s, and late and stale DNS answers.
- A slow save at an eviction, killed containers, a memory limit, and the loss of a separate controller or its worker.
- The ``TrainJob``'s Job, through a crash and the eviction of the first of seven pods.
- The restricted security level, ``fsGroup``, and the commands for the operators.
"""

import os
import shutil
import subprocess
import sys

from tests.real.kubernetes.lab import CONTROLLERS, ENVIRON, HERE, run_lab
from tests.support.cgroups import find_cgroup_problem
from tests.support.full import IS_FULL
from tools.torch_env import NEWEST, python_with

TOOLS = ("ip", "nft", "nsenter", "openssl", "unshare")
NODE_TESTS = HERE / "test_nodes.py"
CLEANUP_TESTS = HERE / "test_cleanup.py"


def check_machine():
    if os.geteuid() != 0:
        sys.exit("the Kubernetes tests need root")
    if missing := [tool for tool in TOOLS if not shutil.which(tool, path=ENVIRON["PATH"])]:
        sys.exit(f"{', '.join(missing)} not found; install iproute2, nftables, openssl and util-linux")
    if python_with(NEWEST) is None:
        sys.exit(f"torch {NEWEST} is not installed; run `make torch-env`")


def run_pytest(*arguments, **variables):
    command = [sys.executable, "-m", "pytest", *arguments, *sys.argv[1:]]
    return subprocess.run(command, env={**os.environ, **variables}).returncode


def main():
    if problem := find_cgroup_problem(CONTROLLERS):
        print(f"SKIPPED: this kernel cannot host the Kubernetes lab: {problem}")
        return 0
    check_machine()
    subprocess.run([HERE / "install.sh"], check=True)
    with run_lab(python_with(NEWEST)) as lab:
        # The tests mostly wait, for example for a cached DNS answer to expire.
        parallel = ("--dist=load", "--maxschedchunk=1", "-n3", f"--ignore={NODE_TESTS}", f"--ignore={CLEANUP_TESTS}")
        statuses = [run_pytest(HERE, *parallel, KUBERNETES_LAB=str(lab.pid))]
        if IS_FULL:
            statuses.append(run_pytest(NODE_TESTS, KUBERNETES_LAB=str(lab.pid)))
    if IS_FULL:
        statuses.append(run_pytest(CLEANUP_TESTS, KUBERNETES_CLEANUP="1"))
    # Status 5 means that -k has selected nothing in that group.
    return int(set(statuses) - {5} != {0})


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
