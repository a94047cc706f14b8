"""Turns the rows of the table into tests."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from contextlib import suppress

from tests.loopback.agents import AgentTestCase, Command
from tests.loopback.process import LOOPBACK, SLACK_SECS, WAIT
from tests.support.leftovers import list_processes_in
from tests.support.stopping.job import Job
from tests.support.stopping.table import ROWS, Row

NOTHING = "-"
FAILED_SAVE = "a checkpoint may be incomplete"
SURVIVAL_SECS = 0.5
"""How long a command must stay alive for its exit status to count as ``runs``."""


def find(pattern: str, text: str) -> str:
    match = re.search(pattern, text, re.MULTILINE)
    return match[1] if match else NOTHING


def describe_exit(command: Command | None) -> str:
    if command is None:
        return NOTHING
    status = command.process.poll()
    return "runs" if status is None else str(status)


def describe_port(port: int) -> str:
    try:
        socket.create_server((LOOPBACK, port)).close()
    except OSError:
        return "held"
    return "free"


def describe_ranks(job: Job) -> str:
    return ", ".join(log or NOTHING for log in job.read_ranks()) or NOTHING


def describe_status(job: Job) -> str:
    status = job.run("status", job.selector)
    if "the job has ended" in status.err:
        return "ended"
    if "cannot reach" in status.err:
        return NOTHING
    text = status.out.decode()
    state = find(r"\A.* at \S+ (?:is |was |has )?(\w+)", text)
    # Shell scripts take no training steps, so the word for a running round depends on timing.
    if state == "training" or "progress is not visible" in text:
        state = "running"
    restarts = find(r"(\d+) restarts? after a failure", text)
    return state if restarts == NOTHING else f"{state} +{restarts}"


def describe_console(job: Job) -> str:
    return find(r"flodl-tw: job (\w+) after", job.read_console())


def describe_jobs(job: Job) -> str:
    header, _, line = job.run("jobs").out.decode().partition("\n")
    return line[header.index("RESULT") :].split()[0] if "RESULT" in header else NOTHING


def describe_report(job: Job, row: Row) -> str:
    selector = f"--state-dir={job.home}/state" if row.command == "join" else job.selector
    text = job.run("report", selector).out.decode()
    result = find(r"\A\w+ \w+: (?:result )?(\w+)", text)
    if result in (NOTHING, "unknown", "running", "succeeded") and FAILED_SAVE not in text:
        return result
    reason = find(r"^  reason +(.*)", text)
    fragment = row.report.partition(": ")[2]
    explanation = re.sub(r"(?m)^  command .*", "", text)
    return f"{result}: {fragment if fragment and fragment in explanation else reason}"


class StoppingTestCase(AgentTestCase):
    def check_row(self, row: Row) -> None:
        job = Job(self, row)
        differences: dict[str, str] = {}

        def expect(column: str, describe: Callable[[], str]) -> None:
            expected = getattr(row, column)
            try:
                job.wait_until(lambda: describe() == expected, column, SLACK_SECS / 10 if differences else WAIT / 2)
            except TimeoutError:
                differences[column] = f"{describe()!r} instead of {expected!r}"

        job.start()
        job.deliver(row.event)
        expect("ranks", lambda: describe_ranks(job))
        expect("status", lambda: describe_status(job))
        # Nothing more may have reached the ranks in the meantime.
        expect("ranks", lambda: describe_ranks(job))
        earlier = "".join(job.read_ranks()[:1])
        job.release_ranks()
        if "runs" in (row.exit, row.peer):
            with suppress(TimeoutError):
                job.wait_until(lambda: False, "an unexpected exit", SURVIVAL_SECS)
        expect("exit", lambda: describe_exit(job.command))
        expect("peer", lambda: describe_exit(job.peer))
        expect("then", lambda: "".join(job.read_ranks()[:1]).removeprefix(earlier).strip() or NOTHING)
        expect("port", lambda: describe_port(job.port))
        expect("console", lambda: describe_console(job))
        expect("jobs", lambda: describe_jobs(job))
        expect("report", lambda: describe_report(job, row))
        if differences:
            self.fail(f"{differences}\n{job.read_console()}")
        self.assertNotRegex(job.read_console(), "Traceback|Unhandled|internal error")
        self.assertEqual(job.read_console().count(FAILED_SAVE), int(row.variant == "dies"), job.read_console())
        if row.variant == "stalled":
            # The other host prints this line as a routine message, which these tests show.
            self.assertNotIn("b: interrupted by SIGINT (status", job.read_console())
        elif row.command == "hostfile" and row.moment == "training":
            # The summary replaces the exit line of each host.
            self.assertNotIn("(status", job.read_console())
        job.wait_until(lambda: not list_processes_in(job.home), "the ranks to exit")
        if row.exit != "runs":
            job.wait_until(lambda: not list_processes_in(job.command.directory), "the command's children to exit")


def add_rows(test_class: type[StoppingTestCase], *, is_quick: bool) -> None:
    """Add a test method for each quick row, or for each of the others."""
    for row in ROWS:
        if bool(row.quick) == is_quick:
            name = "_".join(f"test {row.command} {row.variant} {row.moment} {row.event}".lower().split())
            assert not hasattr(test_class, name), f"two rows are named {name}"
            setattr(test_class, name, _create_test(row))


def _create_test(row: Row) -> Callable[[StoppingTestCase], None]:
    return lambda test: test.check_row(row)
