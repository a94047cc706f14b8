"""Parses torchrun's rendezvous options: the endpoint, the node count and the timeouts."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from flodl_tw.config import launch_options as opt
from flodl_tw.config.command_options import AUTO_RESUME, CONNECT_TIMEOUT, NODE_RANK
from flodl_tw.config.reader import OptionReader, parse_value
from flodl_tw.config.shared_options import TOKEN_FILE
from flodl_tw.config.value_types import Duration, Flag, Integer
from flodl_tw.core.addresses import LOOPBACK, is_address, parse_endpoint
from flodl_tw.core.errors import SettingError
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.tokens import TOKEN_VARIABLE
from flodl_tw.core.wire.extensions import MAX_NODES
from flodl_tw.launch.slurm import count_launchers, describe_misuse, is_endpoint_task

C10D_PORT: Final = 29400
JOIN_SECS: Final = 600
LAST_CALL_SECS: Final = 30
# These keys come from torch.distributed.elastic.rendezvous, checked against torch 2.16.
_CONF_KEYS: Final = ("join_timeout", "timeout", "last_call_timeout", "is_host", "store_type")
_SHORT_BOOLEANS: Final = {"t": "1", "y": "1", "f": "0", "n": "0"}
_WILDCARDS: Final = ("0.0.0.0", "0", "::")  # noqa: S104
"""Addresses that mean this machine to a client."""


@dataclass(frozen=True, slots=True)
class Rendezvous:
    """A job's rendezvous options. Without an ``endpoint``, the job has one node and uses a free port."""

    endpoint: tuple[str, int] | None
    nnodes: tuple[int, int]
    run_id: str
    join_secs: int
    last_call_secs: int
    is_host: bool | None
    """Whether this node starts the controller. If None, it does so if the endpoint's address is local."""
    is_host_explicit: bool = False
    launchers: int = 0
    """The number of launchers, including spares, if one Slurm step started all of them; otherwise 0."""
    can_drop_node_rank: bool = False
    """Whether a node joins without its ``--node-rank`` if another node has the same one."""
    ignores_node_rank: bool = False
    can_move: bool = False
    """Whether the job may take a free port if another job has the endpoint."""
    lacks_address: bool = False
    """Whether the job has several nodes, but no option says where they meet."""


@dataclass(frozen=True, slots=True)
class _Backend:
    """The behavior of one of torchrun's rendezvous backends that command lines may rely on."""

    is_known: bool = True
    has_fixed_ranks: bool = False
    """Whether ``--node-rank`` is binding, and node 0 has the endpoint."""
    can_use_file: bool = False
    """Whether the endpoint is a file, given ``store_type=file``."""
    can_share_endpoint: bool = False
    """Whether several jobs of one node may name the same endpoint."""
    ignores_timeout: bool = False
    """Whether the key ``timeout`` of ``--rdzv-conf`` has no effect."""


_BACKENDS: Final = {
    "static": _Backend(has_fixed_ranks=True),
    "c10d": _Backend(can_use_file=True, can_share_endpoint=True, ignores_timeout=True),
    "flodl": _Backend(),
    "etcd-v2": _Backend(is_known=False, ignores_timeout=True),
}


def read_rendezvous(
    options: OptionReader, warn: Callable[[str], None], endpoint: tuple[str, int] | None = None, default_nodes: int = 1
) -> Rendezvous:
    """Return the rendezvous options, or raise SettingError. Pass ``endpoint`` if this command starts every node."""
    nnodes = read_nnodes(options, default_nodes)
    rank = options[NODE_RANK]
    name = options[opt.RDZV_BACKEND]
    backend = _BACKENDS.get(name, _Backend(is_known=False))
    if not backend.is_known:
        warn(f"--rdzv-backend {format_value(name)} has no effect. Point --rdzv-endpoint at a free port on a node.")
    starts_nodes = endpoint is not None
    conf = _read_conf(options, warn)
    source = options.source(opt.RDZV_CONF)
    has_file_store = backend.can_use_file and conf.get("store_type", "").lower() == "file"
    uses_file = has_file_store and _names_file(options, nnodes[1])
    must_find_nodes = nnodes[1] > 1 and not starts_nodes
    if uses_file and must_find_nodes and not options[opt.STANDALONE]:
        hint = "remove store_type, and pass --rdzv-endpoint HOST:PORT"
        raise options.error(opt.RDZV_CONF, "nodes cannot meet through a file", hint)
    if not starts_nodes:
        endpoint = None if uses_file and nnodes[1] == 1 else _read_endpoint(options, nnodes, warn)
    if endpoint is None:
        nnodes = 1, 1
    if options[AUTO_RESUME] and nnodes[0] < nnodes[1]:
        warn(
            f"With {options.source(AUTO_RESUME)}, a change in the number of nodes ends the job, unless the program "
            "keeps its global batch size. Use a fixed --nnodes or enough spares, or derive the batch size from "
            "WORLD_SIZE."
        )
    ignores_node_rank = rank is not None and rank >= nnodes[1]
    if ignores_node_rank:
        if backend.has_fixed_ranks and endpoint is not None:
            raise options.error(NODE_RANK, f"it must be below --nnodes, {nnodes[1]}", "number the nodes from 0")
        warn(f"{options.source(NODE_RANK)} {rank} has no effect. It is not below --nnodes, {nnodes[1]}.")
    default_secs = max(JOIN_SECS, options[CONNECT_TIMEOUT] or 0)
    if backend.ignores_timeout and "timeout" in conf and not _is_at_least(conf["timeout"], default_secs):
        # Under torchrun, the key would not shorten the wait.
        warn(f"{source} timeout={format_value(conf.pop('timeout'))} has no effect with {name}. Use join_timeout.")
    secs = {key: _parse_secs(f"{source} {key}", text) for key, text in conf.items() if key.endswith("timeout")}
    is_host = True if backend.has_fixed_ranks and _is_first_node(options) else None
    if text := conf.get("is_host"):
        is_host = parse_value(Flag(), f"{source} is_host", _SHORT_BOOLEANS.get(text.lower(), text))
    launchers = 0 if starts_nodes else count_launchers(options, nnodes)
    for line in () if starts_nodes else describe_misuse(options, nnodes):
        warn(line)
    return Rendezvous(
        endpoint,
        nnodes,
        options[opt.RDZV_ID] if endpoint or opt.RDZV_ID in options else str(uuid.uuid4()),
        secs.get("join_timeout") or secs.get("timeout") or default_secs,
        max(1, secs.get("last_call_timeout", LAST_CALL_SECS)),
        is_host,
        is_host_explicit="is_host" in conf,
        launchers=launchers,
        can_drop_node_rank=not backend.has_fixed_ranks or bool(launchers),
        ignores_node_rank=ignores_node_rank,
        can_move=backend.can_share_endpoint and nnodes[1] == 1,
        lacks_address=nnodes[1] > 1 and not (options[opt.RDZV_ENDPOINT] or opt.MASTER_ADDR in options),
    )


def _is_first_node(options: OptionReader) -> bool:
    """Return whether this node is meant to have the endpoint, even if that is not one of its addresses."""
    is_first = is_endpoint_task(options)
    return options[NODE_RANK] == 0 if is_first is None else is_first


def _names_file(options: OptionReader, max_nodes: int) -> bool:
    """Return whether the endpoint is a file. A command line may keep ``store_type=file`` beside an address."""
    text = options[opt.RDZV_ENDPOINT] or ""
    is_path = "/" in text and "://" not in text
    return is_path or (max_nodes == 1 and ":" not in text)


def _parse_secs(source: str, text: str) -> int:
    duration = Duration(0)
    # Command lines use a huge number to mean "forever".
    is_huge = text.isdecimal() and float(text) > duration.maximum
    return duration.maximum if is_huge else parse_value(duration, source, text)


def _is_at_least(text: str, secs: int) -> bool:
    try:
        return _parse_secs("", text) >= secs
    except SettingError:
        return False


def read_nnodes(options: OptionReader, default: int) -> tuple[int, int]:
    parts = options.get(opt.NNODES, str(default)).split(":")
    counts = [parse_value(Integer(1, MAX_NODES), options.source(opt.NNODES), part.strip()) for part in parts]
    if len(counts) > 2 or counts[0] > counts[-1]:
        raise options.error(opt.NNODES, "expected N, or MIN:MAX in ascending order", "for example 2:4")
    return counts[0], counts[-1]


def _read_endpoint(
    options: OptionReader, nnodes: tuple[int, int], warn: Callable[[str], None]
) -> tuple[str, int] | None:
    min_nodes, max_nodes = nnodes
    static = [option for option in (opt.MASTER_ADDR, opt.MASTER_PORT) if option in options]
    text = (options[opt.RDZV_ENDPOINT] or "").strip()
    if options[opt.STANDALONE]:
        if min_nodes > 1:
            raise options.error(opt.NNODES, "--standalone runs a single node", "use --rdzv-endpoint instead")
        for option in (opt.RDZV_ENDPOINT, *static):
            if option in options:
                warn(f"{options.source(option)} has no effect. --standalone picks a free port.")
        return None
    for option in static if text else ():
        warn(f"{options.source(option)} has no effect. --rdzv-endpoint takes precedence.")
    source = opt.RDZV_ENDPOINT if text else opt.MASTER_ADDR
    is_any_port = text.endswith(":0") if text else options[opt.MASTER_PORT] == 0
    is_lone_without_port = max_nodes == 1 and not (text or opt.MASTER_PORT in options)
    if (is_any_port and min_nodes == 1) or is_lone_without_port:
        if not text and opt.MASTER_ADDR in options:
            warn(f"{options.source(source)} has no effect. A single node uses loopback unless --master-port is set.")
        return None
    if is_any_port:
        raise options.error(source if text else opt.MASTER_PORT, "other nodes cannot find port 0", "choose a port")
    host, _, number = text.rpartition(":")
    if ":" in host and is_address(host) and not is_address(text):
        # torchrun does not need brackets around an IPv6 address.
        text = f"[{host}]:{number}"
    try:
        host, port = parse_endpoint(text or options[opt.MASTER_ADDR], C10D_PORT if text else options[opt.MASTER_PORT])
    except ValueError as error:
        raise SettingError(options.source(source), "", str(error), "use the address of one of the nodes") from None
    # With a token, a wildcard works as it is, and also opens a single node's dashboard to other machines.
    has_token = TOKEN_FILE in options or bool(options.get_env(TOKEN_VARIABLE))
    return LOOPBACK if host in _WILDCARDS and not (has_token and max_nodes == 1) else host, port


def _read_conf(options: OptionReader, warn: Callable[[str], None]) -> dict[str, str]:
    conf = {}
    for item in filter(str.strip, (options[opt.RDZV_CONF] or "").strip("'\" ").split(",")):
        # Quotes remain around the list or its values if no shell has parsed the command line.
        key, _, value = (part.strip().strip("'\"").strip() for part in item.partition("="))
        if not (key and value):
            raise options.error(opt.RDZV_CONF, "expected KEY=VALUE pairs", "for example join_timeout=900")
        if key in _CONF_KEYS:
            conf[key] = value
        elif (flag := key.replace("_", "-")) in ("token-file", "tls-ca", "tls-pin", "tls-cert", "tls-key"):
            # Continuing would run the job with less protection than was requested.
            raise options.error(opt.RDZV_CONF, f"{key} belongs to the torchrun backend", f"use --{flag}")
        else:
            warn(f"--rdzv-conf {format_value(key)} has no effect. FLODL_NET_TIMEOUT_SCALE scales network timeouts.")
    return conf
