"""Starts jobs in a ``Lab`` under each launcher, and finds out what an outage does to them."""

import time
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace

from flodl_tw.core.outage import MAX_BACKOFF_SECS
from tests.real.outages.lab import Lab
from tests.support.network import wait_until

TOKEN = "5a" * 16
START_SECS = 240
"""Enough for a dozen jobs to import torch at once on a loaded machine."""
RECOVERY_SECS = MAX_BACKOFF_SECS + 60
"""The time that a job gets after an outage. TCP may not retransmit for most of it."""
WARM_UP_STEPS = 15
STATIC = "--nnodes=2 --node-rank={index} --master-addr=alder --master-port=29500"
C10D = "--rdzv-backend=c10d --rdzv-endpoint=alder:29500 --rdzv-id=7"
TLS_OPTIONS = "--tls-cert=pki/controller.pem --tls-key=pki/controller.key --tls-required"
CONTINUES = "continues"


@dataclass(frozen=True)
class Mode:
    """A way to run a job. Each host runs ``command``, and ``head`` runs a separate ``controller`` if there is one."""

    command: str
    controller: str = ""
    hosts: tuple[str, ...] = ("alder", "birch")
    spare: str = ""
    ranks_per_host: int = 1

    @property
    def leader(self):
        """The host with the controller, or with torchrun's store."""
        return "head" if self.controller else "alder"

    def add_options(self, options):
        """Return this mode with further options for ``launch``."""
        return replace(self, command=self.command.replace(" rank.py", f" {options} rank.py"))


def create_torchrun_mode(options):
    return Mode(f"{{python}} -m torch.distributed.run {options} rank.py")


def create_launch_mode(options, **fields):
    return Mode(f"flodl-tw launch {options} rank.py", **fields)


def create_controller_mode(options, join_options="", **fields):
    command = f"flodl-tw join head:29500 --token-file=token --nproc={{ranks}} {join_options} -- {{python}} rank.py"
    size = "--min-rank-start=2 --target-ranks=2"
    return Mode(command, f"flodl-tw controller --port=29500 --token-file=token {size} {options}", **fields)


DEFAULT = create_launch_mode(STATIC)
RESTARTS = create_launch_mode(f"--nnodes=2 --max-restarts=3 {C10D}")
ELASTIC = create_launch_mode(f"--nnodes=1:2 --max-restarts=3 {C10D}")
SPARE = replace(ELASTIC, spare="cedar")
TLS = create_controller_mode(f"--max-restarts=3 {TLS_OPTIONS} --store-admission=agent", "--tls-ca=pki/controller.pem")


class Job:
    """A job whose ranks run ``rank.py`` with ``arguments``."""

    def __init__(self, lab, mode, *arguments):
        self.lab = lab
        self.mode = mode
        self._arguments = arguments

    def start(self):
        """Start the job, and wait until it trains and its spare has joined."""
        lab, mode = self.lab, self.mode
        if mode.controller:
            self._start_controller()
        for host in mode.hosts:
            self.add_host(host)
        self._wait_for_start(lambda: all(len(lab.find_events("step", host=h)) > WARM_UP_STEPS for h in mode.hosts))
        if mode.spare:
            self.add_host(mode.spare).wait_for("as a spare", START_SECS)

    def _start_controller(self):
        token = self.lab.directory / "token"
        token.touch(0o600)
        token.write_text(TOKEN)
        if "--tls-cert" in self.mode.controller:
            self.lab.run("unshare", "--uts", "sh", "-ec", "hostname head; flodl-tw token --pki pki >/dev/null 2>&1")
        self.lab.start("head", *self.mode.controller.split()).wait_for("listening", START_SECS)

    def _wait_for_start(self, condition):
        wait_until(lambda: condition() or self._list_exited(), "the job to start", START_SECS)
        if exited := self._list_exited():
            raise RuntimeError(f"{exited[0]} exited before the outage")

    def _list_exited(self):
        return list(filter(self.lab.has_exited, self.lab.commands))

    def add_host(self, host):
        fields = {"python": self.lab.python, "index": int(host != "alder"), "ranks": self.mode.ranks_per_host}
        words = [word.format(**fields) for word in self.mode.command.split()]
        return self.lab.start(host, *words, *self._arguments)

    @property
    def has_restarted(self):
        return len(self.lab.find_events("start")) > len(self.mode.hosts) * self.mode.ranks_per_host

    def _list_complete_hosts(self, name):
        """Return the hosts of the latest world if all of its ranks have recorded this event, or else an empty list."""
        starts = self.lab.find_events("start")
        ranks = starts[-starts[-1].world_size :]
        is_complete = all(self.lab.find_events(name, pid=rank.pid) for rank in ranks)
        return sorted({rank.host for rank in ranks}) if is_complete else []

    def _wait_for_world(self, name):
        """Return the hosts of a world that has recorded this event, or an empty list if the job ends or hangs."""
        with suppress(TimeoutError):
            wait_until(
                lambda: self._list_complete_hosts(name) or self.lab.has_exited(self.mode.leader), name, RECOVERY_SECS
            )
        return self._list_complete_hosts(name)

    def finish(self):
        """Let the ranks finish. Return their hosts if those and the leader exit with 0, or else an empty list."""
        self.lab.order("finish")
        hosts = self._wait_for_world("done")
        processes = [self.lab.commands[host].popen for host in (*hosts, self.mode.leader)]

        def has_ended():
            statuses = [process.poll() for process in processes]
            return any(statuses) or None not in statuses

        with suppress(TimeoutError):
            wait_until(lambda: not hosts or has_ended(), "the launchers to exit", RECOVERY_SECS)
        return hosts if all(process.poll() == 0 for process in processes) else []

    def wait_out(self, secs):
        """Wait for the end of an outage that has just begun, and for the timeouts that it may have started."""
        deadline = time.monotonic() + max(35, secs + 10)
        while time.monotonic() < deadline and not self.lab.has_exited(self.mode.leader):
            time.sleep(0.5)

    def find_outcome(self):
        """Make the ranks use the store and then finish. Return a phrase that says what became of the job."""
        self.lab.order("group")
        if not self._wait_for_world("group"):
            if self.lab.has_exited(self.mode.leader):
                return "fails"
            return "loses a host, and waits" if self._list_exited() else "hangs"
        if not (hosts := self.finish()):
            return "fails at the end"
        if not self.has_restarted:
            return CONTINUES
        return "restarts" if hosts == sorted(self.mode.hosts) else "restarts without the host"


def measure_outage(python, mode, networks, secs, start_lock=None):
    """Cut birch off in a new job. Return the outcome and the logs. ``start_lock`` is held while the job starts."""
    with Lab(python) as lab:
        job = Job(lab, mode)
        try:
            with start_lock or nullcontext():
                job.start()
            lab.cut_off("birch", networks, secs)
            job.wait_out(secs)
            outcome = job.find_outcome()
        except Exception as error:
            outcome = f"error: {error}"
        return outcome, lab.format_logs()
