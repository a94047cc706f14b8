"""Starts the processes of one round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from flodl_tw.agent.gpu.devices import Device
from flodl_tw.agent.rank_site.flodl_resume.job import Job
from flodl_tw.agent.rank_site.sitecustomize import JOB_VARIABLE, RESUME_VARIABLE, add_to_path
from flodl_tw.agent.round.error_reporter import ErrorReporter
from flodl_tw.agent.round.local_rank import LocalRank
from flodl_tw.agent.round.rank_command import build_rank_command
from flodl_tw.agent.round.responder import Responder
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.environment import relay_environ
from flodl_tw.agent.workers.log_files import LogFiles
from flodl_tw.agent.workers.monitor import RankMonitor
from flodl_tw.agent.workers.processes import Child, Children
from flodl_tw.agent.workers.terminal import NO_PAGERS, STDIN, InputModes
from flodl_tw.core.status.step_file import STEP_FILE_VARIABLE
from flodl_tw.core.wire.assignment import Assignment
from flodl_tw.util.output_writer import STDOUT

if TYPE_CHECKING:
    from flodl_tw.agent.warm.starter import WarmStarter


@dataclass(eq=False)
class RankStarter:
    """Starts a host's ranks, and hands each one to the parts that observe it."""

    settings: AgentSettings
    devices: Sequence[Device]
    assignment: Assignment
    environ: Mapping[str, str]
    logs: LogFiles
    children: Children
    monitor: RankMonitor
    reporter: ErrorReporter
    responder: Responder

    def __post_init__(self) -> None:
        self.ranks: dict[Child, LocalRank] = {}
        self.relay: Child | None = None
        """flodl's relay process, if the round has one."""
        self._input_modes = InputModes()

    def start(self, round_number: int, warm: WarmStarter | None) -> None:
        """Start the relay and the ranks. If this raises OSError, the earlier processes keep running."""
        assignment = self.assignment
        pagers = NO_PAGERS if any(setup.find_terminal_streams() for setup in self.settings.rank_setups) else {}
        if assignment.relay_hex is not None:
            environ = relay_environ(self.environ, assignment.relay_hex, assignment.host)
            self.relay = self.children.start(f"[{assignment.host}:relay] ", self.settings.program, environ, {})
        for index in range(len(assignment.ranks)):
            self._start_rank(round_number, index, {**self.environ, **pagers}, warm)

    def restore_terminal(self) -> None:
        """Undo the ranks' changes to the terminal's input modes."""
        self._input_modes.restore()

    def _start_rank(self, round_number: int, index: int, base: Mapping[str, str], warm: WarmStarter | None) -> None:
        settings = self.settings
        assignment = self.assignment
        rank = assignment.ranks[index]
        error_file = self.reporter.files.path(rank)
        argv, environ = build_rank_command(settings, self.devices, assignment, base, index, error_file)
        # A plain process has no WORLD_SIZE, or an inherited one that does not describe this job.
        world_size = assignment.world_size if settings.is_plain else None
        probe_variables = self.monitor.get_variables(rank, environ, world_size)
        environ |= probe_variables
        if rank == 0 and (step_file := self.reporter.files.get_step_path()):
            environ[STEP_FILE_VARIABLE] = step_file
        environ |= self._get_trainer_variables(rank, environ)
        setup = settings.rank_setups[index] if settings.is_launched else None
        streams = [] if setup is None else setup.find_terminal_streams()
        spawn = None if warm is None else partial(warm.spawn, index)
        prefix = f"[{assignment.host}:r{rank}] "
        files = self.logs.files(rank, round_number)
        child = self.children.start(prefix, argv, environ, files, self._share_stdin(rank), spawn, streams)
        self.ranks[child] = LocalRank(index, rank, child)
        self.reporter.add(child, rank, environ, has_probe=bool(probe_variables))
        if setup is not None:
            child.set_prefixes(setup.format_prefixes(rank))
            if setup.hidden & STDOUT and STDOUT in files:
                self.children.sink.count_as_stdout(files[STDOUT])
            setup.bind(child.session)
        self.responder.children[rank] = child
        self.monitor.add(rank, child)

    def _get_trainer_variables(self, rank: int, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the variables that make a rank wrap transformers' Trainer."""
        group = self.assignment.group
        has_option = self.settings.has_auto_resume
        # If only some ranks corrected their Trainer, they would take other steps than the rest.
        if not has_option and (group is None or not group.has_probes):
            return {}

        job = Job()
        if group is not None:
            job = Job(group.unique_id or group.run_id, group.round, group.slurm_job, group.requeues, group.is_elastic)
        variables = {"PYTHONPATH": add_to_path(environ.get("PYTHONPATH", "")), JOB_VARIABLE: job.encode()}
        if has_option:
            variables[RESUME_VARIABLE] = self.reporter.files.get_trainer_path(rank)
        return variables

    def _share_stdin(self, rank: int) -> int | None:
        """Return the terminal's descriptor if the rank may read it. Under ``launch``, as under torchrun, all may."""
        if not self.settings.terminal or (rank and not self.settings.is_launched):
            return None
        self._input_modes.save()
        return STDIN
