"""Starts and observes the processes of one job."""

import json
import os
import signal
import sys
import time
from collections import namedtuple
from contextlib import closing, suppress
from dataclasses import astuple
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.loopback.agents import children_of, kill_all, script, start_ticks
from tests.loopback.forking import spawn, start_server
from tests.loopback.process import LOOPBACK, TWISTD_MODULES, WAIT, until
from tests.real.chaos import rank
from tests.real.chaos.network import CONTROLLER_ADDRESS, Network
from tests.support.fake_packages import PACKAGES
from tests.support.ports import free_port

Record = namedtuple("Record", "time node world event rank size pid")


def start_fork_server():
    return start_server(*TWISTD_MODULES)


def wait_for(condition, seconds=WAIT):
    """Return the first truthy value of ``condition``, or None on timeout."""
    with suppress(AssertionError):
        return until(condition, "a condition", seconds)
    return None


def list_descendants(pid):
    return [each for child in children_of(pid) for each in (child, *list_descendants(child))]


def read_lines(path):
    """Return the complete lines of a file that may still be written."""
    return path.read_text().split("\n")[:-1] if path.exists() else []


class Process:
    """A flodl-tw command. ``wrapper`` is a command prefix, such as ``nsenter``."""

    def __init__(self, job, name, arguments, wrapper):
        self.name, self.stop_signal = name, None
        self._log = job.directory / f"{name}.log"
        argv = [*wrapper, sys.executable, script("flodl-tw"), *arguments]
        server = None if wrapper else start_fork_server()
        job.log(f"start {name}: {' '.join(arguments)}")
        self.process = spawn(argv, server, cwd=job.directory, env=job.environ, stdout=self._log, stderr=self._log)

    @property
    def status(self):
        """The exit status as a shell reports it, or None."""
        code = self.process.poll()
        return 128 - code if code is not None and code < 0 else code

    @property
    def has_exited(self):
        return self.status is not None

    @property
    def log(self):
        return self._log.read_text(errors="replace")

    def stop(self, number):
        if not self.has_exited:
            self.stop_signal = number
            self.process.send_signal(number)


class Node(Process):
    def __init__(self, job, host, size, node_rank, wrapper):
        self.host, self.size, self.node_rank, self._job = host, size, node_rank, job
        self.had_ranks_when_stopped = False
        self.failed_codes_when_stopped = set()
        self.is_lost_in_outage = False
        name, options = f"{host}-{len(job.nodes)}", job.options
        self.machine = None
        if job.network:
            has_controller = not (options.has_separate_controller or job.nodes)
            self.machine = job.network.controller_machine if has_controller else job.network.add_machine()
            wrapper = self.machine.enter
        flags = f"--token-file token --host {host}".split()
        flags += [] if options.stop_grace is None else [f"--stop-grace={options.stop_grace}"]
        flags += ["--warm-restart"] if options.is_warm else []
        flags += [] if node_rank is None else [f"--node-rank={node_rank}"]
        flags += [f"--health-check=sleep {options.health_check_secs}"] if options.health_check_secs else []
        if options.command == "join":
            flags += [job.endpoint, f"--nproc={size}", "--", sys.executable]
        else:
            conf = f"join_timeout={options.join_timeout},last_call_timeout=1"
            if not options.has_separate_controller:
                conf += f",is_host={int(not job.nodes)}"
            flags += [f"--rdzv-endpoint={job.endpoint}", "--rdzv-id=chaos", f"--rdzv-conf={conf}"]
            flags += [f"--nnodes={options.min_size}:{options.max_size}", f"--nproc-per-node={size}"]
            flags += build_policy_flags(options)
        program = [rank.__file__, name, *map(str, astuple(job.behavior))]
        super().__init__(job, name, [options.command, *flags, *program], wrapper)

    def stop(self, number):
        if "flodl-tw: stopping the job: " in self.log:
            self.failed_codes_when_stopped.add(1)
        super().stop(number)
        self.had_ranks_when_stopped = bool(self._job.find_ranks(self))
        latest = {each.world for each in self._job.read_records("started", self)[-1:]}
        for kind, code in (("crashed", 3), ("lost-peer", 1)):
            if any(each.world in latest for each in self._job.read_records(kind, self)):
                self.failed_codes_when_stopped.add(code)

    @property
    def has_joined(self):
        return f"joined {self._job.endpoint}" in self.log

    @property
    def was_refused(self):
        return self.has_exited and not self.has_joined

    @property
    def has_reply(self):
        """Whether the controller has admitted the node, refused it, or made it wait."""
        return self.has_exited or self.has_joined or "waiting up to" in self.log


def build_policy_flags(options):
    flags = f"--restart-backoff 0 --max-restarts {options.max_restarts} --rank-multiple {options.rank_multiple}".split()
    has_outage_timeout = options.timeout_scale and not options.resume_timeout
    flags += [f"--outage-timeout={options.outage_timeout}"] if has_outage_timeout else []
    return flags + ([f"--max-preemptions={options.max_preemptions}"] if options.max_preemptions else [])


def build_controller_flags(options):
    flags = f"--rejoin-timeout 1 --max-join-timeout 150 --resume-timeout {options.resume_timeout}"
    if options.command == "launch":
        flags += " --join-timeout 1 --grow-after 1"
    else:
        flags += f" --join-timeout {options.first_window_secs}"
        flags += f" --target-ranks {sum(options.hosts)} --min-rank-start {options.min_size}"
        if options.can_grow:
            flags += f" --max-ranks {options.max_size} --grow-after 1"
        elif options.max_restarts:
            flags += f" --spare-ranks {sum(options.late_hosts)}"
    return flags.split() + build_policy_flags(options)


class Job:
    """A job whose logs, rank records and ``timeline`` are in ``directory``."""

    def __init__(self, directory, options, behavior, address=LOOPBACK):
        self.directory, self.options, self.behavior = Path(directory).resolve(), options, behavior
        self.network = Network() if options.timeout_scale else None
        self.address = CONTROLLER_ADDRESS if self.network else address
        self.port = free_port()
        self.endpoint = f"{self.address}:{self.port}"
        self.nodes, self.controllers = [], []
        self.earlier_members = []
        self.reconnected_at = None
        """The nodes that had joined before the current controller started."""
        self._has_trained_before_restart = False
        self._token = os.urandom(16).hex()
        (self.directory / "token").touch(0o600)
        (self.directory / "token").write_text(self._token)
        (self.directory / "alive").mkdir()
        self.environ = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "LOGLEVEL": "INFO",
        }
        if options.resume_timeout:
            self.environ["FLODL_TW_MASTER_ADDR"] = "rank0"
        if options.timeout_scale:
            self.environ["FLODL_NET_TIMEOUT_SCALE"] = str(options.timeout_scale)
        if options.is_warm or options.has_collectives:
            self.environ["PYTHONPATH"] = str(self.directory / "site")
            for name, text in PACKAGES.items():
                path = self.directory / "site" / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text)

    def log(self, line):
        with open(self.directory / "timeline", "a") as file:
            file.write(f"{time.time():.3f} {line}\n")

    def start(self):
        """Start the controller, the hosts of the first world, and then the late hosts."""
        if self.options.has_separate_controller:
            self.start_controller()
        for index, size in enumerate(self.options.hosts):
            self.start_node(f"host{index}", size, index if self.options.has_node_ranks else None)
        self.wait_for_replies()
        for index, size in enumerate(self.options.late_hosts):
            self.start_node(f"late{index}", size)
        self.wait_for_replies()

    def wait_for_replies(self):
        wait_for(lambda: self.has_ended or all(node.has_reply for node in self.nodes))

    def start_controller(self, wrapper=()):
        name = f"controller-{len(self.controllers)}"
        if self.network:
            wrapper = self.network.controller_machine.enter
        flags = f"--interface {self.address} --port {self.port} --port-file {name}.port --event-log {name}.events"
        flags += " --token-file token --state-dir state"
        self.earlier_members = [node for node in self.nodes if node.has_joined]
        self._has_trained_before_restart = bool(self.read_records())
        process = Process(self, name, ["controller", *flags.split(), *build_controller_flags(self.options)], wrapper)
        self.controllers.append(process)
        until(lambda: (self.directory / f"{name}.port").exists() or process.has_exited, "the controller to listen")

    def start_node(self, host, size=1, node_rank=None, wrapper=()):
        self.nodes.append(Node(self, host, size, node_rank, wrapper))
        return self.nodes[-1]

    def finish(self):
        """Let the current world, or the next complete one, finish its work."""
        self.log("finish")
        (self.directory / "finish").touch()

    def post(self, path, **body):
        """Send an operator's request, and return whether it was accepted."""
        with suppress(OSError, HTTPException), closing(HTTPConnection(self.endpoint, timeout=WAIT)) as connection:
            if self.network:
                connection.sock = self.network.controller_machine.connect(self.port)
                connection.sock.settimeout(WAIT)
            connection.request("POST", path, json.dumps(body), {"Authorization": f"Bearer {self._token}"})
            response = connection.getresponse()
            self.log(f"POST {path}: {response.status} {response.read()}")
            assert response.status < 300 or response.status in (409, 503), f"POST {path}: {response.status}"
            return response.status < 300
        return False

    def cut_off(self, machine, outage):
        """Drop a machine's packets, and block the ranks whose peers are beyond it if the outage does so."""
        self.log(f"cut off {machine.address}: {outage}")
        (self.directory / "outage").touch()
        if outage.blocks_ranks:
            (self.directory / "partition").write_text(" ".join(n.name for n in self.nodes if n.machine is machine))
        self.network.cut_off(machine, outage.direction)

    def reconnect(self):
        self.reconnected_at = time.time()
        self.network.reconnect()
        (self.directory / "partition").unlink(missing_ok=True)
        self.log("reconnect")

    def power_off(self, node):
        """Drop the packets of a node's machine for good, and kill its agent, its guardian and its ranks."""
        self.log(f"power off {node.name}")
        self.network.unplug(node.machine)
        if node.has_exited:
            return
        descendants = {pid: start_ticks(pid) for pid in list_descendants(node.process.pid)}
        if node.stop_signal:
            # The agent may be about to exit because of that signal.
            node.failed_codes_when_stopped.add(128 + node.stop_signal)
        node.stop(signal.SIGKILL)
        kill_all(descendants)

    def signal_ranks(self, ranks, number):
        for record in ranks:
            with suppress(OSError):
                # The PID of a rank that has exited may have been reused.
                if os.readlink(f"/proc/{record.pid}/cwd") == str(self.directory):
                    os.kill(record.pid, number)

    def close(self):
        for each in (*self.nodes, *self.controllers):
            each.process.kill()
            each.process.wait()
        self.signal_ranks(self.find_ranks(), signal.SIGKILL)
        if self.network:
            self.network.close()

    @property
    def controller(self):
        """The process that contains the current controller."""
        return self.controllers[-1] if self.options.has_separate_controller else self.nodes[0]

    @property
    def has_new_run(self):
        """Whether a restarted controller found no run to resume, as when its predecessor had just ended the run."""
        if not self._has_trained_before_restart:
            return False
        kinds = {event["event"] for event in self.read_events()}
        return "window-opened" in kinds and "run-resumed" not in kinds

    @property
    def has_ended(self):
        return self.controller.has_exited or self.has_new_run

    @property
    def is_training(self):
        """Whether all ranks of a world are running, on nodes that were not stopped or lost."""
        healthy = {node.name for node in self.nodes if not (node.stop_signal or node.is_lost_in_outage)}
        return has_complete_world([record for record in self.find_ranks() if record.node in healthy])

    @property
    def is_work_done(self):
        return has_complete_world(self.read_records("finished"))

    def has_finished(self, node):
        """Return whether all ranks of the node's last world finished their work."""
        started = self.read_records("started", node)
        return sum(record.world == started[-1].world for record in self.read_records("finished", node)) == node.size

    def list_worlds(self):
        return {record.world for record in self.read_records()}

    def read_events(self):
        """Return the current controller's events. ``launch`` has no ``--event-log``, but its run history has them."""
        paths = [self.directory / f"{self.controller.name}.events"]
        if not self.options.has_separate_controller:
            paths = self.directory.glob(".local/state/flodl-tw/jobs/*/runs/*.jsonl")
        return [json.loads(line) for path in paths for line in read_lines(path)]

    def read_records(self, event="started", node=None):
        rows = map(str.split, read_lines(self.directory / "records"))
        records = [Record(*row[:4], *map(int, row[4:])) for row in rows if row[3] == event]
        return [record for record in records if node is None or record.node == node.name]

    def find_ranks(self, node=None):
        """Return the start records of the running ranks."""
        started = self.read_records("started", node)
        return [each for each in started if rank.is_locked(f"{self.directory}/alive/{each.world}.{each.rank}")]


def has_complete_world(records):
    return any(len({peer.rank for peer in records if peer.world == each.world}) == each.size for each in records)
