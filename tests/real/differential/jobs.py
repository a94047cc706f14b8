"""Runs a case under one launcher, and collects what its ranks and its caller observe."""

from __future__ import annotations

import fcntl
import json
import os
import re
import resource
import shlex
import signal
import struct
import subprocess
import sys
import termios
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.loopback.process import alive, until
from tests.real.differential import cases
from tests.support.ports import free_port

TIMEOUT_SECS = 300
IGNORED_SECS = 0.5
"""How long a launcher has to react to a signal that it is expected to ignore."""
STDIN = b"first line\n\xff\x00 unfinished"
ERROR_FILE = "launcher-error.json"
RECORDER = Path(__file__).with_name("recorder.py")
TORCHRUN = "import gc; gc.disable(); from torch.distributed.run import main; gc.freeze(); gc.enable(); main()"
"""torchrun's entry point. Pausing the garbage collector only shortens the import."""
TAG = re.compile(rb"@(\d+\.\d+)\.(out|err) ")
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
LOG_FILE = re.compile(
    r"attempt_(?P<attempt>\d+)/(?P<local>\d+)/std(?P<stream>out|err)\.log$"
    r"|rank\.(?P<rank>\d+)(\.round-(?P<round>\d+))?\.(?P<extension>out|err)$"
)


class Node:
    """One launcher process, with its own working directory and standard streams."""

    def __init__(self, job, index):
        self.case, self.directory = job.case, job.directory / f"node{index}"
        self._cleanup = job.cleanup
        self._readers, self._output = {}, defaultdict(bytes)
        # Nodes that torchrun orders arbitrarily must be alike.
        node = 0 if self.case.rendezvous == "two c10d" else index
        self._fields = {"port": job.port, "node": node, "nodes": self.case.nodes, "python": job.python}
        self._fields["dir"] = self.directory
        self._create_files()
        with ExitStack() as child_ends:
            stdout = self._open_output("stdout", child_ends)
            self.process = subprocess.Popen(
                [*job.command, *self._build_arguments()],
                cwd=self.directory,
                env=self._build_environ(),
                stdin=self._open_input(child_ends),
                stdout=stdout,
                stderr=stdout if self.case.is_merged else self._open_output("stderr", child_ends),
                pass_fds=[self._open_pipe(child_ends)] if self.case.state == "descriptors" else [],
                start_new_session=True,
                preexec_fn=self._set_inherited_state,  # noqa: PLW1509  It takes no lock.
            )
        self._cleanup.callback(self.process.wait)
        self._cleanup.callback(self.process.kill)

    def _expand(self, text):
        return re.sub(r"(?<!\$){(\w+)}", lambda match: str(self._fields[match[1]]), text)

    def _create_files(self):
        for name in ("site", "home", "tmp"):
            (self.directory / name).mkdir(parents=True)
        for name, text in cases.SCRIPTS.items():
            (self.directory / name).write_text(self._expand(text))
        (self.directory / RECORDER.name).write_text(f"#!{self._fields['python']}\n{RECORDER.read_text()}")
        (self.directory / RECORDER.name).chmod(0o755)

    def _build_arguments(self):
        case = self.case
        options = [cases.RENDEZVOUS[case.rendezvous], cases.RANKS[case.ranks], cases.LOGS[case.logs]]
        options += ["--max-restarts 2"] * (case.ending == "restart")
        words = shlex.split(" ".join([*options, cases.PROGRAMS[case.program]]))
        return [*map(self._expand, words), *cases.ARGUMENTS[case.arguments]]

    def _build_environ(self):
        case = self.case
        environ = {"PATH": os.defpath, "HOME": "{dir}/home", "TMPDIR": "{dir}/tmp", "PYTHON_EXEC": "{python}"}
        environ |= {"TORCHELASTIC_ERROR_FILE": f"{{dir}}/{ERROR_FILE}"}
        environ |= cases.SCHEDULERS[case.scheduler] | cases.GPU_MASKS[case.gpus]
        environ |= cases.PYTHON_SETTINGS[case.python] | cases.VARIABLES[case.variables]
        environ |= cases.KUBEFLOW if case.rendezvous == "two kubeflow" else {}
        return {name: self._expand(value) for name, value in environ.items()}

    def _set_inherited_state(self):
        for name in self.case.ignored_signals:
            signal.signal(signal.Signals[name], signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if self.case.state == "blocked signals":
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
        if self.case.state == "limits":
            for limit, soft in ((resource.RLIMIT_NOFILE, 500), (resource.RLIMIT_STACK, 4 << 20)):
                resource.setrlimit(limit, (soft, resource.getrlimit(limit)[1]))
            os.umask(0o027)
            os.nice(1)
            os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
        if self.case.stdin == "closed":
            os.close(0)
        if self.case.stdin == "terminal":
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    def _open_pipe(self, child_ends):
        reader, writer = os.pipe()
        child_ends.callback(os.close, reader)
        os.write(writer, STDIN)
        os.close(writer)
        return reader

    def _open_terminal(self, child_ends):
        console, terminal = os.openpty()
        self._cleanup.callback(os.close, console)
        child_ends.callback(os.close, terminal)
        fcntl.ioctl(console, termios.TIOCSWINSZ, struct.pack("4H", 24, 91, 0, 0))
        return console, terminal

    def _open_input(self, child_ends):
        if self.case.stdin == "pipe":
            return self._open_pipe(child_ends)
        if self.case.stdin == "terminal":
            return self._open_terminal(child_ends)[1]
        if self.case.stdin == "file":
            (path := self.directory.with_suffix(".stdin")).write_bytes(STDIN)
            return child_ends.enter_context(path.open("rb"))
        return subprocess.DEVNULL

    def _open_output(self, name, child_ends):
        if self.case.stdout == "terminal":
            reader, writer = self._open_terminal(child_ends)
        else:
            if self.case.stdout.endswith("pipe"):
                reader, writer = os.pipe()
            else:
                path = self.directory.with_suffix(f".{name}")
                writer, reader = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND), os.open(path, os.O_RDONLY)
            self._cleanup.callback(os.close, reader)
            child_ends.callback(os.close, writer)
        os.set_blocking(reader, False)
        self._readers[name] = reader
        return writer

    def read_output(self):
        """Return all that has been written to each stream so far."""
        for name, reader in self._readers.items():
            with suppress(OSError):
                while data := os.read(reader, 1 << 16):
                    self._output[name] += data
        return self._output

    @property
    def is_idle(self):
        """Whether all of the launcher's threads are asleep, so that it has finished starting and copying output."""
        try:
            threads = [path.read_text() for path in Path(f"/proc/{self.process.pid}/task").glob("*/stat")]
        except OSError:
            return False
        return all(stat.rpartition(")")[2].split()[0] == "S" for stat in threads)


class Job:
    """A case under one launcher. ``python`` has torch, and runs the ranks."""

    def __init__(self, case, launcher, python, directory):
        self.case, self.python, self.directory, self.port = case, python, directory, free_port()
        self.is_torchrun = launcher == "torchrun"
        flodl_tw = Path(sys.executable).with_name("flodl-tw")
        self.command = [python, "-c", TORCHRUN] if self.is_torchrun else [sys.executable, flodl_tw, "launch"]
        self.cleanup = ExitStack()
        self._records = directory / "records"
        self._nodes = []

    @property
    def log(self):
        return "\n".join(repr(dict(node.read_output())) for node in self._nodes).replace("\\n", "\n")

    def run(self):
        """Run the job to its end, and return the observations as text by ``(subject, key)``."""
        self._records.mkdir(parents=True)
        plan = {"ending": self.case.ending, "lines": [line.hex() for line in cases.OUTPUTS[self.case.output]]}
        # In a merged stream, the launcher's messages would continue the line.
        plan["has_unfinished_line"] = self.case.output == "unfinished" and not self.case.is_merged
        (self.directory / "plan.json").write_text(json.dumps(plan))
        with self.cleanup:
            self.cleanup.callback((self._records / "release").touch)
            self._nodes = [Node(self, index) for index in range(self.case.nodes)]
            if self.case.ending in cases.SIGNALS:
                self._signal_launchers(self.case.ending)
            self._wait(lambda: all(node.process.poll() is not None for node in self._nodes), "the launchers to exit")
            if self.case.ending == "SIGKILL" and not self.is_torchrun:
                self._wait(self._have_processes_exited, "the guardian to stop the ranks")
            (self._records / "release").touch()
            self._wait(self._have_processes_exited, "the ranks and their children to exit")
            return {key: self._normalize(key[1], value) for key, value in self._observe()}

    def _wait(self, condition, description):
        def poll():
            for node in self._nodes:
                node.read_output()
            return condition()

        try:
            until(poll, description, TIMEOUT_SECS)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.log}") from None

    def _have_processes_exited(self):
        return not any(alive(int(path.read_text())) for path in self._records.glob("*.pid"))

    def _signal_launchers(self, name):
        def is_ready():
            records = list(self._records.glob("*.json"))
            if any(node.process.poll() is not None for node in self._nodes):
                raise AssertionError("a launcher exited early")
            has_started = records and len(records) == int(json.loads(records[0].read_text())["$WORLD_SIZE"])
            return has_started and all(node.is_idle for node in self._nodes)

        self._wait(is_ready, "the ranks to start")
        for node in self._nodes:
            node.process.send_signal(signal.Signals[name])
        if name in self.case.ignored_signals and not self.is_torchrun:
            with suppress(subprocess.TimeoutExpired):
                self._nodes[0].process.wait(IGNORED_SECS)
            (self._records / "release").touch()

    def _normalize(self, key, value):
        """Replace what differs between any two runs."""
        if key == "$MASTER_PORT":
            return "<endpoint>" if value == str(self.port) else "<free port>"
        if key == "$PET_MASTER_PORT":
            return value.replace(str(self.port), "<endpoint>")
        return UUID.sub("<uuid>", re.sub(rf"{re.escape(str(self.directory))}/node\d", "<dir>", value))

    def _observe(self):
        records = {path.stem: json.loads(path.read_text()) for path in self._records.glob("*.json")}
        if not records:
            raise AssertionError(f"no rank ran\n{self.log}")
        for name, record in records.items():
            yield from (((f"rank {name}", key), value) for key, value in record.items())
            for process in ("rank", "child", "daemon"):
                if (path := self._records / f"{name}.{process}").exists():
                    yield (f"rank {name}", f"signals to the {process}"), path.read_text()
        for index, node in enumerate(self._nodes):
            local = [record for record in records.values() if record["cwd"] == str(node.directory)]
            subject = f"node {local[0]['$GROUP_RANK']}"
            if self.case.rendezvous != "two c10d":
                yield (subject, "placement"), str(index)
            yield (subject, "status"), str(node.process.returncode)
            first_rank = min(int(record["$RANK"]) for record in local)
            for observed in (observe_streams(node), observe_files(node, first_rank), observe_error_file(node)):
                yield from (((subject, key), value) for key, value in observed)


def group_lines(data):
    """Return the lines by the rank and stream that wrote them, because ranks run in no fixed order."""
    groups = defaultdict(bytes)
    for line in re.findall(rb"[^\n]*\n|[^\n]+", data):
        tag = TAG.search(line)
        groups[f"{tag[1].decode()} {tag[2].decode()}" if tag else "other"] += line
    return groups


def observe_streams(node):
    for name, data in node.read_output().items():
        has_messages = name == "stderr" or node.case.is_merged
        # The launcher's messages can quote a rank's last line.
        output = re.sub(rb"(?m)^.*flodl-tw.*\n", b"", data) if has_messages else data
        for source, lines in group_lines(output).items():
            if source != "other" or not has_messages:
                yield f"{name} from {source}", ascii(lines)


def observe_files(node, first_rank):
    given = {*cases.SCRIPTS, RECORDER.name, ERROR_FILE}
    for path in node.directory.rglob("*"):
        name = str(path.relative_to(node.directory))
        if path.is_dir() or name in given or "__pycache__" in name:
            continue
        if log := LOG_FILE.search(name):
            rank = int(log["rank"]) if log["rank"] else first_rank + int(log["local"])
            source = f"{rank}.{log['attempt'] or log['round'] or 0} {log['stream'] or log['extension']}"
            yield f"log of {source}", ascii(group_lines(path.read_bytes())[source])
        # Run IDs, job IDs and temporary directories have random names.
        name = re.sub(r"(?<=torchelastic_)[^/]+/[^/]+|(?<=^logs/)[^/]+(?=/)|(?<=logs-)[^/]+|[0-9a-f]{12,}", "*", name)
        yield f"file {name}", "exists"


def observe_error_file(node):
    if (path := node.directory / ERROR_FILE).exists():
        yield "error file", json.dumps(json.loads(path.read_text()), sort_keys=True)
