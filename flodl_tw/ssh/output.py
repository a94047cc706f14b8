"""Merges the output and the messages of all hosts into this process's stdout and stderr."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple, cast

from twisted.logger import ILogObserver, LogEvent, LogLevel, eventAsText, globalLogBeginner

from flodl_tw.agent.console import Console
from flodl_tw.agent.output_recovery import OutputRecovery
from flodl_tw.agent.runner import FLUSH_SECS
from flodl_tw.core.diagnosis.stop_errors import describe_stop_failure
from flodl_tw.core.formatting import format_duration, join_truncated
from flodl_tw.core.wire.stop_failures import StopFailed
from flodl_tw.util.output_writer import STDERR, STDOUT, OutputWriter
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.timers import after

MERGE_SECS: Final = 0.3
"""Hosts that send the same message within this time share one line."""
MAX_LISTED_HOSTS: Final = 4
MAX_LISTED_PROBLEMS: Final = 8
MAX_BACKLOG_BYTES: Final = 32 << 20
"""Output to queue for a stalled reader while the job stops. The rest is dropped, so that the ranks can save."""


def format_hosts(names: list[str]) -> str:
    return join_truncated(names, MAX_LISTED_HOSTS)


def group_problems(problems: Mapping[str, str]) -> list[tuple[list[str], str]]:
    """Return a few groups of hosts, each with its problem. ``problems`` has the problem of each host."""
    has_too_many = len(set(problems.values())) > MAX_LISTED_PROBLEMS
    alike: dict[str, list[str]] = {}
    for name, text in problems.items():
        # ssh's messages contain the host's name or address.
        key = re.sub("[0-9]+", "", text.replace(name, "")) if has_too_many else text
        alike.setdefault(key, []).append(name)
    groups = []
    for names in list(alike.values())[:MAX_LISTED_PROBLEMS]:
        text = problems[names[0]]
        is_equal = all(problems[name] == text for name in names)
        groups.append((names, text if is_equal else f"for example, {text}"))
    if others := [name for names in list(alike.values())[MAX_LISTED_PROBLEMS:] for name in names]:
        groups.append((others, "other problems"))
    return groups


class _Message(NamedTuple):
    text: str
    level: str
    hosts: set[str]


class MergedOutput:
    """Calls ``set_paused`` to slow the hosts down to the speed of the output's reader."""

    def __init__(self, reactor: IReactor, console: Console, set_paused: Callable[[bool], None]) -> None:
        self._reactor = reactor
        self._console = console
        self._set_paused = set_paused
        recovery = OutputRecovery(reactor, self._retry, console.show)
        self.sink: OutputWriter = OutputWriter(
            self._update_pause,
            self._update_pause,
            reactor.callFromThread,
            on_error=recovery.handle_error,
            on_recovery=recovery.handle_recovery,
        )
        console.write = partial(self.sink.write, STDERR)
        self._messages: list[_Message] = []
        # The position in _messages of the latest entry for each message, and for each host.
        self._latest_by_message: dict[tuple[str, str], int] = {}
        self._latest_by_host: dict[str, int] = {}
        self._is_stopping = False
        self._backlog = 0
        self._dropped = 0
        self._delay_count = 0
        self._stop_round = 0
        self._stop_lines: set[str] = set()

    @property
    def is_paused(self) -> bool:
        return self.sink.paused and not self._is_stopping

    def _retry(self, descriptor: int) -> None:
        self.sink.retry(descriptor)

    def _update_pause(self) -> None:
        self._set_paused(self.is_paused)

    def stop_pausing(self) -> None:
        self._is_stopping = True
        self._update_pause()

    def write(self, descriptor: int, data: bytes) -> None:
        # Hosts are not paused while the job stops, so their output piles up if the reader has stalled.
        if self.sink.paused and self._is_stopping:
            self._backlog += len(data)
        else:
            self._backlog = 0
        if self._backlog > MAX_BACKLOG_BYTES:
            self._dropped += len(data)
        else:
            self.sink.write(descriptor, data)

    def log(self, host: str, text: str, level: str = "info") -> None:
        if not self._messages:
            after(self._reactor, MERGE_SECS, self.flush_messages)
        position = self._latest_by_message.get((text, level), -1)
        # Keep each host's lines in order, such as those of a stack.
        if position <= self._latest_by_host.get(host, -1):
            position = self._latest_by_message[text, level] = len(self._messages)
            self._messages.append(_Message(text, level, set()))
        self._messages[position].hosts.add(host)
        self._latest_by_host[host] = position

    def log_problems(self, problems: Mapping[str, str], consequence: str = "") -> None:
        """Warn of each host's problem, in a few lines however many hosts there are."""
        for names, text in group_problems(problems):
            for name in names:
                self.log(name, text + consequence, "warn")

    def log_delay(self, host: str, pid: int, secs: int) -> None:
        """Name the first few agents of an earlier launch that hosts wait for. Their PIDs differ, so no lines merge."""
        self._delay_count += 1
        if self._delay_count <= MAX_LISTED_PROBLEMS:
            state = "an earlier launch of this command is stopping or has lost its controller"
            problem = f"{state}, but its agent (PID {pid}) has ranks"
            self.log(host, f"{problem}; waiting up to {format_duration(secs)} for them to exit", "warn")
        elif self._delay_count == MAX_LISTED_PROBLEMS + 1:
            self.log("", "more hosts are waiting for the earlier launch", "warn")

    def log_stop_failure(self, host: str, failed: StopFailed) -> None:
        """Warn of a round's first few failed saves. A full file server fails every rank of the job."""
        if failed.round > self._stop_round:
            self._stop_round = failed.round
            self._stop_lines.clear()
        line = describe_stop_failure(f"rank {failed.rank}", failed.error, is_shared=failed.is_shared)
        if line in self._stop_lines or len(self._stop_lines) > MAX_LISTED_PROBLEMS:
            return
        self._stop_lines.add(line)
        if len(self._stop_lines) > MAX_LISTED_PROBLEMS:
            self.flush_messages()
            self._console.show("more ranks failed during the stop; see flodl-tw report", "warn")
        else:
            self.log("" if failed.is_shared else host, line, "warn")

    def flush_messages(self) -> None:
        messages, self._messages = self._messages, []
        self._latest_by_message.clear()
        self._latest_by_host.clear()
        if self._dropped:
            self._console.show("dropping output that is not being read", "warn", topic="dropped")
        for text, level, hosts in messages:
            self._console.show(text, level, host=format_hosts(sorted(hosts)))

    def show_log(self, min_level: str) -> None:
        """Print Twisted log events at ``min_level`` and above, and those of flodl's coordinator."""
        observer = partial(self._show_event, LogLevel.levelWithName(min_level))
        globalLogBeginner.beginLoggingTo([cast(ILogObserver, observer)], redirectStandardIO=False)

    def _show_event(self, min_level: LogLevel, event: LogEvent) -> None:
        level = event.get("log_level") or LogLevel.info
        is_coordinator = str(event.get("log_namespace")).startswith("flodl_tw.coordinator.")
        if is_coordinator or level >= min_level:
            text = eventAsText(event, includeTimestamp=False, includeSystem=False)
            if is_coordinator and level is LogLevel.info:
                self.write(STDOUT, f"{text}\n".encode(errors="backslashreplace"))
            else:
                self._console.show(text, level.name)

    def close(self) -> None:
        """Flush the output. Unless a signal has stopped the job, this blocks while its reader pauses."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, signal.SIG_DFL)
        if not self._is_stopping:
            self.sink.flush(STDOUT)
            self.sink.flush(STDERR)
        self.sink.close(FLUSH_SECS, FLUSH_SECS)
        self._console.write = None
