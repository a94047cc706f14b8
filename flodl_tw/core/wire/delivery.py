"""The delivery rules for each kind of frame that a member sends, on plain and resumable links alike."""

from enum import Flag, auto
from typing import Final

from flodl_tw.core.wire.framing import FrameKind


class Delivery(Flag):
    BEST_EFFORT = 0
    """Dropped during an outage, and ignored once the host has been sent an Abort."""
    RESENT = auto()
    """In a session, numbered and resent until the controller has saved its effect."""
    AFTER_ABORT = auto()
    """Accepted after an Abort."""


DELIVERY: Final = {
    FrameKind.JOIN: Delivery.RESENT,  # RankExited
    FrameKind.REPORT: Delivery.RESENT | Delivery.AFTER_ABORT,
    FrameKind.READY: Delivery.RESENT,
    FrameKind.DEPARTING: Delivery.RESENT,
    FrameKind.LEASE_EXPIRED: Delivery.RESENT,
    FrameKind.GOODBYE: Delivery.RESENT | Delivery.AFTER_ABORT,
    FrameKind.OUTPUT_CHUNK: Delivery.AFTER_ABORT,
    FrameKind.RENEW: Delivery.AFTER_ABORT,
    FrameKind.NUMBERED: Delivery.AFTER_ABORT,
    FrameKind.CAN_RESTART: Delivery.BEST_EFFORT,
    FrameKind.ADVERTISED: Delivery.BEST_EFFORT,
    FrameKind.PRESENT: Delivery.BEST_EFFORT,
    FrameKind.PROGRESS: Delivery.BEST_EFFORT,
    FrameKind.RANK_LOCATION: Delivery.BEST_EFFORT,
    FrameKind.REPLY_CHUNK: Delivery.BEST_EFFORT,
    FrameKind.NEW_ROUND: Delivery.BEST_EFFORT,
    FrameKind.TORCHRUN: Delivery.BEST_EFFORT,
}


def is_resent(kind: FrameKind) -> bool:
    """Return whether a frame survives an outage. Raise KeyError if its kind is not declared."""
    return Delivery.RESENT in DELIVERY[kind]


def is_accepted_after_abort(kind: FrameKind) -> bool:
    return Delivery.AFTER_ABORT in DELIVERY.get(kind, Delivery.BEST_EFFORT)
