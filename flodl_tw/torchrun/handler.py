"""A torch ``RendezvousHandler`` that joins the controller as a host."""

from __future__ import annotations

import inspect
import logging
import os
import sys
from datetime import timedelta
from pathlib import Path
from typing import Final

import torch
from torch.distributed import TCPStore
from torch.distributed import run as torchrun
from torch.distributed.elastic.agent.server.api import RunResult
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure
from torch.distributed.elastic.rendezvous.api import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)

from flodl_tw.core.diagnosis.stderr import read_error_file
from flodl_tw.core.redaction import register_secrets
from flodl_tw.core.wire.extensions import UNNEEDED
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.limits import SCALE_VARIABLE, Limits, parse_scale
from flodl_tw.torchrun.connector import JoinFailedError, join
from flodl_tw.torchrun.link import BlockingLink
from flodl_tw.torchrun.session import Exits, SessionEnd, SessionEndCause, TorchrunAssignment
from flodl_tw.torchrun.settings import BACKEND, HostSettings, Parameters, read_settings
from flodl_tw.torchrun.store import AgentStore

STORE_TIMEOUT_SECS: Final = 60.0
_log = logging.getLogger(__name__)


def create_handler(parameters: Parameters) -> RendezvousHandler:
    register_secrets(os.environ, sys.argv)
    scale, warning = parse_scale(os.environ.get(SCALE_VARIABLE))
    if warning is not None:
        _log.warning(warning)
    return FlodlHandler(
        read_settings(parameters, _read_nproc_per_node, _get_libtorch_variant(), _log.warning), Limits.at(scale)
    )


def _read_nproc_per_node() -> int | None:
    """Reparse ``--nproc-per-node``, which torch does not pass to handlers. Return None outside torchrun."""
    if not sys.argv[0].endswith(("/torchrun", "/torch/distributed/run.py")):
        return None
    count: int = torchrun.determine_local_world_size(torchrun.parse_args(sys.argv[1:]).nproc_per_node)
    return count


def _get_libtorch_variant() -> str:
    """Return this torch build's variant, such as ``cu128``, for the controller's GPU vendor check."""
    cuda = torch.version.cuda
    hip = torch.version.hip
    if cuda:
        return f"cu{cuda.replace('.', '')}"
    return f"rocm{hip}" if hip else "cpu"


def to_rendezvous_error(end: SessionEnd) -> RendezvousError:
    match end.cause:
        case SessionEndCause.ABORTED:
            return RendezvousClosedError(f"leaving the run: {end.text}")
        case SessionEndCause.REFUSED:
            return RendezvousClosedError(f"the controller refused this host: {end.text}")
        case SessionEndCause.LOST:
            return RendezvousConnectionError(f"the control connection ended ({end.text})")
        case SessionEndCause.FOREIGN:
            return RendezvousConnectionError(f"invalid message from the controller: {end.text}")


def _find_failed_ranks() -> Exits:
    """Return the calling agent's failed ranks by inspecting the stack, because torch does not pass them to handlers.

    If no caller holds a ``RunResult``, a failing host is reported as disconnected, and restarts have no reason.
    """
    frame = inspect.currentframe()
    while frame is not None:
        for value in list(frame.f_locals.values()):
            if isinstance(value, RunResult):
                return {
                    rank.local_rank: (rank.exitcode, _read_recorded_error(rank)) for rank in value.failures.values()
                }
        frame = frame.f_back
    return {}


def _read_recorded_error(failure: ProcessFailure) -> RankError | None:
    path = Path(failure.error_file)
    return read_error_file(path.read_bytes()) if path.is_file() else None


class FlodlHandler(RendezvousHandler):
    """One host's rendezvous handler, which keeps a single connection for all rounds."""

    def __init__(self, settings: HostSettings, limits: Limits) -> None:
        self._settings = settings
        self._limits = limits
        self._link: BlockingLink | None = None
        self._run_id = settings.offer.rdzv_id

    def get_backend(self) -> str:
        return BACKEND

    @property
    def use_agent_store(self) -> bool:
        """Always true: the controller hosts the store, so rank 0 binds no port."""
        return True

    def next_rendezvous(self) -> RendezvousInfo:
        """Join or request a restart, then wait for this host's assignment."""
        if self._link is None:
            self._link = self._join()
        else:
            session = self._link.session
            exits = _find_failed_ranks()
            self._link.send(lambda: session.encode_restart(exits))
        assignment = self._wait_for_assignment(self._link)
        group = assignment.group
        self._run_id = group.run_id
        # Ranks inherit this environment. Local variables override those from the controller.
        os.environ.update({**group.environ, **os.environ, "FLODL_TW_RANK0_ADDR": group.rank0_address})
        host, port = self._link.controller
        link = self._link
        store = TCPStore(host, port, None, False, timedelta(seconds=STORE_TIMEOUT_SECS), wait_for_workers=False)
        agent_store = AgentStore(store, assignment, lambda: link.send(link.session.encode_success))
        return RendezvousInfo(agent_store, group.group_rank, group.group_world_size, RendezvousStoreInfo(host, port))

    def is_closed(self) -> bool:
        return self._link is not None and self._link.session.end is not None

    def set_closed(self) -> None:
        self.shutdown()

    def num_nodes_waiting(self) -> int:
        """Return 1 if the round has ended, so that torchrun stops the ranks. It polls ten times a second."""
        session = None if self._link is None else self._link.session
        if session is not None and session.end is not None:
            raise to_rendezvous_error(session.end)
        return int(session is not None and session.round_ended)

    def get_run_id(self) -> str:
        return self._run_id

    def shutdown(self) -> bool:
        """Report any failed ranks and close the connection."""
        if self._link is not None:
            link = self._link
            exits = _find_failed_ranks()
            link.send(lambda: link.session.encode_failures(exits))
            link.close()
        return True

    def _join(self) -> BlockingLink:
        try:
            return join(self._settings, self._limits, _log.warning)
        except JoinFailedError as error:
            if error.end is None:
                raise RendezvousTimeoutError(str(error)) from None
            kind = RendezvousClosedError if error.end.cause is SessionEndCause.REFUSED else RendezvousConnectionError
            raise kind(str(error)) from None

    def _wait_for_assignment(self, link: BlockingLink) -> TorchrunAssignment:
        session = link.session
        link.wait(lambda: session.assignment or session.end)
        if session.end is not None and session.end.text == UNNEEDED:
            # An unused spare. torch's launcher crashes on its own graceful-exit error, so exit directly.
            _log.warning(UNNEEDED)
            sys.exit()
        if session.end is not None:
            raise to_rendezvous_error(session.end)
        assert session.assignment is not None
        return session.assignment
