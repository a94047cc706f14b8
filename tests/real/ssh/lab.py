"""Hosts that run the real sshd, and a machine named ``head`` that can log in to them.

Each host has its own network, host name, mount and PID namespaces inside a ``Network``. All share one home directory.
The lab has its own ``/etc``, and so its own users. OpenSSH reads neither the machine's ``~/.ssh`` nor ``/etc/ssh``.
"""

import os
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path

from tests.support.network import ADD_HOST, BRIDGE_ADDRESS, PATH, SUBNET, Network, wait_until

TOOLS = ("ssh", "sshd", "ssh-keygen", "ip", "ss", "unshare", "nsenter")
SHELLS = {"trainer": "bash", "tcsh-user": "tcsh", "fish-user": "fish"}
"""Each user's login shell. All have UID 0, so the first is the one who runs commands on ``head``."""
SSHD_HELPERS = {"SshdSessionPath": "sshd-session", "SshdAuthPath": "sshd-auth"}
"""Since OpenSSH 9.8 and 10.0, sshd runs these programs. If its package is only unpacked, they are beside it."""
# A mount on /etc/passwd alone would vanish if the machine replaced that file, as useradd does.
ISOLATE = """
for path in /etc/alternatives /etc/ld.so.cache; do [ ! -e $path ] || cp -a $path etc; done
mount --bind etc /etc
mkdir /run/sshd .ssh
ssh-keygen -q -t ed25519 -N '' -f etc/host_key
ssh-keygen -q -t ed25519 -N '' -f .ssh/lab_key
"""
# The shell stays as PID 1, where it reaps orphans.
BOOT = 'hostname "$1"; eval "$2"; shift 2; "$@"; exit'


def find_missing_prerequisites(*tools):
    """Return the lab's prerequisites and the ``tools`` that this machine lacks."""
    return ["root"] * (os.geteuid() != 0) + [tool for tool in (*TOOLS, *tools) if not shutil.which(tool, path=PATH)]


class Lab(Network):
    """A context manager. The hosts in ``names`` resolve and have known keys, but each is off until it is booted."""

    def __init__(self, *names):
        self.addresses = {name: f"{SUBNET}.{number}" for number, name in enumerate(names, 2)}
        self._hosts_by_name = {}

    def __enter__(self):
        super().__enter__()
        try:
            self._write_files()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _write_files(self):
        home, self._sshd = self.directory, Path(shutil.which("sshd", path=PATH))
        self.work = home / "project" / "work"
        shutil.copytree(Path(__file__).parent / "programs", self.work)
        users = [f"{user}:*:0:0::{home}:{shutil.which(shell)}" for user, shell in SHELLS.items()]
        hosts = {"localhost": "127.0.0.1", "head": BRIDGE_ADDRESS, **self.addresses}
        helpers = {option: self._sshd.with_name(name) for option, name in SSHD_HELPERS.items()}
        files = {
            "passwd": [*users, "sshd:*:990:65534::/run/sshd:/bin/false"],
            "group": ["root:x:0:"],
            "protocols": ["tcp 6 TCP"],
            "hosts": [f"{address} {name}" for name, address in hosts.items()],
            "nsswitch.conf": ["passwd: files", "group: files", "hosts: files"],
            "sshd_config": [
                *(f"HostKey {home}/etc/host_key", "AuthorizedKeysFile .ssh/lab_key.pub", "PermitRootLogin yes"),
                *("PasswordAuthentication no", "StrictModes no", "PidFile none", "AddressFamily inet"),
                *(f"{option} {path}" for option, path in helpers.items() if path.exists()),
            ],
        }
        (home / "etc").mkdir()
        for name, lines in files.items():
            (home / "etc" / name).write_text("".join(f"{line}\n" for line in lines))
        self.run("sh", "-ec", ISOLATE)
        self.trust(*self.addresses)
        self.configure_ssh()
        # Give head its own host name. The shell also keeps a path to the lab's /proc open.
        head = self.spawn("unshare", "--uts", "sh", "-ec", "hostname head; echo ready; exec sleep infinity")
        head.wait_for("ready")
        self._on_head = ("nsenter", f"--uts=/proc/{head.pid}/ns/uts")
        self._proc = Path(f"/proc/{head.popen.pid}/root/proc")
        # The shell's command line is empty during its exec.
        self._own_pids = {int(name) for name in os.listdir(self._proc) if name.isdecimal()}

    def trust(self, *names):
        """Make these the only hosts in ``known_hosts``."""
        key = (self.directory / "etc/host_key.pub").read_text()
        (self.directory / ".ssh/known_hosts").write_text("".join(f"{name} {key}" for name in names))

    def configure_ssh(self, *lines):
        """Write ``~/.ssh/config``. It names the user's key, so a client that ignores the file cannot log in."""
        config = self.directory / ".ssh/config"
        config.write_text("\n".join([*lines, "Host *", "IdentityFile ~/.ssh/lab_key", ""]))
        config.chmod(0o600)

    def boot(self, name, *sshd_options, setup=""):
        """Start a host and wait for its sshd. The shell command ``setup`` can change the host's view of the files."""
        earlier = set(self._read_command_lines())
        self.run("sh", "-ec", f"{ADD_HOST}\nip neighbour flush to $2", "sh", name, self.addresses[name])
        unshare = ("unshare", "--uts", "--pid", "--kill-child", "--mount-proc")
        sshd = (self._sshd, "-D", "-e", "-f", "etc/sshd_config", *(f"-o{option}" for option in sshd_options))
        host = self.spawn(
            "nsenter", f"--net=/run/netns/{name}", *unshare, "sh", "-ec", BOOT, "init", name, setup, *sshd
        )
        host.wait_for("Server listening")
        self._hosts_by_name[name] = host
        self._own_pids |= {pid for pid, argv in self._read_command_lines().items() if BOOT in argv} - earlier

    def power_off(self, name):
        """Simulate a power failure. The link is removed first, so that peers see no closed connections."""
        host = self._hosts_by_name.pop(name)
        self.run("ip", "link", "delete", f"to-{name}")
        self.kill(host.pid)
        host.wait()
        self.run("ip", "netns", "delete", name)

    def begin_outage(self, name):
        """Drop a host's traffic at the switch. Unlike after ``pull_cable``, the host gets no local errors."""
        # A detached port would otherwise answer ARP for the bridge's address, and then accept the host's packets.
        self.run("ip", "link", "set", f"to-{name}", "arp", "off", "nomaster")

    def end_outage(self, name):
        self.run("ip", "link", "set", f"to-{name}", "master", "br0")

    def on(self, name):
        """Return the prefix that runs a command in a host's network, or on ``head``, in the working directory."""
        enter = self._on_head if name == "head" else ("nsenter", f"--net=/run/netns/{name}")
        return (*enter, "env", f"--chdir={self.work}")

    def list_processes(self):
        """Return the argv of each process by PID, except for the lab's own processes and those of sshd."""
        processes = self._read_command_lines().items()
        return {pid: argv for pid, argv in processes if pid not in self._own_pids and not argv[0].startswith("sshd")}

    def _read_command_lines(self):
        found = {}
        for name in filter(str.isdecimal, os.listdir(self._proc)):
            with suppress(OSError):
                # A zombie's is empty.
                if data := (self._proc / name / "cmdline").read_bytes():
                    found[int(name)] = os.fsdecode(data).removesuffix("\0").split("\0")
        return found

    def read_status(self, pid, field):
        """Return the first word of a field in ``/proc/PID/status``."""
        lines = (self._proc / str(pid) / "status").read_text().splitlines()
        return next(line.split()[1] for line in lines if line.startswith(f"{field}:"))

    def launch(self, *args, stdout=None, environ=None, wrapper=()):
        """Run ``flodl-tw launch`` on ``head``, as a foreground job of a new terminal."""
        prefix = self.directory / f"launcher-{len(self.processes)}"
        keyboard, terminal = os.openpty()
        self._cleanup.callback(os.close, keyboard)
        self._cleanup.callback(os.close, terminal)
        stdout, pid_file = stdout or prefix.with_suffix(".out"), prefix.with_suffix(".pid")
        shell = (sys.executable, "-IS", "shell.py", os.ttyname(terminal), stdout, pid_file)
        process = self.spawn(*self.on("head"), *shell, *wrapper, "flodl-tw", "launch", *args, environ=environ)
        pid = wait_until(lambda: pid_file.exists() and pid_file.read_text(), "the launcher's PID")
        return Launcher(self, process, int(pid), keyboard, stdout)


class Launcher:
    """A running ``flodl-tw launch``."""

    def __init__(self, lab, process, pid, keyboard, stdout_path):
        self._lab, self._process, self._keyboard, self._stdout_path = lab, process, keyboard, stdout_path
        self.pid, self.wait, self.wait_for = pid, process.wait, process.wait_for

    @property
    def stdout(self):
        return self._stdout_path.read_bytes()

    @property
    def stderr(self):
        return self._process.output

    @property
    def is_running(self):
        return self._process.popen.poll() is None

    def press_ctrl(self, letter):
        os.write(self._keyboard, bytes([ord(letter) - ord("@")]))

    def send_signal(self, number=signal.SIGTERM):
        self._lab.kill(self.pid, number)
