"""Finds the options that a host needs to join a running controller, for the startup lines, the log and the dashboard.

``--model-sig`` adds none, because only hosts that report a model signature are compared.
"""

from __future__ import annotations

from flodl_tw.controller.controller import Controller
from flodl_tw.core.commands import HostRequirements
from flodl_tw.core.membership.constraints import DATASET_CONSTRAINT, NO_DATASET_SIG
from flodl_tw.mux.factory import MuxFactory


def find_host_requirements(controller: Controller, mux: MuxFactory) -> HostRequirements:
    """Return the requirements, with placeholders for the values that the open routes must not reveal."""
    has_signature = controller.run.ledger.expected(DATASET_CONSTRAINT) not in (None, NO_DATASET_SIG)
    return HostRequirements(
        token_file="FILE" if controller.credentialed else "",
        pin="" if mux.tls is None else mux.tls.identity.pin,
        needs_certificate=mux.tls is not None and mux.tls.identity.requires_host_certificate,
        dataset_sig="HEX" if has_signature else "",
        has_failover=bool(controller.settings.rounds.resume_secs),
        has_store=controller.settings.store is not None,
    )
