"""Machines in private network namespaces, joined by a bridge that can drop their packets. They need no root."""

import shutil
import socket
import subprocess
import sys
from collections import namedtuple
from contextlib import ExitStack, closing
from functools import cache
from pathlib import Path

SUBNET = "10.26.0"
CONTROLLER_ADDRESS = f"{SUBNET}.1"
TOOLS = ("unshare", "nsenter", "ip", "nft")
# A drop on the machine itself would give the sender an error, which no real outage does.
SWITCH = """
ip link add switch up type bridge
nft 'add table bridge chaos; add chain bridge chaos outage { type filter hook forward priority 0; }'
nft 'add chain bridge chaos power { type filter hook forward priority 0; }'
"""
DROPPED_FIELDS = {"both": ("saddr", "daddr"), "outbound": ("saddr",), "inbound": ("daddr",)}
SEND_SOCKET = "import socket; s = socket.socket(); socket.send_fds(socket.socket(fileno=0), [b'.'], [s.fileno()])"
ESTABLISHED = "01"
IPV4_ENDPOINT_CHARS = len("0100007F:0050")
"""In ``/proc/net/tcp6``, a mapped IPv4 address has a prefix before these characters."""
EMPTY_QUEUES = "00000000:00000000"

Connection = namedtuple("Connection", "is_answered is_drained")
"""Whether the peer has answered every transmission, and whether no data is unacknowledged or unread."""


class NetworkError(Exception):
    """A namespace could not be created or configured."""


@cache
def find_skip_reason():
    """Return why this machine cannot drop packets, or an empty string."""
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        return f"PATH lacks {', '.join(missing)}; install util-linux, iproute2 and nftables"
    try:
        with closing(Network()) as network:
            network.cut_off(network.controller_machine)
    except NetworkError as error:
        return f"{error}; this needs user namespaces, veth and bridge devices, and nftables"
    return ""


class Namespace:
    """A network namespace that lasts as long as an idle process. ``enter`` is a command prefix."""

    def __init__(self, stack, *unshare):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        holder = stack.enter_context(subprocess.Popen([*unshare, "sh", "-c", "echo; exec cat"], text=True, **pipes))
        if not holder.stdout.readline():
            raise NetworkError(f"cannot create a network namespace: {holder.stderr.read().strip()}")
        self.pid = holder.pid
        self.enter = ("nsenter", f"--target={self.pid}", "--user", "--net", "--preserve-credentials")

    def run(self, script):
        result = subprocess.run([*self.enter, "sh", "-ec", script], capture_output=True, text=True)
        if result.returncode:
            raise NetworkError(f"cannot configure a network namespace: {' '.join(result.stderr.split())}")


class Machine(Namespace):
    def __init__(self, stack, switch, number):
        super().__init__(stack, *switch.enter, "unshare", "--net")
        self.address = f"{SUBNET}.{number}"
        switch.run(f"ip link add port{number} up master switch type veth peer name eth0 netns {self.pid}")
        self.run(f"ip address add {self.address}/24 dev eth0; ip link set eth0 up; ip link set lo up")

    def connect(self, port):
        """Return a connection from this machine to one of its own ports."""
        near, far = socket.socketpair()
        with near, far:
            subprocess.run([*self.enter, sys.executable, "-IS", "-c", SEND_SOCKET], stdin=far, check=True)
            sock = socket.socket(fileno=socket.recv_fds(near, 1, 1)[1][0])
        try:
            sock.connect((self.address, port))
        except OSError:
            sock.close()
            raise
        return sock

    def read_connections(self):
        """Map the local and remote endpoint of each connection to its state."""
        connections = {}
        for table in Path(f"/proc/{self.pid}/net").glob("tcp*"):
            rows = table.read_text().splitlines()[1:]
            for _, local, remote, state, queues, _, retransmits, _, probes, *_ in map(str.split, rows):
                if state == ESTABLISHED:
                    endpoints = local[-IPV4_ENDPOINT_CHARS:], remote[-IPV4_ENDPOINT_CHARS:]
                    is_answered = not (int(retransmits, 16) or int(probes))
                    connections[endpoints] = Connection(is_answered, queues == EMPTY_QUEUES)
        return connections


class Network:
    def __init__(self):
        self._count = 1
        with ExitStack() as stack:
            self._switch = Namespace(stack, "unshare", "--map-root-user", "--net")
            self._switch.run(SWITCH)
            self.controller_machine = Machine(stack, self._switch, 1)
            self._stack = stack.pop_all()

    def add_machine(self):
        self._count += 1
        return Machine(self._stack, self._switch, self._count)

    def cut_off(self, machine, direction="both"):
        self._drop("outage", machine, direction)

    def unplug(self, machine):
        """Drop all of the machine's packets, even after ``reconnect``."""
        self._drop("power", machine, "both")

    def _drop(self, chain, machine, direction):
        rules = (
            f"add rule bridge chaos {chain} ip {field} {machine.address} drop" for field in DROPPED_FIELDS[direction]
        )
        self._switch.run(f"nft '{'; '.join(rules)}'")

    def reconnect(self):
        self._switch.run("nft flush chain bridge chaos outage")

    def has_contact(self, machine):
        """Return whether the machine is connected to the controller's, and neither side is waiting for a reply."""
        ends = self._read_both_ends(machine)
        return bool(ends) and all(end and end.is_answered for end in ends)

    def is_drained(self, machine):
        """Return whether the machine is connected to the controller's, and each side has read all the other's data."""
        ends = self._read_both_ends(machine)
        return bool(ends) and all(end and end.is_drained for end in ends)

    def _read_both_ends(self, machine):
        """Return both ends of each of the machine's connections. An end that the controller's machine lacks is None."""
        near = machine.read_connections()
        far = self.controller_machine.read_connections()
        return [*near.values(), *(far.get((remote, local)) for local, remote in near)]

    def close(self):
        self._stack.close()
