"""The ``batch`` command: runs a program on every node of a Slurm batch job, and requeues it if it is cut short."""

from __future__ import annotations

import secrets
import signal
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path

from twisted.internet.protocol import DatagramProtocol

from flodl_tw.batch.allocation import Allocation, read_allocation
from flodl_tw.batch.commands import build_launch_command, build_launch_variables, build_watchdog_command
from flodl_tw.batch.extra_run import ExtraRun
from flodl_tw.batch.result import MAX_RESULT_BYTES, Training, decode_result, get_address
from flodl_tw.batch.slurm_job import SlurmJob
from flodl_tw.batch.step import Step
from flodl_tw.batch.supervisor import SIGNALS, Supervisor
from flodl_tw.cli.terminal import log, prepare_reactor, run_reactor
from flodl_tw.config.batch_options import SRUN
from flodl_tw.config.command_options import REPORT_STATE_DIR
from flodl_tw.config.reader import OptionReader
from flodl_tw.config.shared_options import NOTIFY
from flodl_tw.controller.notify_command import NotifyCommand
from flodl_tw.core.tokens import SALT_BYTES, TOKEN_VARIABLE
from flodl_tw.launch.agent_settings import omit_cluster_variables, read_own_options
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.threads import defer_to_daemon_thread


class _ResultReceiver(DatagramProtocol):
    def __init__(self, token: bytes, handle: Callable[[Training], None]) -> None:
        self._token = token
        self._handle = handle

    def datagramReceived(self, datagram: bytes, addr: object) -> None:
        if (training := decode_result(self._token, datagram)) is not None:
            self._handle(training)


def batch(args: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    options = read_own_options(args, omit_cluster_variables(environ))
    allocation = read_allocation(options)
    command = build_launch_command(args, options, allocation, program)

    # A token that the user has exported is for other jobs.
    environ = {name: text for name, text in environ.items() if name != TOKEN_VARIABLE}
    job = SlurmJob(environ)
    extra_run = ExtraRun(Path(), environ, program)
    if (status := extra_run.take_status()) is not None:
        hint = "to train, requeue it again"
        log(f"job {job.name} has already ended with status {status}, so this run does nothing; {hint}")
        return status
    return _supervise(job, extra_run, allocation, command, environ, options)


def _supervise(
    job: SlurmJob,
    extra_run: ExtraRun,
    allocation: Allocation,
    command: Sequence[str],
    environ: Mapping[str, str],
    options: OptionReader,
) -> int:
    token = secrets.token_bytes(SALT_BYTES)
    step = Step(command, {**environ, **build_launch_variables(options), TOKEN_VARIABLE: token.hex()})
    if allocation.nodes > 1:
        # Slurm ends this step with the job.
        Step(build_watchdog_command(allocation), environ, is_silent=True)

    reactor = prepare_reactor()
    run_blocking = partial(defer_to_daemon_thread, reactor, "slurm")
    # By the time limit, an upgrade may have replaced the files.
    reactor.callLater(0, import_module, "flodl_tw.cli.client")
    abort = partial(_abort, reactor, allocation, token)
    notify_command = _create_notify_command(reactor, options)
    supervisor = Supervisor(
        reactor,
        job,
        extra_run,
        allocation.nodes,
        run_blocking,
        abort,
        step.kill,
        log,
        is_wrapped=bool(options[SRUN]),
        notify=None if notify_command is None else notify_command.send,
    )
    receiver = _ResultReceiver(token, supervisor.handle_result)
    reactor.listenUNIXDatagram(get_address(token), receiver, MAX_RESULT_BYTES, 0o600)

    async def run() -> int:
        status = await supervisor.run(step.wait(reactor))
        if notify_command is not None:
            await notify_command.close()
        return status

    status = run_reactor(reactor, run, on_signal=supervisor.handle_signal, signals=SIGNALS)
    if supervisor.stop_signal is not None:
        # Slurm then shows the signal, as for any other script.
        signal.signal(supervisor.stop_signal, signal.SIG_DFL)
        signal.raise_signal(supervisor.stop_signal)
    return status


def _create_notify_command(reactor: IReactor, options: OptionReader) -> NotifyCommand | None:
    command = options[NOTIFY]
    state_dir = options[REPORT_STATE_DIR]
    if not command:
        return None
    return NotifyCommand(reactor, command, options.environ, Path(state_dir).absolute() if state_dir else None, log)


async def _abort(reactor: IReactor, allocation: Allocation, token: bytes, reason: str) -> bool:
    # Imported here to keep it out of the startup time.
    from flodl_tw.cli.client import RequestError, create_client

    client = create_client(reactor, allocation.first_node, allocation.port, token)
    try:
        code, _ = await client.request("POST", "/abort", {"reason": reason})
    except RequestError:
        return False
    # 409 means that the run has already ended.
    return code in (200, 409)
