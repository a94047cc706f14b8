"""The lab changes no setting of the machine, and leaves nothing behind. Each test starts a lab of its own."""

import os
import signal
import subprocess
import sys
import time
import unittest
from contextlib import suppress
from pathlib import Path

from tests.real.kubernetes.lab import CONTROLLERS, TIMEOUT
from tests.support.cgroups import find_own_cgroups
from tests.support.repository import ROOT

SETTINGS = (
    *("vm/overcommit_memory", "vm/panic_on_oom", "kernel/panic", "kernel/panic_on_oops", "kernel/hostname"),
    *("kernel/keys/root_maxkeys", "kernel/keys/root_maxbytes", "net/ipv4/ip_forward", "net/netfilter/nf_conntrack_max"),
)
"""The settings that the lab's programs would change on an ordinary node."""
PATHS = ("/run/lab", "/run/containerd", "/var/lib/kubelet", "/var/lib/cni", "/var/log/pods", "/opt/containerd")


def describe_machine():
    settings = [Path("/proc/sys", name) for name in SETTINGS]
    return {
        # The lab may load conntrack, whose setting then appears.
        "settings": {path: path.read_text() for path in settings if path.exists()},
        "paths": list(filter(os.path.exists, PATHS)),
        "mounts": Path("/proc/self/mountinfo").read_text(),
        "links": sorted(os.listdir("/sys/class/net")),
    }


def find_lab_cgroups():
    parents = find_own_cgroups()
    return {path for name in CONTROLLERS for path in parents[name].glob("flodl-lab-*")}


def list_processes(cgroups):
    """Return the command line of each process in the cgroups and their descendants, by its directory in /proc."""
    processes = {}
    for cgroup in cgroups:
        for directory, _, _ in os.walk(cgroup):
            with suppress(OSError):
                for pid in Path(directory, "cgroup.procs").read_text().split():
                    processes[Path("/proc", pid)] = Path("/proc", pid, "cmdline").read_bytes()
    return processes


@unittest.skipUnless(os.environ.get("KUBERNETES_CLEANUP") == "1", "run `make kubernetes FULL=1` to test the lab itself")
class CleanupTests(unittest.TestCase):
    def wait_until(self, condition):
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            self.assertLess(time.monotonic(), deadline, "timed out")
            time.sleep(1)

    def assert_unchanged(self, before):
        now = describe_machine()
        now["settings"] = {path: now["settings"][path] for path in before["settings"]}
        self.assertEqual(now, before)

    def stop_tests(self, number):
        """Signal a run of the tests while a pod is running, and check that its lab disappears."""
        before = describe_machine()
        others = find_lab_cgroups()
        command = [sys.executable, "-m", "tests.real.kubernetes", "-k", "test_eviction_of_a_later_pod"]
        run = subprocess.Popen(command, cwd=ROOT, env={**os.environ, "FULL": ""}, start_new_session=True)
        try:
            self.wait_until(lambda: b"train.py" in b"".join(list_processes(find_lab_cgroups() - others).values()))
            cgroups = find_lab_cgroups() - others
            processes = list_processes(cgroups)
            self.assert_unchanged(before)
        finally:
            os.killpg(run.pid, number)
            run.wait(TIMEOUT)
        if number == signal.SIGKILL:
            self.wait_until(lambda: not any(map(os.path.exists, cgroups)))
        self.assertEqual(list(filter(os.path.exists, (*cgroups, *processes))), [])
        self.assert_unchanged(before)

    def test_ctrl_c(self):
        self.stop_tests(signal.SIGINT)

    def test_sigkill(self):
        self.stop_tests(signal.SIGKILL)
