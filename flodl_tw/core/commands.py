"""Builds the shell commands that the startup lines, the log and the dashboard show."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from typing import Final

PROXY_ENDPOINT: Final = "PROXY_HOST:PROXY_PORT"
"""The placeholder for an address that only the operator knows."""


@dataclass(frozen=True, slots=True)
class HostRequirements:
    """The options that a host needs to join. Each string is a value, a placeholder in capitals, or empty if unused.

    A model signature, an NCCL version and a run ID are absent, because a host that omits them is admitted.
    """

    token_file: str = ""
    pin: str = ""
    needs_certificate: bool = False
    dataset_sig: str = ""
    has_failover: bool = False
    has_store: bool = True


def format_command(name: str, endpoint: str, token_file: str = "", pin: str = "") -> str:
    """Return a flodl-tw command with the options that it needs to reach the controller."""
    words = ["flodl-tw", name, endpoint]
    if token_file:
        words += ["--token-file", token_file]
    if pin:
        words += ["--tls-pin", f"sha256:{pin}"]
    return shlex.join(words)


def format_join_commands(endpoint: str, required: HostRequirements) -> tuple[str, ...]:
    """Return flodl-tw's join command, followed by fdl's if that can meet the requirements."""
    command = format_command("join", endpoint, required.token_file, required.pin)
    if required.needs_certificate:
        command += " --tls-cert CERT --tls-key KEY"
    if required.dataset_sig:
        command += f" --dataset-sig {required.dataset_sig}"
    if required.has_failover or not required.has_store:
        command += " --master-addr rank0"
    command += " -- PROGRAM"
    if required.pin or required.dataset_sig or required.has_failover:
        return (command,)
    token = " --token …" if required.token_file else ""
    return command, f"fdl join {shlex.quote(endpoint)} --bin PROGRAM{token}"
