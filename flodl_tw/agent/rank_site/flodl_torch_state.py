"""Reads torch's private state for the probe, without importing torch or initializing CUDA. Must run on Python 3.6."""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType
    from typing import Any

BUFFER_VARIABLE = "TORCH_NCCL_TRACE_BUFFER_SIZE"
RECORDERS: "tuple[tuple[str, tuple[str, ...]], ...]" = (("_dump_fr_trace", ("nccl2",)), ("_dump_nccl_trace", ()))
"""The dump function of each NCCL backend's flight recorder, and its last arguments."""
UNIFORM_COLLECTIVES = ("all_reduce", "broadcast", "reduce", "_all_gather_base", "_reduce_scatter_base", "all_gather")
"""The collectives whose input has the same size and type on every rank."""


def enable_recorder() -> None:
    """Turn on the flight recorder of torch 2.6 and 2.7. Newer versions deprecate the variable."""
    for directory in () if BUFFER_VARIABLE in os.environ else sys.path:
        try:
            with open(os.path.join(directory, "torch", "version.py"), "rb") as file:
                version = file.read().partition(b"__version__ = ")[2][1:]
        except OSError:
            continue
        if version.startswith((b"2.6.", b"2.7.")):
            os.putenv(BUFFER_VARIABLE, "2000")
        return


def read_groups() -> "tuple[list[str], bool]":
    """Return each process group's name and number of collectives, and whether any group runs them on a GPU."""
    world: Any = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    fields = []
    has_device = False
    for group, name in list(world.pg_names.items()) if world else ():
        backend_name = str(getattr(world, "pg_map", {}).get(group, [""])[0])
        if backend_name == "fake":
            continue
        # Disjoint groups can share a name, so add the first member.
        first = next(iter(world.pg_group_ranks.get(group, ())), 0)
        # A group reports only its default backend, which misses half of "cpu:gloo,cuda:nccl".
        backends = {group._get_backend(device) for device in group._device_types} or {group}
        total = 0
        for backend in backends:
            count = backend._get_sequence_number_for_group()
            # TORCH_DISTRIBUTED_DEBUG=DETAIL wraps the backend.
            is_device = "CCL" in type(getattr(backend, "wrapped_pg", backend)).__name__
            if is_device and not has_device:
                has_device = count > 0 or len(backends) == 1 or bool(_read_recorders())
            total += count
        fields += [f"{name}/{first}", str(total)]
    return fields, has_device


def _get_binding(name: str) -> "Any":
    return getattr(sys.modules["torch"]._C._distributed_c10d, name)


def _read_recorders() -> "list[tuple[str, tuple[str, ...], dict[str, dict[str, str]]]]":
    """Return the dump function's name and last arguments, and the status by group, of each recorder with entries."""
    found = []
    for name, arguments in RECORDERS:
        try:
            # Including the entries would query their CUDA events.
            status = sys.modules["json"].loads(_get_binding(name + "_json")(False, False, *arguments))["pg_status"]
            if status:
                found.append((name, arguments, status))
        except Exception:  # noqa: S112  This version lacks the recorder.
            continue
    return found


def read_operations() -> "tuple[list[object], bool]":
    """Return each group's last enqueued operation, including sends and receives, and whether any is unfinished."""
    groups = [group for _, _, status in _read_recorders() for group in status.values()]
    enqueued: list[object] = [group.get("last_enqueued_collective") for group in groups]
    # torch 2.6 numbers sends and collectives separately, so a later operation can have a lower number.
    return enqueued, enqueued != [group.get("last_completed_collective") for group in groups]


def read_oldest_collective() -> "list[str]":
    """Return the oldest unfinished collective's identity, group size, description and members, or nothing.

    Reading the entries queries their CUDA events while holding the GIL, so this is only for a deadlocked world.
    """
    for name, arguments, _ in _read_recorders():
        entries = sys.modules["json"].loads(_get_binding(name + "_json")(True, True, *arguments)).get("entries")
        # The ranks of a group do not number sends and receives alike, and those may be batched as "coalesced".
        if not entries or entries[0]["is_p2p"] or "coalesced" in entries[0]["profiling_name"]:
            continue
        oldest = entries[0]
        world = sys.modules["torch.distributed.distributed_c10d"]._world
        for group, group_name in list(world.pg_names.items()):
            if group_name == oldest["process_group"][0]:
                ranks = list(world.pg_group_ranks[group])
                identity = f"{group_name}/{ranks[0]}/{oldest['collective_seq_id']}"
                return [identity, str(len(ranks)), _describe(oldest), *_list_members(group)]
    return []


def find_awaited_group(frames: "list[FrameType]") -> "list[str]":
    """Return the members of the process group in whose blocking call a thread is, or nothing."""
    if not frames or not frames[0].f_code.co_filename.endswith("/torch/distributed/distributed_c10d.py"):
        return []
    return _list_members(frames[0].f_locals.get("group"))


def _list_members(group: object) -> "list[str]":
    """Return a group's global ranks, ``all`` if it spans the world, or nothing if it is unknown."""
    world = sys.modules["torch.distributed.distributed_c10d"]._world
    members = {id(each): ranks for each, ranks in list(world.pg_group_ranks.items())}
    ranks = members.get(id(group), ())
    everyone = members.get(id(getattr(world, "default_pg", None)), ())
    return ["all"] if ranks and len(ranks) == len(everyone) else list(map(str, ranks))


def _describe(entry: "dict[str, Any]") -> str:
    """Describe a flight recorder entry by the properties on which all ranks must agree."""
    name: str = entry["profiling_name"].partition(":")[2]
    if name not in UNIFORM_COLLECTIVES or not entry["input_sizes"]:
        return name
    count = 1
    for length in entry["input_sizes"][0]:
        count *= length
    return f"{name} of {count} x {entry['input_dtypes'][0]}"


def dump_recorder(rank: str) -> str:
    """Write the flight recorder's entries in torch's format. Return the path, or "" if there are none."""
    for name, arguments, _ in _read_recorders():
        cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        prefix = os.environ.get("TORCH_FR_DUMP_TEMP_FILE") or os.environ.get("TORCH_NCCL_DEBUG_INFO_TEMP_FILE")
        path = os.path.abspath((prefix or os.path.join(cache, "torch", "comm_lib_trace_rank_")) + rank)
        # Symbolizing stack traces can take many seconds.
        data = _get_binding(name)(True, False, False, *arguments)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "wb") as file:
            file.write(data)
        return path
    return ""


def find_loader_frame(frames: "list[FrameType]", function: str) -> "FrameType | None":
    calls = (frame for frame in frames if frame.f_code.co_name == function)
    return next((frame for frame in calls if frame.f_code.co_filename.endswith("dataloader.py")), None)


def find_awaited_worker(frames: "list[FrameType]") -> int:
    """Return the PID of the DataLoader worker whose batch a thread is waiting for, or 0."""
    frame = find_loader_frame(frames, "_get_data")
    if frame is None:
        return 0
    loader = frame.f_locals["self"]
    return int(loader._workers[loader._task_info[loader._rcvd_idx][0]].pid)


def find_checkpoint_process(frames: "list[FrameType]") -> int:
    """Return the PID of the process in which ``async_save`` is writing a checkpoint for a thread, or 0."""
    for frame in frames:
        if frame.f_code.co_name == "save" and frame.f_code.co_filename.endswith("/_async_process_executor.py"):
            return int(frame.f_locals["self"]._save_process.pid)
    return 0


def find_awaited_store(frames: "list[FrameType]") -> "list[str]":
    """Return the store that a thread is connecting to, if it expects its launcher to serve it.

    The fields are the host, the port, and ``env`` if they come from MASTER_ADDR and MASTER_PORT.
    """
    if not frames or frames[0].f_code.co_name != "_create_c10d_store":
        return []
    names = frames[0].f_locals
    # torch sets this variable only if rank 0 serves the store.
    if "start_daemon" in names:
        return []
    is_from_environment = any(frame.f_code.co_name == "_env_rendezvous_handler" for frame in frames)
    return [str(names.get("hostname")), str(names.get("port")), "env" if is_from_environment else "url"]
