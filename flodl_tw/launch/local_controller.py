"""A controller in the same process as its agent, for ``run`` and ``launch``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from flodl_tw.agent.hooks import AgentHooks

if TYPE_CHECKING:
    from flodl_tw.core.run.failure import RunFailure
    from flodl_tw.server import ControllerServer

LOOPBACK: Final = "127.0.0.1"


class LocalController(AgentHooks):
    """Agent hooks for a controller in the same process.

    They shorten the run's failure to one line in the agent's log, because the command prints the details when it exits.
    """

    def __init__(self, server: ControllerServer | None = None) -> None:
        self.server = server

    @property
    def failure(self) -> RunFailure | None:
        return None if self.server is None else self.server.controller.run.state.failure

    @property
    def has_local_controller(self) -> bool:
        return self.server is not None

    def describe_abort(self, reason: str) -> str:
        return self.failure.headline if self.failure else reason
