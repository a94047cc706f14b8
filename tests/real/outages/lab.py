"""Hosts with a control network on eth0 and a training network on ib0, and the faults that cut them off.

Each network is a bridge inside a ``Network``. An outage drops frames on the bridge, so no sender gets a local error.
"""

import json
import os
import shutil
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

from flodl_tw.core.tokens import USER_TOKEN_NAME
from tests.support.network import SUBNET, Network

HOSTS = ("alder", "birch", "cedar", "head")
TRAINING_SUBNET = "10.9.1"
CONTROL = ("control",)
ALL = ("control", "training")
SET_UP = """
mount --bind hosts /etc/hosts
ip link add name br1 up type bridge
nft -f - <<END
table bridge lab {
    set senders { type ifname; flags timeout; }
    set receivers { type ifname; flags timeout; }
    chain outage { type filter hook forward priority 0; iifname @senders drop; oifname @receivers drop; }
}
END
"""
ADD_TRAINING_LINK = """
ip link add name ib-$1 master br1 up type veth peer name ib0 netns $1
ip -n $1 address add $2/24 dev ib0
ip -n $1 link set ib0 up
mkdir $1
"""
PORT_PREFIXES = {"control": "to", "training": "ib"}
# The outer shell stays, because nsenter stops itself if its own child is frozen.
BOOT = """hostname $0; sh -c 'echo $$ >$0/pid; exec "$@"' $0 "$@"; exit"""


class Lab(Network):
    """A context manager. Each host runs one command, and all share a working directory that holds ``rank.py``.

    ``python`` runs the ranks. Every command gets the variables in ``environ``.
    """

    def __init__(self, python=sys.executable, **environ):
        self.python = str(python)
        self.commands = {}
        self._variables = {"PYTHON_EXEC": self.python, "GLOO_SOCKET_IFNAME": "ib0", "OMP_NUM_THREADS": "1", **environ}
        self._events = []
        self._unread = b""
        self._faults = []

    def __enter__(self):
        super().__enter__()
        try:
            self._set_up()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _set_up(self):
        addresses = [f"{SUBNET}.{number} {host}\n" for number, host in enumerate(HOSTS, 2)]
        (self.directory / "hosts").write_text("".join(["127.0.0.1 localhost\n", *addresses]))
        shutil.copy(Path(__file__).with_name("rank.py"), self.directory)
        self._event_file = self._cleanup.enter_context((self.directory / "events").open("w+b", buffering=0))
        self.run("sh", "-ec", SET_UP)
        for number, host in enumerate(HOSTS, 2):
            self.add_host(host)
            self.run("sh", "-ec", ADD_TRAINING_LINK, "sh", host, f"{TRAINING_SUBNET}.{number}")
        # This process keeps a path to the lab's /proc open.
        self._proc = Path(f"/proc/{self.spawn('sleep', 'infinity').popen.pid}/root/proc")

    def start(self, host, *argv):
        """Start the host's command."""
        home = str(self.directory / host)
        # The hosts have separate homes, each with a copy of the user's token.
        token_file = Path(home, USER_TOKEN_NAME)
        token_file.parent.mkdir(exist_ok=True)
        token_file.touch(0o600)
        token_file.write_text("5a" * 16)
        environ = {**self._variables, "HOME": home, "TMPDIR": home}
        self.commands[host] = self.spawn("unshare", "--uts", "sh", "-c", BOOT, host, *argv, host=host, environ=environ)
        return self.commands[host]

    def has_exited(self, host):
        return self.commands[host].popen.poll() is not None

    def send_signal(self, host, number):
        """Signal the host's command, but none of its children."""
        self._note(f"{number.name} to {host}")
        self.kill(int((self.directory / host / "pid").read_text()), number)

    def cut_off(self, host, networks=ALL, secs=None, directions=("senders", "receivers")):
        """Drop a host's frames. The kernel ends the outage after ``secs``, so that load cannot make it longer."""
        timeout = "" if secs is None else f" timeout {secs}s"
        ports = ", ".join(f'"{PORT_PREFIXES[network]}-{host}"{timeout}' for network in networks)
        self.run("nft", "; ".join(f"add element bridge lab {name} {{ {ports} }}" for name in directions))
        self._note(f"{host} is cut off from {' and '.join(networks)}{timeout}")

    def reconnect(self):
        """End all outages."""
        self.run("nft", "flush set bridge lab senders; flush set bridge lab receivers")
        self._note("the network returns")

    def set_interfaces(self, host, state):
        """Set both of a host's interfaces ``up`` or ``down``."""
        for interface in ("eth0", "ib0"):
            self.run("ip", "-n", host, "link", "set", interface, state)
        self._note(f"the interfaces of {host} are {state}")

    def power_off(self, host):
        """Kill a host's processes, without letting its peers see the closed connections."""
        self.cut_off(host)
        pids = set(self.run("ip", "netns", "pids", host).split()) - {str(self.commands[host].pid)}
        # The first signal keeps the guardian from reacting to its agent's death.
        for number in (signal.SIGSTOP, signal.SIGKILL):
            self.run("sh", "-c", f'kill -{number:d} "$@" 2>/dev/null', "sh", *pids, check=False)
        self._note(f"{host} has lost power")

    def stand_still(self, host, secs):
        """Stop a host's processes and drop its frames for ``secs``, as the pause of a virtual machine does."""
        pids = set(self.run("ip", "netns", "pids", host).split()) - {str(self.commands[host].pid)}
        self.run("sh", "-c", 'kill -STOP "$@"', "sh", *pids)
        self.cut_off(host)
        time.sleep(secs)
        self.reconnect()
        self.run("sh", "-c", 'kill -CONT "$@"', "sh", *pids)

    def order(self, name):
        """Create one of the files that ``rank.py`` looks for."""
        self._note(f"order {name}")
        (self.directory / name).touch()

    def find_events(self, name=None, **fields):
        """Return the ranks' matching events, oldest first."""
        *lines, self._unread = (self._unread + self._event_file.read()).split(b"\n")
        self._events += map(json.loads, lines)
        wanted = (fields if name is None else {"name": name, **fields}).items()
        return [SimpleNamespace(**event) for event in self._events if wanted <= event.items()]

    def read_state(self, pid):
        """Return a process's state letter, such as ``T`` if it is stopped, or None if it has exited."""
        with suppress(OSError):
            state = (self._proc / str(pid) / "stat").read_text().rpartition(")")[2].split()[0]
            return None if state == "Z" else state
        return None

    def _note(self, text):
        self._faults.append((time.monotonic(), text))

    def format_logs(self):
        """Return the consoles, and a timeline of the faults and the ranks' events."""
        events = self.find_events()
        last_steps = {event.pid: event for event in events if event.name == "step"}
        shown = [*(event for event in events if event.name != "step"), *last_steps.values()]
        entries = [(event.time, f"{event.name} on {event.host} in round {event.round}") for event in shown]
        offset = time.time() - time.monotonic()
        timeline = [
            f"{time.strftime('%T', time.localtime(at + offset))} {text}" for at, text in sorted(self._faults + entries)
        ]
        return "\n".join([super().format_logs(), f"--- timeline, at a load of {os.getloadavg()[0]:.1f}", *timeline])
