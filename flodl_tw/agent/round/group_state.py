"""The states of a host's processes during one round."""

from enum import Enum, auto
from typing import Final


class GroupState(Enum):
    RUNNING = auto()
    FAILING = auto()
    """A rank has failed. The others run until the controller decides."""
    RESTARTING = auto()
    """The round has ended, and the host stays for the next one."""
    STOPPING = auto()
    """The host leaves once its processes have exited."""
    AWAITING_DECISION = auto()
    """No process is left after a failure, and the controller has yet to choose between abort and restart."""
    AWAITING_RESULT = auto()
    """All ranks have exited with 0, and the controller has yet to confirm that they finished."""
    CONFIRMED = auto()
    """The ranks have finished, but their output or other processes remain."""
    DONE = auto()

    @property
    def is_stopping(self) -> bool:
        return self in (GroupState.RESTARTING, GroupState.STOPPING, GroupState.DONE)

    @property
    def is_decided(self) -> bool:
        """Whether the outcome is final, so that the controller's messages cannot change it."""
        return self in (GroupState.STOPPING, GroupState.CONFIRMED)

    @property
    def is_waiting(self) -> bool:
        return self in (GroupState.AWAITING_DECISION, GroupState.AWAITING_RESULT)


_ENDINGS: Final = (GroupState.RESTARTING, GroupState.STOPPING, GroupState.DONE)
TRANSITIONS: Final[dict[GroupState, tuple[GroupState, ...]]] = {
    GroupState.RUNNING: (GroupState.FAILING, GroupState.AWAITING_RESULT, GroupState.CONFIRMED, *_ENDINGS),
    GroupState.FAILING: (GroupState.AWAITING_DECISION, *_ENDINGS),
    GroupState.RESTARTING: (GroupState.STOPPING, GroupState.DONE),
    GroupState.STOPPING: (GroupState.DONE,),
    GroupState.AWAITING_DECISION: (GroupState.DONE,),
    GroupState.AWAITING_RESULT: (GroupState.DONE,),
    GroupState.CONFIRMED: (GroupState.STOPPING, GroupState.DONE),
    GroupState.DONE: (),
}
