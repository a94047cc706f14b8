"""Hosts in their own network, mount and UTS namespaces, on which a case can break things.

Links, file systems and memory limits are real. nvidia-smi, InfiniBand ports and the kernel log are stand-ins.
"""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from tests.loopback.process import until
from tests.support.gpu_driver import GpuDriver, get_bus
from tests.support.namespaces import Namespace

HOSTS = ("alder", "birch", "cedar")
CONTROL, DATA, UNUSED = "eth0", "data0", "backup0"
"""Each host's interfaces. The launchers use the first, and Gloo the second."""
MEMORY_LIMIT_MIB = 768
RECORD_BYTES = 8192
# Nothing writes to /dev/kmsg: records go to the file behind the mount, by that file's own path.
SET_UP = """
set -e
host=$1; shift
hostname "${host##*/}"
mount --bind "$host/../hosts" /etc/hosts
mount -t sysfs none "$host/sys"
mount --bind "$host/class" /sys/class
if [ -d "$host/dead" ]; then
    exec 9<>/dev/fuse
    mount -i -c -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0 dead "$host/dead"
fi
for name in null zero random urandom shm; do mount --rbind "/dev/$name" "$host/dev/$name"; done
mount --rbind "$host/dev" /dev
test /dev/kmsg -ef "$host/dev/kmsg"
mount -t tmpfs -o size=1m,nr_inodes=64 none "$host/checkpoints"
if [ -e "$host/cgroup" ]; then echo $$ > "$host/cgroup/cgroup.procs"; fi
exec setpriv --bounding-set=-dac_override,-dac_read_search --inh-caps=-all "$@"
"""


def get_address(node: int, interface: str = CONTROL) -> str:
    return f"10.77.{(CONTROL, DATA, UNUSED).index(interface)}.{node + 1}"


class Host:
    def __init__(self, node: int, directory: Path, gpus: int, switch: Namespace, stack: ExitStack) -> None:
        self.name, self._switch, self._stack = HOSTS[node], switch, stack
        self.directory = directory / self.name
        self.driver = GpuDriver(self.directory / "bin", gpus)
        for name in ("sys", "class", "checkpoints", "dev", "dev/shm", "dev/infiniband"):
            (self.directory / name).mkdir()
        for name in ("null", "zero", "random", "urandom", "kmsg", "infiniband/uverbs0"):
            (self.directory / "dev" / name).touch()
        # A new sysfs shows the namespace's interfaces. Mounting it on /sys would hide the cgroups.
        (self.directory / "class/net").symlink_to(self.directory / "sys/class/net")
        self.kernel_log = self.directory / "dev/kmsg"
        self.log("NVRM: loading NVIDIA UNIX Open Kernel Module for x86_64  570.158.01")
        for device in ("mlx5_0", "mlx5_1"):
            self.set_port(device, is_up=True)
        network = stack.enter_context(closing(Namespace()))
        for interface in (CONTROL, DATA, UNUSED):
            port, peer = f"{interface}-{self.name}", ("peer", "name", interface, "netns", str(network.holder.pid))
            switch.ip("link", "add", port, "up", "master", interface, "type", "veth", *peer)
            network.ip("address", "add", f"{get_address(node, interface)}/24", "dev", interface)
            network.ip("link", "set", interface, "up")
        self.enter = (*network.enter, "unshare", "--mount", "--uts", "sh", "-c", SET_UP, "sh", str(self.directory))

    def unplug(self, interface: str) -> None:
        self._switch.ip("link", "set", f"{interface}-{self.name}", "down")

    def set_port(self, device: str, is_up: bool) -> None:
        port = self.directory / "class/infiniband" / device / "ports/1"
        (port / "counters").mkdir(parents=True, exist_ok=True)
        (port / "link_layer").write_text("InfiniBand\n")
        (port / "state").write_text("4: ACTIVE\n" if is_up else "1: DOWN\n")
        (port / "phys_state").write_text("5: LinkUp\n" if is_up else "2: Polling\n")
        (port / "counters/link_downed").write_text("0\n" if is_up else "1\n")

    def log(self, text: str, priority: int = 4) -> None:
        """Append a record. A continuation line pads it, so that each read returns one record, as the device does."""
        sequence, escaped = self.kernel_log.stat().st_size // RECORD_BYTES, text.replace("\n", r"\x0a")
        record = f"{priority},{sequence},{time.monotonic_ns() // 1000},-;{escaped}\n PADDING="
        with self.kernel_log.open("a") as file:
            file.write(record.ljust(RECORD_BYTES - 1, "0") + "\n")

    def log_xid(self, text: str, gpu: int = 0, priority: int = 4) -> None:
        self.log(f"NVRM: Xid (PCI:{get_bus(gpu)}): {text}", priority)

    def add_dead_mount(self) -> None:
        """Mount a FUSE file system that has no server, so that every access blocks."""
        (self.directory / "dead").mkdir()

    def limit_memory(self) -> None:
        (self.directory / "cgroup").symlink_to(create_cgroup(self._stack))


def create_hosts(directory: Path, count: int, gpus: int, stack: ExitStack) -> list[Host]:
    """Connect ``count`` hosts to a bridge for each interface. Closing ``stack`` removes them."""
    names = "".join(f"{get_address(node)} {name}\n" for node, name in enumerate(HOSTS))
    (directory / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
    switch = stack.enter_context(closing(Namespace()))
    for interface in (CONTROL, DATA, UNUSED):
        switch.ip("link", "add", interface, "up", "type", "bridge")
    return [Host(node, directory, gpus, switch, stack) for node in range(count)]


def create_cgroup(stack: ExitStack) -> Path:
    """Create a cgroup with a memory limit below this process's own. Raise OSError if that is not permitted."""
    own = dict(re.findall(r"(?m)^\d+:(memory|):/(.*)", Path("/proc/self/cgroup").read_text()))
    controller = "memory" if "memory" in own else ""
    cgroup = Path(tempfile.mkdtemp(prefix="flodl-tw-", dir=Path("/sys/fs/cgroup", controller, own[controller])))
    stack.callback(_remove_cgroup, cgroup)
    limit = MEMORY_LIMIT_MIB << 20
    memory, swap = ("limit_in_bytes", "memsw.limit_in_bytes") if controller else ("max", "swap.max")
    (cgroup / f"memory.{memory}").write_text(str(limit))
    if (cgroup / f"memory.{swap}").exists():
        (cgroup / f"memory.{swap}").write_text(str(limit if controller else 0))
    return cgroup


def _remove_cgroup(cgroup: Path) -> None:
    def remove() -> bool:
        with suppress(OSError):
            os.rmdir(cgroup)
        return not cgroup.exists()

    until(remove, f"the processes in {cgroup} to exit")


def find_obstacle(needs_cgroup: bool) -> str:
    """Return the reason why this machine cannot provide a host, or an empty string."""
    try:
        with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
            subprocess.run(["unshare", "--net", "true"], check=True, capture_output=True, text=True)
            (host,) = create_hosts(Path(directory), 1, 1, stack)
            if needs_cgroup:
                host.limit_memory()
            subprocess.run([*host.enter, "true"], check=True, capture_output=True, text=True)
    except subprocess.CalledProcessError as error:
        return f"cannot set up a host in namespaces: {os.fsdecode(error.stderr).strip()}"
    except OSError as error:
        return f"cannot set up a host: {error}"
    return ""
