"""Parses torchrun's rendezvous options: the endpoint, the node count and the timeouts."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from flodl_tw.config import launch_options as opt
from flodl_tw.config.command_options import CONNECT_TIMEOUT, NODE_RANK
from flodl_tw.config.reader import OptionReader, parse_value
from flodl_tw.config.value_types import Duration, Flag, Integer
from flodl_tw.core.addresses import parse_endpoint
from flodl_tw.core.errors import SettingError
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.wire.extensions import MAX_NODES
from flodl_tw.launch.slurm import count_launchers, describe_misuse

C10D_PORT: Final = 29400
JOIN_SECS: Final = 600
LAST_CALL_SECS: Final = 30
_CONF_KEYS: Final = ("join_timeout", "timeout", "last_call_timeout", "is_host")
_SHORT_BOOLEANS: Final = {"t": "1", "y": "1", "f": "0", "n": "0"}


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


def read_rendezvous(
    options: OptionReader, warn: Callable[[str], None], endpoint: tuple[str, int] | None = None, default_nodes: int = 1
) -> Rendezvous:
    """Return the rendezvous options, or raise SettingError. Pass ``endpoint`` if this command starts every node."""
    nnodes, rank, backend = _read_nnodes(options, default_nodes), options[NODE_RANK], options[opt.RDZV_BACKEND]
    if rank is not None and rank >= nnodes[1]:
        raise options.error(NODE_RANK, f"it must be below --nnodes, {nnodes[1]}", "number the nodes from 0")
    if backend not in ("static", "c10d", "flodl"):
        warn(f"--rdzv-backend {format_value(backend)} has no effect. Point --rdzv-endpoint at a free port on a node.")
    starts_nodes = endpoint is not None
    endpoint, conf = endpoint or _read_endpoint(options, nnodes[1], warn), _read_conf(options, warn)
    source = options.source(opt.RDZV_CONF)
    secs = {key: parse_value(Duration(0), f"{source} {key}", text) for key, text in conf.items() if key != "is_host"}
    is_host = True if backend == "static" and rank == 0 else None
    if text := conf.get("is_host"):
        is_host = parse_value(Flag(), f"{source} is_host", _SHORT_BOOLEANS.get(text.lower(), text))
    launchers = 0 if starts_nodes else count_launchers(options, nnodes)
    for line in () if starts_nodes else describe_misuse(options, nnodes):
        warn(line)
    return Rendezvous(
        endpoint,
        nnodes,
        options[opt.RDZV_ID] if endpoint or opt.RDZV_ID in options else str(uuid.uuid4()),
        secs.get("join_timeout") or secs.get("timeout") or max(JOIN_SECS, options[CONNECT_TIMEOUT] or 0),
        max(1, secs.get("last_call_timeout", LAST_CALL_SECS)),
        is_host,
        is_host_explicit="is_host" in conf,
        launchers=launchers,
        can_drop_node_rank=backend != "static" or bool(launchers),
    )


def _read_nnodes(options: OptionReader, default: int) -> tuple[int, int]:
    parts = options.get(opt.NNODES, str(default)).split(":")
    counts = [parse_value(Integer(1, MAX_NODES), options.source(opt.NNODES), part.strip()) for part in parts]
    if len(counts) > 2 or counts[0] > counts[-1]:
        raise options.error(opt.NNODES, "expected N, or MIN:MAX in ascending order", "for example 2:4")
    return counts[0], counts[-1]


def _read_endpoint(options: OptionReader, max_nodes: int, warn: Callable[[str], None]) -> tuple[str, int] | None:
    static = [option for option in (opt.MASTER_ADDR, opt.MASTER_PORT) if option in options]
    text = (options[opt.RDZV_ENDPOINT] or "").strip()
    if options[opt.STANDALONE]:
        if max_nodes > 1:
            raise options.error(opt.NNODES, "--standalone runs a single node", "use --rdzv-endpoint instead")
        for option in (opt.RDZV_ENDPOINT, *static):
            if option in options:
                warn(f"{options.source(option)} has no effect. --standalone picks a free port.")
        return None
    for option in static if text else ():
        warn(f"{options.source(option)} has no effect. --rdzv-endpoint takes precedence.")
    source = opt.RDZV_ENDPOINT if text else opt.MASTER_ADDR
    is_any_port = text.endswith(":0") if text else options[opt.MASTER_PORT] == 0
    if max_nodes == 1 and (is_any_port or not (text or opt.MASTER_PORT in options)):
        if not text and opt.MASTER_ADDR in options:
            warn(f"{options.source(source)} has no effect. A single node uses loopback unless --master-port is set.")
        return None
    if is_any_port:
        raise options.error(source if text else opt.MASTER_PORT, "other nodes cannot find port 0", "choose a port")
    try:
        return parse_endpoint(text or options[opt.MASTER_ADDR], C10D_PORT if text else options[opt.MASTER_PORT])
    except ValueError as error:
        raise SettingError(options.source(source), "", str(error), "use the address of one of the nodes") from None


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
