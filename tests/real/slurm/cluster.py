"""A real Slurm cluster on one machine: a login node, and four compute nodes with eight fake GPUs each.

Each host has its own network, host name, mount and PID namespaces. A bridge on the login node connects them, and there
is no outside route. Run Slurm's commands only through ``Cluster.run``: without a configuration, they search DNS.
"""

import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.real.slurm import releases
from tests.support.cgroups import find_own_cgroups

# One variable both enables the tests and names their release, so that they cannot silently run on another.
SELECTION = os.environ.get("SLURM_TESTS")
RELEASE = None if SELECTION == "1" else SELECTION
"""The release that runs with cgroups, or None for the machine's own Slurm, which runs without."""
PROGRAMS = [str(releases.get_directory(RELEASE) / "bin")] if RELEASE else []
SLURM_TOOLS = ("slurmctld", "slurmd", "sbatch", "munged")
TOOLS = ("unshare", "nsenter", "ip")
NODES = ("node1", "node2", "node3", "node4")
NAMESPACES = ("--net", "--uts", "--mount", "--pid", "--ipc")
TIMEOUT = 180


class Cluster:
    """Keeps its files in ``directory``, whose path must be short enough for a Unix socket."""

    def __init__(self, directory, subnet, slurmd_timeout):
        self.directory = directory
        self.home = directory / "home"
        self.environ = {
            "PATH": os.pathsep.join((str(directory), *PROGRAMS, os.path.dirname(sys.executable), os.environ["PATH"])),
            "HOME": str(self.home),
            "TMPDIR": "/run/tmp",
            "SLURM_CONF": str(directory / "slurm.conf"),
            "OMP_NUM_THREADS": "1",
        }
        self._addresses = {name: f"{subnet}.{number}" for number, name in enumerate((*NODES, "login"), 1)}
        self._processes = {}
        self._init_pids = {}
        self._cgroup_keeper = None
        self.cgroups = {}
        self._write_files(slurmd_timeout)

    def _write_files(self, slurmd_timeout):
        shutil.copytree(Path(__file__).parent / "site", self.directory, dirs_exist_ok=True)
        shutil.copytree(Path(__file__).parent / "programs", self.home)
        hosts = {"localhost": "127.0.0.1", **self._addresses}
        (self.directory / "hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
        self.configure(f"AuthInfo=socket={self.directory}/munge.socket", f"MailProg={self.directory}/mail")
        self.configure(f"SlurmdTimeout={slurmd_timeout}")
        if RELEASE:
            self.configure(f"PluginDir={releases.get_directory(RELEASE)}/plugins")
            self.configure("ProctrackType=proctrack/cgroup", "TaskPlugin=task/cgroup")

    def configure(self, *settings):
        """Add lines to slurm.conf, or replace those with the same key or partition. Call this before ``start``."""
        path = self.directory / "slurm.conf"
        lines = path.read_text().splitlines()
        for setting in settings:
            key = re.match(r"PartitionName=\w+ |\w+=", setting)[0]
            lines = [line for line in lines if not line.startswith(key)]
            lines.append(setting)
        path.write_text("".join(f"{line}\n" for line in lines))

    def find_missing_tools(self):
        slurm_path = os.pathsep.join(PROGRAMS) or None
        missing = [tool for tool in SLURM_TOOLS if not shutil.which(tool, path=slurm_path)]
        return missing + [tool for tool in TOOLS if not shutil.which(tool)]

    def read_version(self):
        """Return the version of the ``slurmd`` on the cluster's PATH, such as ``22.05.8``."""
        return subprocess.check_output(["unshare", "--net", "slurmd", "-V"], env=self.environ, text=True).split()[1]

    def start(self):
        if RELEASE:
            self._create_cgroups()
        (self.directory / "cgroup.conf").write_text(self._choose_cgroup_settings())
        self._boot("login")
        for name in NODES:
            self._boot(name)
            # Enter only the network namespace, so that the node's PID stays valid.
            ip = f"nsenter --target {self._init_pids['login']} --net ip"
            link = f"link add {name} up master br0 type veth peer name eth0 netns {self._init_pids[name]}"
            subprocess.run(f"{ip} {link}".split(), check=True, timeout=TIMEOUT)
            print(file=self._processes[name].stdin, flush=True)

    def _choose_cgroup_settings(self):
        # The v2 plugin needs systemd.
        if RELEASE:
            return "CgroupPlugin=cgroup/v1\nConstrainRAMSpace=yes\n"
        # Older releases cannot disable cgroups, but their v1 plugin stays idle.
        return "CgroupPlugin=disabled\n" if self.read_version() >= "24.11" else "CgroupPlugin=cgroup/v1\n"

    def _create_cgroups(self):
        parents = find_own_cgroups()
        self.cgroups = {name: parents[name] / self.directory.name for name in releases.CONTROLLERS}
        # In a session of its own, Ctrl-C cannot interrupt its cleanup.
        self._cgroup_keeper = subprocess.Popen(
            ["bash", self.directory / "cgroups.sh", *self.cgroups.values()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._cgroup_keeper.stdout.readline(), "the cgroups were not created"

    def _boot(self, name):
        log_path = self.directory / f"{name}.log"
        cgroups = [f"{controller}={path}" for controller, path in self.cgroups.items()]
        init = ["bash", "init.sh", name, self._addresses[name], *PROGRAMS, *cgroups]
        with log_path.open("a") as log:
            process = self._processes[name] = subprocess.Popen(
                ["unshare", *NAMESPACES, "--kill-child", *init],
                cwd=self.directory,
                env=self.environ,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        line = process.stdout.readline()
        assert line, f"{name} did not boot: {log_path.read_text()}"
        self._init_pids[name] = int(line)

    def run(self, line, *, check=True):
        """Run a shell command in the home directory on the login node, and return its stdout."""
        enter = ["nsenter", f"--target={self._init_pids['login']}", *NAMESPACES, "env", f"--chdir={self.home}"]
        result = subprocess.run(
            [*enter, "bash", "-c", line], env=self.environ, input="", capture_output=True, text=True, timeout=TIMEOUT
        )
        assert not (check and result.returncode), f"{line} exited with {result.returncode}: {result.stderr}"
        return result.stdout.strip()

    def crash(self, name):
        """Simulate a power failure. The link is removed first, so that peers see no closed connections."""
        self.run(f"ip link delete {name}")
        self._processes.pop(name).communicate(timeout=TIMEOUT)

    def list_rank_states(self, name):
        """Return the state of each rank on a node, such as ``T`` if it is stopped."""
        states = []
        for process in Path(f"/proc/{self._init_pids[name]}/root/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "cmdline").read_bytes().split(b"\0")[1:2] == [b"rank.py"]:
                    states.append((process / "stat").read_text().rpartition(")")[2].split()[0])
        return states

    def mark_down(self, name):
        """Mark a crashed node as down, as slurmctld would after SlurmdTimeout."""
        self.run(f"scontrol update nodename={name} state=down reason=crashed")

    def stop(self):
        # The keeper waits for the hosts' processes, and a host with frozen processes waits for the keeper.
        processes = list(filter(None, (*self._processes.values(), self._cgroup_keeper)))
        for process in processes:
            process.stdin.close()
        for process in processes:
            process.wait(TIMEOUT)
            process.stdout.close()
        assert not any(map(Path.exists, self.cgroups.values())), "the cgroups were not removed"
