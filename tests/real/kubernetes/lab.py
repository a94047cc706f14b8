"""A real Kubernetes cluster on one machine: a hub with the control plane, and three nodes.

Each node has its own kubelet, containerd and kube-proxy in its own namespaces, and there is no outside route. The lab
does not enforce NetworkPolicy, and has no GPUs, registry or storage driver.
"""

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tools.torch_env import CACHE

HERE = Path(__file__).resolve().parent
PROGRAMS = CACHE / "kubernetes"
NODES = ("node1", "node2", "node3")
CONTROLLERS = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids")
TIMEOUT = 300
PROGRAM_DIRS = [f"/run/lab/programs/{name}" for name in ("conda/bin", "debian/usr/bin", "debian/usr/sbin")]
ENVIRON = {
    "PATH": ":".join((*PROGRAM_DIRS, "/usr/bin", "/usr/sbin", "/bin", "/sbin")),
    "HOME": "/run/lab",
    "TMPDIR": "/run/lab/tmp",
    "KUBECONFIG": "/run/lab/kubeconfig",
}


@contextmanager
def run_lab(torch_python):
    """Yield a new lab. It ends when its stdin closes, so it cannot outlive this process."""
    # In a session of its own, Ctrl-C cannot interrupt its cleanup.
    process = subprocess.Popen(
        ["bash", HERE / "lab.sh", PROGRAMS, sys.executable, torch_python],
        env=ENVIRON,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        umask=0o022,
        start_new_session=True,
    )
    try:
        line = process.stdout.readline()
        assert line, "the lab did not start"
        yield Lab(int(line))
    finally:
        process.communicate()
    assert process.returncode == 0, "the lab did not stop cleanly"


class Lab:
    """A running lab, whose hub has the process ID ``pid``."""

    def __init__(self, pid):
        self.pid = pid
        self.directory = Path(f"/proc/{pid}/root/run/lab")

    def enter(self, *command):
        """Return a command line that runs ``command`` in the hub."""
        return ["nsenter", f"--target={self.pid}", "--net", "--mount", "--pid", *command]

    def run(self, *command, stdin="", check=True):
        """Run a command in the hub, and return its stdout."""
        result = subprocess.run(
            self.enter(*command), env=ENVIRON, input=stdin, capture_output=True, text=True, timeout=TIMEOUT
        )
        assert not (check and result.returncode), f"{command} exited with {result.returncode}: {result.stderr}"
        return result.stdout

    def run_on(self, node, *command):
        pid = (self.directory / f"{node}.pid").read_text().strip()
        return self.run("nsenter", f"--target={pid}", "--net", "--mount", *command)

    def power_off(self, node):
        self.run("bash", "/run/lab/power.sh", "off", node)

    def power_on(self, node):
        self.run("bash", "/run/lab/power.sh", "on", node)
        self.run("kubectl", "wait", "--for=condition=Ready", f"--timeout={TIMEOUT}s", f"node/{node}")

    @contextmanager
    def disconnect(self, node):
        """Drop all of a node's traffic at the switch."""
        # A detached port would otherwise answer ARP for the bridge's address, and then accept the node's packets.
        self.run("ip", "link", "set", node, "arp", "off", "nomaster")
        try:
            yield
        finally:
            self.run("ip", "link", "set", node, "master", "switch")
