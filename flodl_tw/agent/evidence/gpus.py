"""Reads the health of the NVIDIA GPUs from nvidia-smi."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.agent.evidence.kernel_log import find_pci_address
from flodl_tw.agent.gpu.detection import LOST_STATUS, NVIDIA, run_tools
from flodl_tw.agent.gpu.smi_parsers import NO_HANDLE, parse_recovery
from flodl_tw.agent.gpu.status import RECOVERY_TIMEOUT_SECS
from flodl_tw.core.wire.host_changes import ChangeKind

# These are fields of nvidia-smi --help-query-gpu, not checked against a real driver.
IDENTITY: Final = ("index", "uuid", "pci.bus_id")
ECC: Final = "ecc.errors.uncorrected.volatile.total"
SLOWDOWN: Final = "clocks_throttle_reasons.hw_slowdown"
REMAP_FAILURE: Final = "remapped_rows.failure"
RECOVERY: Final = "gpu_recovery_action"
_SMI_COMMAND: Final = NVIDIA[:2]
"""nvidia-smi and its output format, without a query."""
PROCESS_QUERY: Final = (*_SMI_COMMAND, "--query-compute-apps=pid,gpu_uuid")
UNKNOWN_FIELD_STATUS: Final = 2


class GpuId(NamedTuple):
    """Only the address is known of a GPU that nvidia-smi has never listed."""

    number: str
    uuid: str
    address: str


@dataclass(slots=True)
class GpuStates:
    faults: set[tuple[GpuId, ChangeKind]] = field(default_factory=set)
    ecc_errors: dict[GpuId, int] = field(default_factory=dict)
    pids: dict[str, list[int]] = field(default_factory=dict)
    """The processes that hold each GPU, by UUID."""


class Gpus:
    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self._fields = [ECC, SLOWDOWN, REMAP_FAILURE, RECOVERY]
        """The fields that the driver has not rejected, oldest first."""
        self.known: dict[str, GpuId] = {}
        """Every GPU that has been listed, by UUID. A lost GPU disappears, and may shift the others' indexes."""

    def read(self, job: LocalJob, *, lists_processes: bool = False) -> GpuStates:
        """Raise TimeoutError if nvidia-smi hangs, and OSError if it fails without an answer."""
        states = GpuStates()
        if job.gpus.visible == ():
            return states

        status, text, processes = self._query(lists_processes=lists_processes)
        for pid, uuid in re.findall(r"^ *([0-9]{1,9}), *([^,\s]+)", processes, re.MULTILINE):
            states.pids.setdefault(uuid, []).append(int(pid))
        listed = self._read_table(text, states)

        missing = set(self.known.values()) - listed
        if status == LOST_STATUS and len(missing) == 1:
            states.faults.add((missing.pop(), ChangeKind.GPU_LOST))

        # Images for CPU jobs often have the tool without a driver.
        if self.known and not listed and not states.faults:
            raise OSError(f"nvidia-smi listed no GPU, and exited with status {status}")
        return states

    def find(self, address: str) -> GpuId:
        return next((gpu for gpu in list(self.known.values()) if gpu.address == address), GpuId("", "", address))

    def _query(self, *, lists_processes: bool) -> tuple[int | None, str, str]:
        """Return nvidia-smi's exit status and its tables of GPUs and processes. Drop the fields that it rejects."""
        while True:
            query = (*_SMI_COMMAND, f"--query-gpu={','.join((*IDENTITY, *self._fields))}")
            commands = [query, PROCESS_QUERY] if lists_processes else [query]
            (status, text), *others = run_tools(commands, self._environ, RECOVERY_TIMEOUT_SECS)
            is_rejected = status == UNKNOWN_FIELD_STATUS or "not a valid field" in text
            if not is_rejected or not self._fields:
                _, processes = others[0] if others else (None, "")
                return status, text, processes

            # One unknown field fails the whole query.
            newest_field = self._fields[-1]
            unknown_field = next((name for name in self._fields if name in text), newest_field)
            self._fields.remove(unknown_field)

    def _read_table(self, text: str, states: GpuStates) -> set[GpuId]:
        """Add the table's faults and ECC counts to ``states``, and return the GPUs that have a row."""
        names = (*IDENTITY, *self._fields)
        listed = set()
        for line in text.splitlines():
            cells = [cell.strip() for cell in line.split(",")]
            if len(cells) == len(names) and cells[0].isdecimal():
                row = dict(zip(names, cells, strict=True))
                gpu = self._read_row(row, states)
                listed.add(gpu)
            elif NO_HANDLE.match(line) and (address := find_pci_address(line)):
                states.faults.add((self.find(address), ChangeKind.GPU_LOST))
        return listed

    def _read_row(self, row: Mapping[str, str], states: GpuStates) -> GpuId:
        index = row["index"]
        uuid = row["uuid"]
        address = find_pci_address(row["pci.bus_id"])
        if uuid.startswith("["):
            # The UUID is a placeholder, such as [GPU is lost].
            gpu = next((gpu for gpu in self.known.values() if gpu.number == index), GpuId(index, "", address))
        else:
            gpu = self.known.setdefault(uuid, GpuId(index, uuid, address))

        # A failed GPU shows [GPU is lost] or [GPU requires reset] in place of some values.
        text = " ".join(row.values()).lower()
        action = parse_recovery(row.get(RECOVERY, ""))
        for kind, is_present in (
            (ChangeKind.GPU_LOST, "gpu is lost" in text),
            (ChangeKind.GPU_REBOOT, action == "reboot"),
            (ChangeKind.GPU_RESET, action == "reset" or ("gpu requires reset" in text and action != "reboot")),
            (ChangeKind.GPU_DRAIN, "drain and reset" in text),
            (ChangeKind.GPU_REMAP_FAILED, row.get(REMAP_FAILURE, "").lower() in ("1", "yes", "true")),
            (ChangeKind.GPU_SLOWDOWN, row.get(SLOWDOWN, "").lower() == "active"),
        ):
            if is_present:
                states.faults.add((gpu, kind))

        if row.get(ECC, "").isdecimal():
            states.ecc_errors[gpu] = int(row[ECC])
        return gpu
