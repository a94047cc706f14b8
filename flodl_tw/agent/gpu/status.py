"""Queries nvidia-smi for the state of the GPUs. The queries block, and return nothing if the tool fails."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from flodl_tw.agent.gpu.detection import NVIDIA, Tool
from flodl_tw.agent.gpu.devices import CUDA_VARIABLE
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.formatting import format_count, join_truncated
from flodl_tw.core.wire.rank_errors import RankError

USAGE_TIMEOUT_SECS: Final = 2.0
LOAD_TIMEOUT_SECS: Final = 5.0
RECOVERY_TIMEOUT_SECS: Final = 10.0
MAX_LISTED_PROCESSES: Final = 3


def _query(environ: Mapping[str, str], timeout: float, *queries: str) -> list[list[list[str]]]:
    """Run the queries in parallel, and return the rows of each. The first column must be a number."""
    deadline = time.monotonic() + timeout
    tables = []
    for query, tool in [(query, Tool((*NVIDIA[:2], query), environ)) for query in queries]:
        commas = query.count(",")
        lines = tool.read_output(deadline).splitlines()
        rows = [[cell.strip() for cell in line.split(",", commas)] for line in lines]
        tables.append([row for row in rows if len(row) > commas and row[0].isdecimal() and tool.error is None])
    return tables


def is_selected(entry: str, index: str, uuid: str) -> bool:
    return entry == index or (entry.startswith("GPU-") and uuid.startswith(entry))


@dataclass(frozen=True, slots=True)
class GpuUsage:
    gpus: Sequence[Sequence[str]] = ()
    """The index and UUID of each GPU."""
    processes: Sequence[Sequence[str]] = ()
    """The PID, GPU UUID, memory in MiB and program of each process."""
    sessions: Mapping[str, int] = field(default_factory=dict)
    """The session of each process, by PID."""

    def explain(self, error: RankError, environ: Mapping[str, str], session: int) -> str:
        """Return a hint, if any, for a rank that ran out of memory or chose an invalid device."""
        visible = _find_visible(self.gpus, environ)
        if Symptom.OUT_OF_MEMORY not in classify(error):
            ranks = int(environ["LOCAL_WORLD_SIZE"])
            fix = "lower --nproc-per-node (or --nproc)" if ranks > len(visible) else "select the GPU by LOCAL_RANK"
            counts = (
                f"the host runs {format_count(ranks, 'rank')} and this one sees {format_count(len(visible), 'GPU')}"
            )
            return f"{counts}; {fix}" if visible else ""
        named = re.search(r"\bGPU ([0-9]{1,3})\b", error.message)
        ordinal = 0 if len(visible) == 1 else int(named[1] if named else environ["LOCAL_RANK"])
        if ordinal >= len(visible):
            return ""
        index, uuid = visible[ordinal]
        rows = [row for row in self.processes if row[1] == uuid and self.sessions.get(row[0], int(row[0])) != session]
        rows.sort(key=lambda row: -int(row[2]) if row[2].isdecimal() else 0)
        others = [f"PID {other} ({os.path.basename(name)[:20]}, {mib} MiB)" for other, _, mib, name in rows]
        return f"GPU {index} is in use by {join_truncated(others, MAX_LISTED_PROCESSES)}" if others else ""


def _find_visible(gpus: Sequence[Sequence[str]], environ: Mapping[str, str]) -> Sequence[Sequence[str]]:
    if CUDA_VARIABLE not in environ:
        return gpus
    entries = environ[CUDA_VARIABLE].replace(",", " ").split()
    return [gpu for entry in entries for gpu in gpus if is_selected(entry, *gpu[:2])]


def query_usage(environ: Mapping[str, str]) -> GpuUsage:
    queries = "--query-gpu=index,uuid", "--query-compute-apps=pid,gpu_uuid,used_memory,process_name"
    gpus, processes = _query(environ, USAGE_TIMEOUT_SECS, *queries)
    sessions = {}
    for pid, *_ in processes:
        # In a container, the driver can report the host's PIDs. A process that is not visible may be the rank itself.
        with suppress(OSError, OverflowError):
            sessions[pid] = os.getsid(int(pid))
    return GpuUsage(gpus, [row for row in processes if row[0] in sessions], sessions)


def query_load(environ: Mapping[str, str]) -> list[dict[str, object]]:
    """Return the utilization and memory of each visible GPU. A value that the driver lacks is None."""
    [rows] = _query(environ, LOAD_TIMEOUT_SECS, "--query-gpu=index,uuid,utilization.gpu,memory.used,memory.total,name")
    gpus: list[dict[str, object]] = []
    for index, _, *values, name in _find_visible(rows, environ):
        percent, used, total = (int(value) if value.isdecimal() else None for value in values)
        gpus.append({"index": int(index), "name": name, "percent": percent, "used_mib": used, "total_mib": total})
    return gpus
