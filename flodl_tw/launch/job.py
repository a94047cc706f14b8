"""The sequence that ``run`` and ``launch`` share: configure a controller, run the agents, report and stop."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from signal import SIGINT
from typing import Final, Protocol

from flodl_tw.agent.evidence.memory import Memory
from flodl_tw.agent.outcome import ALL_CLEAN, Outcome, aborted
from flodl_tw.batch.result import describe_training, send_result
from flodl_tw.config import command_options, controller_options, shared_options
from flodl_tw.config.reader import OptionReader
from flodl_tw.controller.controller import Controller
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.status.notification import Notification
from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.launch.node import LocalController
from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.launch.reporting import JobReporter
from flodl_tw.limits import SCALE_VARIABLE
from flodl_tw.server import ControllerServer
from flodl_tw.settings import ControllerSettings
from flodl_tw.util.output_writer import OutputWriter

STORE_MEMORY_DIVISOR: Final = 8
MAX_DEFAULT_STORE_BYTES: Final = 256 << 30
"""Keeps both of the store's defaults within the ranges of their options."""


def choose_store_defaults(memory_bytes: int) -> dict[str, int]:
    """Return a separate controller's store limits, scaled up to a share of the memory. torchrun has no such limits."""
    base = StoreLimits()
    share = min(memory_bytes // STORE_MEMORY_DIVISOR, MAX_DEFAULT_STORE_BYTES)
    max_bytes = max(share, base.total_bytes)
    return {
        shared_options.STORE_MAX_BYTES.name: max_bytes,
        shared_options.STORE_MAX_KEYS.name: base.total_keys * max_bytes // base.total_bytes,
    }


def build_controller_settings(
    options: OptionReader, command: str, defaults: Mapping[str, object]
) -> ControllerSettings:
    """Return the settings of a job's controller, including every option that it shares with ``command``."""
    values = {"max-restarts": 0, **choose_store_defaults(Memory().read_capacity()), **defaults}
    credentials = (shared_options.TOKEN_FILE, *command_options.CLIENT_TLS.options)
    for option in command_options.COMMANDS[command].options:
        if option.name in controller_options.NAMES and option in options and option not in credentials:
            # Parse the value here, so that an error names the variable that set it.
            options.get(option, None)
            values[option.name] = options.get_text(option)

    settings = ControllerSettings.from_options(values, {SCALE_VARIABLE: options.get_env(SCALE_VARIABLE) or ""})
    return replace(settings, run=replace(settings.run, is_job=True))


def build_run_settings(options: OptionReader, ranks: int, expected_hosts: int = 0) -> ControllerSettings:
    settings = build_controller_settings(options, "run", {})
    window = WindowSettings(min_rank_start=ranks, target_ranks=ranks)
    return replace(settings, run=replace(settings.run, window=window, expected_hosts=expected_hosts), one_user=True)


def build_launch_settings(options: OptionReader, job: Rendezvous, token: bytes | None) -> ControllerSettings:
    defaults = {
        "max-rejects": 0,
        **dict.fromkeys(("join-timeout", "max-join-timeout"), job.join_secs),
        **dict.fromkeys(("rejoin-timeout", "grow-after"), job.last_call_secs),
    }
    settings = build_controller_settings(options, "launch", defaults)
    node_list = (options.get_env("SLURM_STEP_NODELIST") or "") if job.launchers else ""
    run = replace(settings.run, required_run_id=job.run_id, expected_hosts=job.launchers, node_list=node_list)
    return replace(
        settings,
        run=run,
        token=token,
        one_user=job.endpoint is None,
        own_names=job.endpoint[:1] if job.endpoint else (),
    )


def combine_outcomes(outcomes: list[Outcome]) -> Outcome:
    """Return the overall outcome, preferring a rank's failure to the aborts that it caused."""
    failed = [outcome for outcome in outcomes if outcome.status]
    return next((outcome for outcome in failed if outcome.is_rank_status), failed[0] if failed else ALL_CLEAN)


class Agents(Protocol):
    """The agents that one command starts, such as those of an ``AgentRunner``."""

    sink: OutputWriter

    async def run(self) -> list[Outcome]: ...

    def handle_signal(self, number: int) -> None: ...

    def show_log(self, min_level: str) -> None: ...

    def close(self) -> None: ...


@dataclass(eq=False)
class Job:
    """One command's part of a job: its agents, the controller that it may have started, and the report."""

    agents: Agents
    controller: LocalController
    reporter: JobReporter

    def __post_init__(self) -> None:
        # The controller's log would duplicate the agents' messages.
        self.agents.show_log("critical")
        self._is_interrupted = False

    def handle_signal(self, number: int) -> None:
        self.controller.record_signal(number, self.reporter.settings.host)
        self.agents.handle_signal(number)
        self.controller.handle_signal(number)
        if number == SIGINT:
            self._handle_ctrl_c()

    def _handle_ctrl_c(self) -> None:
        """Stop waiting for the last notification, unless this is the first Ctrl-C."""
        server = self.controller.server
        if self._is_interrupted and server is not None and server.notify_command is not None:
            server.notify_command.abandon()
        self._is_interrupted = True

    async def run(self) -> int:
        """Run the agents, stop the controller and report the result. Return the command's exit status."""
        controller = self.controller
        reporter = self.reporter
        reporter.start(controller.server)
        outcome = combine_outcomes(await self.agents.run())
        controller.registration.record_outcome(outcome, is_interrupted=bool(controller.stop_status))
        stuck_ranks_failure = controller.stuck_ranks_failure

        await self._complete_report()
        await controller.wait_for_result()
        failure = controller.failure
        server = controller.server
        self._record_losses()
        await controller.stop()
        await reporter.finish(server)

        status = outcome.status or controller.stop_status or (aborted(str(failure)).status if failure else 0)
        if server is not None:
            self._send_result(server, status)
        if status and controller.writes_error_file:
            if failure:
                cause = str(failure)
            elif outcome.status and stuck_ranks_failure and not controller.stop_status:
                cause = f"{stuck_ranks_failure}; {outcome.text}"
            elif outcome.status:
                cause = outcome.text
            else:
                cause = "the launcher received a signal"
            await reporter.write_error_file(outcome.error_record, cause, status)

        if server is not None and server.notify_command is not None:
            await server.notify_command.close()
        return status

    async def _complete_report(self) -> None:
        """Add what only a launcher with ranks of its own can know."""

    def _send_result(self, server: ControllerServer, status: int) -> None:
        """Send the last notification, or leave it to ``flodl-tw batch``, which knows whether the job is requeued."""
        end = server.controller.describe_end()
        if not self._tell_batch(server.controller, status, end):
            server.controller.on_notification(end)

    def _tell_batch(self, controller: Controller, status: int, end: Notification) -> bool:
        """Hand the result to ``flodl-tw batch``. Return whether that has started this Slurm step, and received it."""
        settings = self.reporter.settings
        if not settings.slurm_step or settings.token is None:
            return False
        secs = controller.clock.seconds() - controller.reporter.timeline.started_at
        report = controller.build_report()
        training = describe_training(report, secs, controller.run.latest_round, status, settings.slurm_step)
        return send_result(settings.token, training.with_notification(end))

    def _record_losses(self) -> None:
        """Record what no agent has reported, because it happened over ssh or after the ranks' exits."""
        sink = self.agents.sink
        sink.flush_stdout_file()
        server = self.controller.server
        if server is None:
            return

        host = self.reporter.settings.host
        if sink.stdout_error is not None:
            server.controller.reporter.record_lost_stdout(host, sink.stdout_error)
        if self.controller.has_lost_save:
            server.controller.reporter.record_lost_save(host)
