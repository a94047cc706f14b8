"""The guardian terminates the recorded sessions, and no others, when the agent exits."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path
from unittest.mock import call, patch

from flodl_tw.agent.workers import guardian
from flodl_tw.agent.workers.guardian import (
    ERROR_DIR_PREFIX,
    Sessions,
    read_commands,
    remove_error_dirs,
    terminate_sessions,
)
from tests.loopback.agents import COMMAND_TIMEOUT, PYTHON, AgentTestCase, is_stopped
from tests.loopback.process import WAIT, alive, until
from tests.support.capabilities import can_change_user

SLEEP = ("sleep", "60")
IGNORES_SIGTERM = ("sh", "-c", "trap '' TERM; echo ready; sleep 60; sleep 60")
WITH_CHILD = ("sh", "-c", "sleep 60 & echo $!; wait")
"""Prints its child's PID and waits."""
ORPHAN = ("sh", "-c", "sleep 60 >/dev/null & echo $!")
"""Prints its child's PID and exits."""
SCAN_WITHOUT_DESCRIPTORS = """
import contextlib, os, resource, sys
from unittest.mock import Mock
from flodl_tw.agent.workers.spawn import Guardian

session = int(sys.argv[1])
guardian = Guardian(Mock(), 30, {})
guardian.start()
guardian.sessions.record(session)

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
with contextlib.suppress(OSError):
    while True:
        os.open(os.devnull, os.O_RDONLY)
print(*guardian.sessions.processes()[session])
"""
FORK_LOOP = """
import os, signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("ready", flush=True)
end = time.monotonic() + 60
while time.monotonic() < end:
    if os.fork():
        os._exit(0)
    time.sleep(0.005)
"""
"""Changes its PID every few milliseconds for a minute, keeping stdout open."""
WRITE_ON_SIGTERM = (
    "trap 'echo boom >\"$1/rank.001.json\" && exit 7; exit 8' TERM\necho ready\nwhile :; do sleep 0.1; done"
)
"""Writes an error file on SIGTERM."""
SAVER_AT_SIGTERM = """
save() { for _ in $(seq 600); do [ -e "$0/go" ] && break; sleep 0.1; done; touch "$0/saved"; }
trap 'save & exit 143' TERM
sleep 60 & echo $!
wait
"""
NEVER = 2 * COMMAND_TIMEOUT
"""A grace period that no passing test reaches."""


class SessionTestCase(unittest.TestCase):
    def start(self, *argv: str) -> subprocess.Popen[str]:
        """Start a session leader that is killed during cleanup."""
        process = subprocess.Popen(argv, start_new_session=True, stdout=subprocess.PIPE, text=True)
        self.addCleanup(self.remove, process)
        return process

    def remove(self, process: subprocess.Popen[str]) -> None:
        process.kill()
        process.wait(WAIT)
        if process.stdout is not None:
            process.stdout.close()

    def read_line(self, process: subprocess.Popen[str]) -> str:
        assert process.stdout is not None
        return process.stdout.readline().strip()

    def start_with_child(self, argv: tuple[str, ...]) -> tuple[subprocess.Popen[str], int]:
        """Start a process and return it with its child's PID."""
        process = self.start(*argv)
        child = int(self.read_line(process))
        self.addCleanup(self.kill, child)
        return process, child

    def assert_untouched(self, process: subprocess.Popen[str]) -> None:
        """Assert that the process was not sent SIGKILL, by terminating it with SIGTERM."""
        process.terminate()
        self.assertEqual(process.wait(WAIT), -signal.SIGTERM)

    def kill_group(self, group: int) -> None:
        with contextlib.suppress(OSError):
            os.killpg(group, signal.SIGKILL)

    def kill(self, pid: int) -> None:
        if alive(pid):
            os.kill(pid, signal.SIGKILL)

    def record_sessions(self, *processes: subprocess.Popen[str]) -> Sessions:
        sessions = Sessions()
        for process in processes:
            sessions.record(process.pid)
        return sessions


class SessionsTests(SessionTestCase):
    def test_session_includes_leader_and_children(self) -> None:
        first, (second, child) = self.start(*SLEEP), self.start_with_child(WITH_CHILD)
        self.start(*SLEEP)
        found = self.record_sessions(first, second).processes()
        self.assertEqual(
            {session: set(pids) for session, pids in found.items()},
            {
                first.pid: {first.pid},
                second.pid: {second.pid, child},
            },
        )

    def test_unrecorded_session_is_ignored(self) -> None:
        process = self.start(*SLEEP)
        self.assertEqual(Sessions().processes(), {})
        Sessions().signal(signal.SIGKILL)
        self.assert_untouched(process)

    def test_leaders_group_is_signalled_if_proc_cannot_be_read(self) -> None:
        for name in ("os.listdir", "flodl_tw.agent.workers.guardian.read_proc_stat"):
            process = self.start(*SLEEP)
            sessions = self.record_sessions(process)
            self.addCleanup(sessions.release_descriptor)
            with self.subTest(name), patch(name, side_effect=OSError(errno.EMFILE, "Too many open files")):
                # A session that seemed empty would get SIGKILL after a few polls, without its grace period.
                self.assertEqual(sessions.poll_remaining(), {process.pid: [process.pid]})
                sessions.signal(signal.SIGKILL)
                self.assertEqual(process.wait(WAIT), -signal.SIGKILL)
                sessions.mark_reaped(process.pid)
                self.assertEqual(sessions.poll_remaining(), {})

    def test_agent_without_a_free_descriptor_finds_a_whole_session_in_its_first_scan(self):
        process, child = self.start_with_child(WITH_CHILD)
        argv = [sys.executable, "-c", SCAN_WITHOUT_DESCRIPTORS, str(process.pid)]
        output = subprocess.check_output(argv, timeout=COMMAND_TIMEOUT)
        self.assertEqual(set(map(int, output.split())), {process.pid, child})

    def test_zombie_is_ignored(self) -> None:
        process = self.start("true")
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        self.assertEqual(self.record_sessions(process).processes(), {})

    def test_process_name_with_parentheses_and_newline_is_parsed(self) -> None:
        process = self.start(sys.executable, "-c", SETS_ODD_NAME)
        self.assertEqual(self.read_line(process), "ready")
        self.assertEqual(self.record_sessions(process).processes(), {process.pid: [process.pid]})

    def test_session_outlives_its_leader(self) -> None:
        process, child = self.start_with_child(ORPHAN)
        process.wait(WAIT)
        sessions = self.record_sessions(process)
        sessions.mark_reaped(process.pid)
        self.assertEqual(sessions.processes(), {process.pid: [child]})
        sessions.signal(signal.SIGKILL)
        until(lambda: not sessions.processes(), "the orphan to exit")

    def test_repeatedly_forking_process_is_terminated(self) -> None:
        for _ in range(5):
            process = self.start(*PYTHON, FORK_LOOP)
            self.assertEqual(self.read_line(process), "ready")
            process.wait(WAIT)
            self.addCleanup(self.kill_group, process.pid)
            sessions = self.record_sessions(process)
            sessions.mark_reaped(process.pid)
            terminate_sessions(sessions, 0.1)
            assert process.stdout is not None
            # EOF arrives only when the last process that holds the pipe has exited.
            self.assertTrue(select.select([process.stdout], [], [], 30)[0])
            self.assertEqual(process.stdout.read(), "")

    def test_reused_pid_is_not_signalled(self) -> None:
        process = self.start(*SLEEP)
        sessions = self.record_sessions(process)
        sessions.mark_reaped(process.pid)
        sessions.signal(signal.SIGKILL)
        self.assertEqual(len(sessions), 0)
        self.assert_untouched(process)

    def test_signal_can_target_subset_of_sessions(self) -> None:
        first, second = self.start(*SLEEP), self.start(*SLEEP)
        sessions = self.record_sessions(first, second)
        self.assertEqual([each for each, _ in sessions.known()], [first.pid, second.pid])
        sessions.signal(signal.SIGKILL, {second.pid})
        self.assertEqual(second.wait(WAIT), -signal.SIGKILL)
        self.assert_untouched(first)

    def test_sigcont_skips_a_paused_session(self) -> None:
        paused, suspended = self.start(*SLEEP), self.start(*SLEEP)
        sessions = self.record_sessions(paused, suspended)
        sessions.paused.add(paused.pid)
        sessions.signal(signal.SIGSTOP)
        until(lambda: is_stopped(paused.pid) and is_stopped(suspended.pid), "the processes to stop")
        sessions.signal(signal.SIGCONT)
        until(lambda: not is_stopped(suspended.pid), "the suspended process to continue")
        self.assertTrue(is_stopped(paused.pid))

    def test_parent_with_job_control_never_sees_its_child_stop(self) -> None:
        process, child = self.start_with_child((*PYTHON, JOB_CONTROL))
        sessions = self.record_sessions(process)
        for _ in range(20):
            sessions.signal(signal.SIGSTOP)
            until(lambda: is_stopped(process.pid) and is_stopped(child), "the processes to stop")
            sessions.signal(signal.SIGCONT)
        self.kill(child)
        self.assertEqual(self.read_line(process), "exited")

    def test_paused_child_is_killed_before_its_parent_can_orphan_it(self) -> None:
        process, child = self.start_with_child((*PYTHON, JOB_CONTROL))
        sessions = self.record_sessions(process)
        sessions.paused.add(process.pid)
        sessions.signal(signal.SIGSTOP)
        with patch.object(os, "killpg", wraps=os.killpg) as killpg:
            sessions.signal(signal.SIGKILL)
        killed = [group for (group, number), _ in killpg.call_args_list if number == signal.SIGKILL]
        self.assertEqual(killed, [child, process.pid])

    def test_forgotten_session_is_ignored(self) -> None:
        process = self.start(*SLEEP)
        sessions = self.record_sessions(process)
        sessions.forget(process.pid)
        sessions.forget(process.pid)
        sessions.mark_reaped(process.pid)
        self.assertEqual((len(sessions), sessions.processes()), (0, {}))


class ImageServerTests(SessionTestCase):
    def start_container(self, name):
        """Return the sessions, a program that ignores SIGTERM, and a child of that name in its own process group."""
        process, child = self.start_with_child((*PYTHON, CONTAINER, name))
        return self.record_sessions(process), process, child

    def test_server_gets_sigterm_only_after_the_other_processes_have_exited(self):
        for name in ("squashfuse_ll", "squashfuse", "fuse-overlayfs", "fuse2fs", "gocryptfs"):
            sessions, process, server = self.start_container(name)
            with self.subTest(name), patch.object(os, "killpg", wraps=os.killpg) as killpg:
                sessions.signal(signal.SIGTERM)
                sessions.poll_remaining()
                self.assertEqual([group for (group, number), _ in killpg.call_args_list if number], [process.pid])

                # Until it is reaped, the program's process group still exists.
                process.kill()
                until(lambda: not sessions.poll_remaining().get(process.pid), "the server to exit")  # noqa: B023
                self.assertEqual(killpg.call_args_list.count(call(server, signal.SIGTERM)), 1)

    def test_server_is_not_terminated_before_a_stop(self):
        sessions, process, server = self.start_container("squashfuse_ll")
        self.remove(process)
        sessions.mark_reaped(process.pid)
        with patch.object(os, "killpg") as killpg:
            self.assertEqual(sessions.poll_remaining(), {process.pid: [server]})
        killpg.assert_not_called()

    def test_server_in_the_programs_group_is_spared(self):
        process, server = self.start_with_child((*PYTHON, SHARED_GROUP))
        sessions = self.record_sessions(process)
        with patch.object(os, "kill", wraps=os.kill) as kill, patch.object(os, "killpg", wraps=os.killpg) as killpg:
            sessions.signal(signal.SIGTERM)
        sent = [arguments for arguments, _ in kill.call_args_list + killpg.call_args_list if arguments[1]]
        self.assertEqual(sent, [(process.pid, signal.SIGTERM)])
        self.assertTrue(alive(server))
        until(lambda: not sessions.poll_remaining().get(process.pid), "the server to exit")

    def test_leader_of_only_servers_is_not_continued(self):
        process, server = self.start_with_child((*PYTHON, SERVER_WITH_LEADER))
        self.addCleanup(self.kill_group, os.getpgid(server))
        sessions = self.record_sessions(process)
        with patch.object(os, "kill") as kill, patch.object(os, "killpg") as killpg:
            for number in (signal.SIGSTOP, signal.SIGCONT, signal.SIGTERM):
                sessions.signal(number)
        kill.assert_not_called()
        self.assertEqual({group for (group, _), _ in killpg.call_args_list}, {process.pid})

    def test_other_process_groups_and_other_signals_are_not_delayed(self):
        for name, number in (("timeout", signal.SIGTERM), ("squashfuse_ll", signal.SIGKILL)):
            sessions, _, child = self.start_container(name)
            sessions.signal(number)
            until(lambda: not alive(child), f"{name} to exit")  # noqa: B023


CONTAINER = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if not os.fork():
    os.setpgid(0, 0)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with open("/proc/self/comm", "w") as name:
        name.write(sys.argv[1])
    print(os.getpid(), flush=True)
time.sleep(600)
"""
SHARED_GROUP = """
import os, time
if not os.fork():
    with open("/proc/self/comm", "w") as name:
        name.write("squashfuse_ll")
    print(os.getpid(), flush=True)
time.sleep(600)
"""
"""The processes of Apptainer before 1.4.5."""
SERVER_WITH_LEADER = """
import os, time
if not os.fork():
    os.setpgid(0, 0)
    if not os.fork():
        with open("/proc/self/comm", "w") as name:
            name.write("squashfuse")
        print(os.getpid(), flush=True)
time.sleep(600)
"""
"""The processes of enroot."""
JOB_CONTROL = """
import os, subprocess
child = subprocess.Popen(["sleep", "60"], preexec_fn=os.setpgrp)
print(child.pid, flush=True)
_, status = os.waitpid(child.pid, os.WUNTRACED)
print("stopped" if os.WIFSTOPPED(status) else "exited", flush=True)
"""
"""Waits for a command in another process group, as a shell does after ``set -m``."""
SETS_ODD_NAME = """
import time
with open("/proc/self/comm", "w") as name:
    name.write("a) Z 1 (b\\n")
print("ready", flush=True)
time.sleep(60)
"""


class ReadCommandsTests(unittest.TestCase):
    def read_sessions(self, *pieces: bytes) -> Sessions:
        """Deliver each piece in a separate read, then EOF, and return the recorded sessions."""
        writer, reader = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with writer, reader:
            for piece in pieces:
                writer.send(piece)
            writer.close()
            sessions = Sessions()
            read_commands(reader.fileno(), sessions, guardian.Deadlines(0))
        return sessions

    def test_commands_can_be_split_across_reads(self) -> None:
        data = b"+101\n+102\n+103\n.102\n-101\n"
        for size in (1, 2, 3, 7, len(data)):
            with self.subTest(size=size):
                pieces = [data[start : start + size] for start in range(0, len(data), size)]
                self.assertEqual([each for each, _ in self.read_sessions(*pieces).known()], [102, 103])

    def test_pause_ends_with_its_session_because_the_pid_may_be_reused(self) -> None:
        self.assertEqual(self.read_sessions(b"+101\n+102\np101\np102\n-101\n+101\n").paused, {102})

    def count_closes(self, commands: bytes) -> int:
        """Return how often the connection is closed if the agent is silent for a few polls after ``commands``."""
        replies = iter([[]] * 10)

        def wait(readers: list[int], writers: object, errors: object, secs: float) -> tuple[list[int], ...]:
            return next(replies, readers), [], []

        with patch.object(select, "select", wait), patch.object(guardian, "close_connection") as close:
            self.read_sessions(commands)
        return close.call_count

    def test_connection_of_a_late_agent_is_closed_only_once_its_watchdog_has_expired(self) -> None:
        self.assertEqual(self.count_closes(b"w3600000\nk1\n"), 0)
        self.assertGreater(self.count_closes(b"w1\nk1\n"), 0)

    def test_incomplete_last_line_is_ignored(self) -> None:
        self.assertEqual([each for each, _ in self.read_sessions(b"+101\n", b"-10").known()], [101])

    def test_empty_input_records_no_sessions(self) -> None:
        self.assertEqual([each for each, _ in self.read_sessions().known()], [])


class TerminateSessionsTests(SessionTestCase):
    def test_returns_early_when_process_exits_on_sigterm(self) -> None:
        process = self.start(*SLEEP)
        started_at = time.monotonic()
        terminate_sessions(self.record_sessions(process), NEVER)
        self.assertLess(time.monotonic() - started_at, COMMAND_TIMEOUT)
        self.assertEqual(process.wait(WAIT), -signal.SIGTERM)

    def test_stopped_process_exits_on_sigterm(self) -> None:
        process = self.start(*SLEEP)
        process.send_signal(signal.SIGSTOP)
        until(lambda: is_stopped(process.pid), "the process to stop")
        terminate_sessions(self.record_sessions(process), NEVER)
        self.assertEqual(process.wait(WAIT), -signal.SIGTERM)

    def test_sigkill_is_sent_only_after_grace_period(self) -> None:
        process = self.start(*IGNORES_SIGTERM)
        self.assertEqual(self.read_line(process), "ready")
        started_at = time.monotonic()
        terminate_sessions(self.record_sessions(process), 0.4)
        self.assertGreaterEqual(time.monotonic() - started_at, 0.4)
        self.assertEqual(process.wait(WAIT), -signal.SIGKILL)

    def test_returns_immediately_without_sessions(self) -> None:
        started_at = time.monotonic()
        terminate_sessions(Sessions(), NEVER)
        self.assertLess(time.monotonic() - started_at, COMMAND_TIMEOUT)


class ErrorDirTestCase(unittest.TestCase):
    """Provides a temporary directory with two error directories of one agent."""

    def setUp(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        self.base = Path(temp_dir.name)
        self.prefix = str(self.base / f"{ERROR_DIR_PREFIX}0123abcd-")
        self.first, self.second = (self.create_error_dir(f"0123abcd-{name}") for name in ("one", "two"))

    def create_error_dir(self, name: str) -> Path:
        """Create an error directory that contains one file."""
        directory = self.base / f"{ERROR_DIR_PREFIX}{name}"
        directory.mkdir(0o700)
        (directory / "rank.000.json").write_text("{}")
        return directory

    def remaining(self) -> list[str]:
        return sorted(path.name for path in self.base.iterdir())


class RemoveErrorDirsTests(ErrorDirTestCase):
    def test_matching_directories_are_removed(self) -> None:
        (self.second / "rank.000.json").unlink()
        (self.first / "rank.001.json").touch()
        remove_error_dirs(self.prefix)
        self.assertEqual(self.remaining(), [])

    def test_other_agents_directories_are_kept(self) -> None:
        other = self.create_error_dir("89ef-one")
        (self.base / f"{ERROR_DIR_PREFIX}0123abcd-file").touch()
        remove_error_dirs(self.prefix)
        self.assertEqual(self.remaining(), [f"{ERROR_DIR_PREFIX}0123abcd-file", other.name])
        self.assertEqual([path.name for path in other.iterdir()], ["rank.000.json"])

    def test_symlinks_and_special_files_are_kept(self) -> None:
        elsewhere = self.base / "elsewhere"
        elsewhere.mkdir()
        (elsewhere / "kept").touch()
        (self.base / f"{ERROR_DIR_PREFIX}0123abcd-link").symlink_to(elsewhere)
        (self.first / "rank.001.json").symlink_to(elsewhere / "kept")
        (self.first / "rank.002.json").symlink_to(elsewhere)
        os.mkfifo(self.first / "rank.003.json")
        (self.first / "rank.004.json").mkdir()
        remove_error_dirs(self.prefix)
        self.assertEqual(self.remaining(), ["elsewhere", f"{ERROR_DIR_PREFIX}0123abcd-link", self.first.name])
        self.assertEqual(
            sorted(path.name for path in self.first.iterdir()), [f"rank.{rank:03d}.json" for rank in range(1, 5)]
        )
        self.assertEqual([path.name for path in elsewhere.iterdir()], ["kept"])

    def test_other_users_directory_is_kept(self) -> None:
        if not can_change_user():
            self.skipTest("chown needs root")
        os.chown(self.first, 65534, 65534)
        remove_error_dirs(self.prefix)
        self.assertEqual(self.remaining(), [self.first.name])
        self.assertTrue((self.first / "rank.000.json").exists())

    def test_overly_broad_prefix_removes_nothing(self) -> None:
        everything = self.remaining()
        for prefix in (
            "",
            f"{self.base}",
            f"{self.base}/",
            f"{self.base}/{ERROR_DIR_PREFIX[:-1]}",
            f"{self.base}/{ERROR_DIR_PREFIX}",
        ):
            with self.subTest(prefix=prefix):
                remove_error_dirs(prefix)
                self.assertEqual(self.remaining(), everything)
                self.assertTrue((self.first / "rank.000.json").exists())
        remove_error_dirs(str(self.base / "nowhere" / f"{ERROR_DIR_PREFIX}0123abcd-"))


class GuardianProcessTests(SessionTestCase, ErrorDirTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start_guardian(0.4)

    def start_guardian(self, grace: float) -> None:
        self.guardian = subprocess.Popen(
            [sys.executable, "-I", "-S", str(Path(guardian.__file__)), str(grace), self.prefix],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.addCleanup(self.close, self.guardian)

    def close(self, process: subprocess.Popen[str]) -> None:
        process.kill()
        process.communicate()

    def send_commands(self, *lines: str) -> None:
        assert self.guardian.stdin is not None
        self.guardian.stdin.write("".join(f"{line}\n" for line in lines))
        self.guardian.stdin.flush()

    def close_stdin_and_wait(self) -> str:
        """Close the guardian's stdin, wait for it to exit, and return its stderr."""
        _, err = self.guardian.communicate(timeout=WAIT)
        self.assertEqual(self.guardian.returncode, 0)
        return err

    def is_blocked(self, number: int) -> bool:
        """Return whether the guardian has blocked the signal yet."""
        status = Path(f"/proc/{self.guardian.pid}/status").read_text()
        masks = (line.split()[1] for line in status.splitlines() if line.startswith("SigBlk:"))
        return any(int(mask, 16) >> (number - 1) & 1 for mask in masks)

    def has_exited(self, pid: int) -> Callable[[], bool]:
        return lambda: not alive(pid)

    def test_eof_terminates_only_recorded_sessions(self) -> None:
        sleeper, (family, child), stubborn = (
            self.start(*SLEEP),
            self.start_with_child(WITH_CHILD),
            self.start(*IGNORES_SIGTERM),
        )
        bystander, forgotten = self.start(*SLEEP), self.start(*SLEEP)
        self.assertEqual(self.read_line(stubborn), "ready")
        self.send_commands(
            *(f"+{process.pid}" for process in (sleeper, family, stubborn, forgotten)), f"-{forgotten.pid}"
        )
        self.assertIsNone(sleeper.poll())
        stderr = self.close_stdin_and_wait()
        self.assertRegex(stderr, r"\Aflodl-tw: .* 3 process sessions .*\n\Z")
        statuses = [process.wait(WAIT) for process in (sleeper, family, stubborn)]
        self.assertEqual(statuses, [-signal.SIGTERM, -signal.SIGTERM, -signal.SIGKILL])
        until(self.has_exited(child), "the grandchild to exit")
        self.assertEqual((bystander.poll(), forgotten.poll()), (None, None))

    def test_signal_from_before_it_left_the_agents_group_is_not_reported(self):
        start = "import os, signal, sys; signal.pthread_sigmask(0, [15]); os.kill(os.getpid(), 15)"
        start += "; import runpy; guardian = runpy.run_path(sys.argv.pop(1))['main'].__globals__"
        start += "; guardian['monitor_signals'] = lambda: None; guardian['main'](); print(len(signal.sigpending()))"
        argv = [*PYTHON, start, guardian.__file__, "1"]
        result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=WAIT, check=True)
        self.assertEqual(result.stdout, b"0\n")

    def test_orphans_are_terminated(self) -> None:
        process, child = self.start_with_child(ORPHAN)
        process.wait(WAIT)
        self.send_commands(f"+{process.pid}", f".{process.pid}")
        self.close_stdin_and_wait()
        until(self.has_exited(child), "the orphan to exit")

    def test_saver_gets_no_sigterm_if_the_agent_has_spared_it_or_it_starts_at_the_signal(self):
        self.start_guardian(NEVER)
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        failed, spared = self.start_with_child(ORPHAN)
        failed.wait(WAIT)
        rank, helper = self.start_with_child(("sh", "-c", SAVER_AT_SIGTERM, str(directory)))
        # /proc shows the start of a process in steps of 10 ms.
        time.sleep(0.05)
        self.send_commands(f"+{failed.pid}", f".{failed.pid}", f"h{failed.pid}", f"+{rank.pid}")
        self.guardian.stdin.close()
        self.guardian.stdin = None
        until(self.has_exited(helper), "the older helper to exit")
        (directory / "go").touch()
        until((directory / "saved").exists, "the save")
        self.assertTrue(alive(spared))

    def test_reused_pid_is_not_signalled(self) -> None:
        process = self.start(*SLEEP)
        self.send_commands(f"+{process.pid}", f".{process.pid}")
        self.assertEqual(self.close_stdin_and_wait(), "")
        self.assertIsNone(process.poll())

    def start_paused(self) -> subprocess.Popen[str]:
        """Start a guardian with a long grace period, and a process that is paused as the agent does it."""
        self.start_guardian(NEVER)
        process = self.start(*SLEEP)
        self.send_commands(f"+{process.pid}", f"p{process.pid}")
        process.send_signal(signal.SIGSTOP)
        until(lambda: is_stopped(process.pid), "the process to stop")
        return process

    def test_only_the_paused_session_is_killed_without_sigterm(self) -> None:
        paused, running = self.start_paused(), self.start(*SLEEP)
        self.send_commands(f"+{running.pid}")
        self.close_stdin_and_wait()
        self.assertEqual((paused.wait(WAIT), running.wait(WAIT)), (-signal.SIGKILL, -signal.SIGTERM))

    def test_watchdog_does_not_take_a_paused_session_for_a_suspended_job(self) -> None:
        process = self.start_paused()
        self.send_commands("w1")
        self.assertEqual(process.wait(WAIT), -signal.SIGKILL)

    def test_session_that_was_continued_gets_sigterm(self) -> None:
        process = self.start_paused()
        self.send_commands(f"c{process.pid}")
        self.close_stdin_and_wait()
        self.assertEqual(process.wait(WAIT), -signal.SIGTERM)

    def test_prints_nothing_if_no_sessions_remain(self) -> None:
        process = self.start("true")
        process.wait(WAIT)
        self.send_commands(f"+{process.pid}", f".{process.pid}", f"-{process.pid}")
        self.assertEqual(self.close_stdin_and_wait(), "")

    def test_error_dirs_are_removed_only_after_eof(self) -> None:
        process = self.start("true")
        process.wait(WAIT)
        self.send_commands(f"+{process.pid}", f".{process.pid}", f"-{process.pid}")
        # Blocked signals show that the guardian has finished starting.
        until(lambda: self.is_blocked(signal.SIGUSR2), "SIGUSR2 to be blocked")
        self.assertEqual(self.remaining(), [self.first.name, self.second.name])
        self.assertEqual(self.close_stdin_and_wait(), "")
        self.assertEqual(self.remaining(), [])

    def test_error_dirs_remain_until_sessions_exit(self) -> None:
        self.start_guardian(NEVER)
        process = self.start("sh", "-c", WRITE_ON_SIGTERM, "sh", str(self.first))
        self.assertEqual(self.read_line(process), "ready")
        self.send_commands(f"+{process.pid}")
        self.assertIn(" 1 process session ", self.close_stdin_and_wait())
        # Status 7 means that the error file was written.
        self.assertEqual(process.wait(WAIT), 7)
        self.assertEqual(self.remaining(), [])

    def test_empty_prefix_terminates_sessions_and_keeps_directories(self) -> None:
        self.prefix = ""
        self.start_guardian(NEVER)
        process = self.start(*SLEEP)
        self.send_commands(f"+{process.pid}")
        self.close_stdin_and_wait()
        self.assertEqual(process.wait(WAIT), -signal.SIGTERM)
        self.assertEqual(self.remaining(), [self.first.name, self.second.name])

    def test_guardian_survives_termination_signals(self) -> None:
        process = self.start(*SLEEP)
        self.send_commands(f"+{process.pid}")
        numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
        for number in numbers:
            until(lambda number=number: self.is_blocked(number), f"{number.name} to be blocked")  # type: ignore[misc]
            self.guardian.send_signal(number)
        self.assertIsNone(self.guardian.poll())
        self.assertIn(" 1 process session ", self.close_stdin_and_wait())
        self.assertEqual(process.wait(WAIT), -signal.SIGTERM)


# Writes an error file, prints a marker, and keeps running.
WRITE_ERROR = """
import os, time
with open(os.environ["TORCHELASTIC_ERROR_FILE"], "w") as file:
    file.write("{}")
print("written", flush=True)
while True:
    time.sleep(1)
"""


class KilledAgentTests(AgentTestCase):
    def test_ranks_and_error_dir_are_cleaned_up(self) -> None:
        controller = self.start("--target-ranks", "2", "--after-run", "hold")
        base = self.create_temp_dir()
        agent = self.join(
            controller.port, "gpu-a", "--nproc", "2", program=(*PYTHON, WRITE_ERROR), environ={"TMPDIR": str(base)}
        )
        until(lambda: agent.out.count(b"written\n") == 2, "two error files", COMMAND_TIMEOUT)
        (directory,) = base.iterdir()
        self.assertEqual(sorted(path.name for path in directory.iterdir()), ["rank.000.json", "rank.001.json"])
        children = agent.children()
        self.kill_on_cleanup(*children)
        agent.process.kill()
        agent.process.wait()
        self.wait_for_exits(children)
        self.assertEqual(list(base.iterdir()), [])

    def test_rank_that_is_already_saving_gets_no_second_sigterm(self) -> None:
        trace = self.create_temp_dir() / "trace"
        script = f"trap 'echo term >>{trace}' TERM; echo $$; while :; do sleep 0.05; done"
        command = self.command("run", "-n", "1", "--stop-grace=2", "--", "sh", "-c", script)
        command.wait_for_output(b"\n")
        command.send_signal(signal.SIGTERM)
        self.wait_for_file(trace)
        time.sleep(0.2)
        command.send_signal(signal.SIGKILL)
        self.wait_for_exits([int(command.out.split()[-1])])
        self.assertEqual(trace.read_text(), "term\n")

    def test_ranks_of_a_frozen_agent_stop_if_its_connection_is_reset(self) -> None:
        launcher = self.start_launcher()
        program, environ = ("sh", "-c", "echo $$; exec sleep 600"), {"FLODL_NET_TIMEOUT_SCALE": "20"}
        agent = self.join(launcher.port, "a", program=program, environ=environ)
        link = launcher.accept_host()
        link.accept(0)
        link.form([0], 1, flodl_tw={"group_rank": 0, "group_world_size": 1, "run_id": "x", "heartbeats": True})
        agent.wait_for_output(b"\n")
        agent.send_signal(signal.SIGSTOP)
        rank = int(agent.out.split()[-1])
        self.assertTrue(alive(rank))
        # The unread heartbeat makes this a reset.
        link.close()
        self.wait_for_exits([rank], 60)
