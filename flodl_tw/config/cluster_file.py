"""Reads flodl's ``cluster:`` block from YAML or JSON. ``settings.py`` applies overrides and checks for conflicts.

Values may be written as on the command line (``10m``, ``0-3``, ``yes``). YAML merge keys, ``x-`` keys and UTF-16 also
work, although flodl's own tools may reject these forms. The file cannot be a pipe.

Host names ignore letter case. A host that offers more devices than the file lists raises the default quorum and target,
so that the run still waits for every host.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import yaml

from flodl_tw.config.controller_options import NAMES
from flodl_tw.config.hostfile import SshHost, parse_target
from flodl_tw.config.reader import SourcedValue
from flodl_tw.config.value_types import DeviceList, enum_type
from flodl_tw.config.yaml_document import read_document
from flodl_tw.config.yaml_nodes import Block, Location, YamlValue, list_inheritance_warnings, list_unexpanded
from flodl_tw.core.addresses import FDL_PORT, parse_endpoint
from flodl_tw.core.environ import find_environ_error, is_per_rank
from flodl_tw.core.membership.roster import ListedHost, RosterLayout
from flodl_tw.core.membership.window_policy import StartMode
from flodl_tw.core.membership.world import WorkerFields

MAX_RANK: Final = 1 << 31
MAX_DEVICE: Final = 255
# The keys in these tables are those of flodl's cluster.yml and fdl.yml, checked against flodl 0.8.0.
FDL_KEYS: Final = ("description", "commands", "join", "publish", "inherit-from")
"""Other top-level keys of an fdl.yml."""
IGNORED_CONTROLLER_KEYS: Final = ("path", "docker", "arch", "data_path")
IGNORED_WORKER_KEYS: Final = ("ssh", "docker")
"""Keys that only a launcher uses, to start programs over SSH and in containers."""
MAX_IGNORED_SHOWN: Final = 8
KNOWN_KEYS: Final = {
    level: keys.split()
    for level, keys in {
        # Includes flodl's keys that flodl-tw accepts but ignores.
        "cluster": "controller workers gpu_ram_share env",
        "controller": "host port join path docker arch data_path",
        "join": "min_rank_start target_ranks join_timeout max_join_timeout start discovery open_admission token "
        "tunnel_only",
        "worker": "host ranks local_devices nccl_socket_ifname path arch data_path gpu_ram_share tunnel ssh docker env",
        "ssh": "target port user identity_file options",
    }.items()
}
FLAGS: Final = NAMES - {key.replace("_", "-") for keys in KNOWN_KEYS.values() for key in keys}
"""Options that the file cannot set."""


@dataclass(frozen=True, slots=True)
class ClusterFile:
    """A parsed cluster file, with option values by long name and warnings in ``notes``.

    ``roster`` has the settings of listed hosts, ``walk_in`` those of all others. ``host`` is the controller's address.
    """

    options: Mapping[str, SourcedValue]
    roster: Mapping[str, WorkerFields]
    token: bytes | None = field(repr=False)
    open_admission: bool
    walk_in: WorkerFields
    host: str
    notes: tuple[str, ...] = ()
    layout: RosterLayout = field(default_factory=RosterLayout)
    hosts: tuple[SshHost, ...] = ()
    tunnel_only: bool = False


def read_cluster_file(path: str, start: str | None = None, *, starts_hosts: bool = False) -> ClusterFile:
    """Read the file or raise SettingError. ``start`` is the value of ``--start``. ``starts_hosts`` fills ``hosts``.

    Options that the file omits stay unset, except for the port, ``min-rank-start`` and ``target-ranks``.
    """
    root = read_document(path, "--cluster", "cluster")
    cluster = _cluster_block(root)
    section = cluster.require("controller", "add it, with the host, port and join block")
    controller = section.block(KNOWN_KEYS["controller"], FLAGS)
    advertised, port = _read_address(controller)
    join = _read_join_block(controller)
    discovery = bool(join.get("discovery", YamlValue.as_bool))

    walk_in = WorkerFields(
        gpu_ram_share=cluster.get("gpu_ram_share", YamlValue.as_fraction),
        environ=cluster.get("env", _read_environ) or {},
    )
    workers = _read_worker_blocks(cluster)
    if not workers and not discovery:
        raise cluster.missing("workers", "list one or more, or set controller.join.discovery: true")
    roster = _read_roster(workers, walk_in)
    listed = dict(zip(roster, map(_read_listed_host, workers), strict=True))
    ranks = _count_ranks(cluster, list(listed.values()))

    options = {"port": port, **_read_window(join, None if discovery else ranks, start)}
    # _read_window uses this very object for each count that the file omits.
    derived = frozenset(name for name, value in options.items() if value is ranks)
    tunnel_only = _is_tunnel_only(join, workers)
    if tunnel_only:
        options["interface"] = SourcedValue("127.0.0.1", str(join.location))
    open_admission = bool(join.get("open_admission", YamlValue.as_bool))

    hosts = _read_ssh_hosts(join, workers, roster, listed) if starts_hosts else ()

    ignored_worker_keys = () if starts_hosts else IGNORED_WORKER_KEYS
    blocks = [cluster, controller, *workers]
    ignored = [
        *_locate_keys([controller], IGNORED_CONTROLLER_KEYS),
        *_locate_keys(workers, ignored_worker_keys),
        *_locate_per_rank_variables(blocks),
    ]
    notes = (
        *list_inheritance_warnings(root),
        *_list_ignored(root, ignored),
        *_list_misplaced(root),
        *islice(_list_unexpanded_values(blocks), MAX_IGNORED_SHOWN),
    )

    return ClusterFile(
        options=options,
        roster=roster,
        token=join.get("token", YamlValue.as_token),
        open_admission=open_admission,
        walk_in=walk_in,
        host=advertised,
        notes=notes,
        layout=RosterLayout(listed, derived),
        hosts=hosts,
        tunnel_only=tunnel_only,
    )


def _read_join_block(controller: Block) -> Block:
    """Return ``controller.join``, or an empty block if the file has none."""
    if "join" in controller.values:
        return controller.values["join"].block(KNOWN_KEYS["join"], FLAGS)
    return Block(controller.location.child("join", controller.location.line), {})


def _read_worker_blocks(cluster: Block) -> list[Block]:
    items = cluster.get("workers", YamlValue.items) or []
    return [item.block(KNOWN_KEYS["worker"]) for item in items]


def _read_roster(workers: Sequence[Block], defaults: WorkerFields) -> dict[str, WorkerFields]:
    """Return each worker's settings by host name, in the file's order."""
    roster: dict[str, WorkerFields] = {}
    for worker in workers:
        host = worker.require("host", "set the name that the host joins with")
        name = host.as_str()
        if name in roster:
            raise host.error("duplicate host name", "use a unique name for each worker")
        roster[name] = _read_worker(worker, defaults)
    return roster


def _is_tunnel_only(join: Block, workers: Sequence[Block]) -> bool:
    """Return whether the file sets ``tunnel_only``, or gives every worker a tunnel."""
    tunnels = [worker.get("tunnel", YamlValue.as_bool) for worker in workers]
    if join.get("tunnel_only", YamlValue.as_bool):
        return True
    return bool(tunnels) and all(tunnels)


def _read_ssh_hosts(
    join: Block, workers: Sequence[Block], roster: Mapping[str, WorkerFields], listed: Mapping[str, ListedHost]
) -> tuple[SshHost, ...]:
    """Return the hosts that ``launch`` starts, one per worker."""
    if join.get("discovery", YamlValue.as_bool):
        problem = "launch starts only the listed workers"
        raise join.values["discovery"].error(problem, "remove it, or use flodl-tw controller and flodl-tw join")

    forces_tunnels = join.get("tunnel_only", YamlValue.as_bool)
    hosts = []
    for worker, name in zip(workers, roster, strict=True):
        has_tunnel = bool(forces_tunnels or worker.get("tunnel", YamlValue.as_bool))
        hosts.append(_read_ssh_host(worker, roster[name], listed[name], has_tunnel=has_tunnel))
    return tuple(hosts)


def _read_ssh_host(worker: Block, fields: WorkerFields, listed: ListedHost, *, has_tunnel: bool) -> SshHost:
    if "docker" in worker.values:
        hint = "remove it, or run flodl-tw join in the container"
        raise worker.values["docker"].error("launch does not start containers", hint)

    ssh = worker.get("ssh", lambda value: value.block(KNOWN_KEYS["ssh"])) or Block(worker.location, {})
    target = ssh.values.get("target", worker.values["host"])
    parse_target(target.as_str(), str(target.location))

    # As in flodl, the file's own LD_LIBRARY_PATH replaces libtorch's directory.
    library = f"libtorch/{fields.arch}/lib" if fields.arch and "LD_LIBRARY_PATH" not in fields.environ else ""
    return SshHost(
        name=worker.values["host"].as_str(),
        target=target.as_str(),
        slots=len(listed.devices or listed.ranks) or None,
        ssh_options=_read_ssh_options(ssh),
        directory=fields.path,
        devices=listed.devices,
        environ=fields.environ,
        has_tunnel=has_tunnel,
        library=library,
    )


def _read_ssh_options(ssh: Block) -> tuple[str, ...]:
    """Return a worker's ``ssh:`` block as arguments for ssh."""
    flags = {
        "-p": ssh.get("port", YamlValue.as_int),
        "-l": ssh.get("user", YamlValue.as_str),
        "-i": ssh.get("identity_file", YamlValue.as_str),
    }
    arguments = []
    for flag, value in flags.items():
        if value not in (None, ""):
            arguments += [flag, str(value)]
    for item in ssh.get("options", YamlValue.items) or ():
        arguments.append(f"-o{item.as_nonblank_str()}")
    return tuple(arguments)


def _read_address(controller: Block) -> tuple[str, SourcedValue]:
    """Return the advertised host, and the port from either ``port`` or ``host: NAME:PORT``."""
    value = controller.require("host", "set the name or address that hosts connect to")
    host = value.as_str()
    port = 0
    # The colon in ${VAR:-default} is not a port separator.
    if ":" in host and "$" not in host:
        try:
            host, port = parse_endpoint(host, 0)
        except ValueError:
            raise value.error("expected HOST or HOST:PORT", "use the address that hosts connect to") from None

    explicit = controller.options({"port": YamlValue.as_int}).get("port")
    if port and explicit and explicit.text != str(port):
        raise value.error(f"conflicts with port: {explicit.text}", "set the port once")
    return host, explicit or SourcedValue(str(port or FDL_PORT), str(controller.location))


def _environ_entries(value: YamlValue) -> dict[str, YamlValue]:
    """Return the environment variables in a mapping or, as in Docker Compose, a list of NAME=VALUE."""
    if value.kind != "seq":
        return value.entries()
    found = {}
    for item in value.items():
        name, equals, text = (item.scalar or "").partition("=")
        if not equals or name in found:
            raise item.location.error("expected NAME=VALUE with a unique name", "write it as NCCL_DEBUG=INFO")
        found[name] = YamlValue(item.location, yaml.ScalarNode(item.node.tag, text))
    return found


def _list_misplaced(root: YamlValue) -> Iterator[str]:
    """Yield warnings about settings that are beside ``cluster:`` instead of inside it."""
    found = {name: value for name, value in root.entries().items() if value.kind != "null"}
    if "cluster" not in found:
        return
    for name, value in found.items():
        if name in KNOWN_KEYS["cluster"]:
            yield f"{value.location}: ignored because it is outside cluster:; indent it under cluster:"
        elif name == "join" and _is_meant_for_controller(value):
            yield f"{value.location}: the controller ignores it outside cluster:; move it under cluster.controller"


def _is_meant_for_controller(join: YamlValue) -> bool:
    """Return whether a top-level ``join:`` block looks like ``cluster.controller.join``."""
    if not isinstance(join.node, yaml.MappingNode):
        return False
    keys = {key.value.replace("-", "_") for key, _ in join.node.value if isinstance(key, yaml.ScalarNode)}
    # An fdl.yml may have a top-level join: block for agents, which shares only the token key.
    controller_keys = keys.intersection(KNOWN_KEYS["join"]) - {"token"}
    return keys == {"token"} or bool(controller_keys)


def _list_unexpanded_values(blocks: Sequence[Block]) -> Iterator[str]:
    values = [block.values.get(key) for block in blocks for key in ("host", "path", "data_path", "nccl_socket_ifname")]
    for block in blocks:
        variables = block.get("env", _environ_entries) or {}
        values.extend(variables.values())
    return list_unexpanded(values)


def _read_environ(value: YamlValue) -> dict[str, str]:
    environ = {name: text.as_scalar_str() for name, text in _environ_entries(value).items()}
    problem = find_environ_error(environ)
    if problem is not None:
        raise value.location.error(f"invalid rank environment: {problem}", "correct or remove it")
    return {name: text for name, text in environ.items() if not is_per_rank(name)}


def _locate_keys(blocks: Sequence[Block], keys: Sequence[str]) -> list[Location]:
    return [block.values[key].location for block in blocks for key in keys if key in block.values]


def _locate_per_rank_variables(blocks: Sequence[Block]) -> list[Location]:
    locations = []
    for block in blocks:
        variables = block.get("env", _environ_entries) or {}
        locations += [value.location for name, value in variables.items() if is_per_rank(name)]
    return locations


def _list_ignored(root: YamlValue, ignored: Sequence[Location]) -> Iterator[str]:
    """Yield one warning about the ignored keys, if there are any, with their line numbers."""
    if ignored:
        shown = ", ".join(f"{location.path} (line {location.line})" for location in ignored[:MAX_IGNORED_SHOWN])
        more = f" and {len(ignored) - MAX_IGNORED_SHOWN} more" if len(ignored) > MAX_IGNORED_SHOWN else ""
        yield f"{root.location.file}: flodl-tw ignores {shown}{more}"


def _cluster_block(root: YamlValue) -> Block:
    """Return the ``cluster:`` block, which may be the entire document."""
    found = root.entries()
    if "cluster" in found and found["cluster"].kind != "null":
        return found["cluster"].block(KNOWN_KEYS["cluster"], FLAGS)
    is_fdl_file = "cluster" in found or any(name in found for name in FDL_KEYS)
    if is_fdl_file and "controller" not in found:
        raise root.location.error("no cluster: block", "use a file that has one, often fdl.NAME.yml")
    return root.block([*KNOWN_KEYS["cluster"], "cluster"], FLAGS)


def _read_worker(worker: Block, defaults: WorkerFields) -> WorkerFields:
    # Refuse unknown keys, even if this command does not use ssh.
    worker.get("ssh", lambda value: value.block(KNOWN_KEYS["ssh"]))
    share = worker.get("gpu_ram_share", YamlValue.as_fraction)
    environ = {**defaults.environ, **(worker.get("env", _read_environ) or {})}
    problem = find_environ_error(environ)
    if problem is not None:
        raise worker.values["env"].location.error(f"combined with the cluster's env, {problem}", "set fewer variables")

    return WorkerFields(
        nccl_socket_ifname=worker.get("nccl_socket_ifname", YamlValue.as_str) or "",
        path=worker.get("path", YamlValue.as_str) or "",
        arch=worker.get("arch", YamlValue.as_str),
        data_path=worker.get("data_path", YamlValue.as_str),
        gpu_ram_share=defaults.gpu_ram_share if share is None else share,
        environ=environ,
    )


def read_devices(value: YamlValue) -> tuple[int, ...] | None:
    """Return the listed devices, or None for ``all``."""
    if value.scalar is None:
        return value.as_ints(MAX_DEVICE)
    if re.fullmatch(r"[1-9][0-9]{0,2}", value.scalar):
        hint = f"write [{value.scalar}] for that device, or 0-{int(value.scalar) - 1} for that many"
        raise value.error("could be a device index or a count", hint)

    text = value.parse(DeviceList("LIST"))
    if text == "all":
        return None
    if not re.fullmatch(r"[0-9]{1,3}(,[0-9]{1,3})*", text):
        raise value.error("expected a list of devices or all", "write it as [0, 1], or all")

    devices = tuple(map(int, text.split(",")))
    if max(devices) > MAX_DEVICE or len(set(devices)) < len(devices):
        raise value.error(f"expected distinct devices from 0 to {MAX_DEVICE}", "correct the list")
    return devices


def _read_listed_host(worker: Block) -> ListedHost:
    ranks = worker.get("ranks", lambda value: value.as_ints(MAX_RANK)) or ()
    listed = worker.require("local_devices", "list the worker's devices, or write all")
    devices = read_devices(listed)
    if devices == ():
        raise listed.location.error("no devices listed", "list one or more, or write all")
    return ListedHost(ranks, devices)


def _count_ranks(cluster: Block, hosts: Sequence[ListedHost]) -> SourcedValue | None:
    """Count the listed ranks, or else one per device. Return None if the count is unknown until the hosts join."""
    count = _count_listed_ranks(cluster, hosts) or _count_devices(hosts)
    return SourcedValue(str(count), f"{cluster.location.file}: the number of ranks") if count else None


def _count_listed_ranks(cluster: Block, hosts: Sequence[ListedHost]) -> int:
    """Return 0 if no worker lists ranks. Raise SettingError if the numbering is incomplete."""
    ranks = sorted(rank for host in hosts for rank in host.ranks)
    if not ranks:
        return 0
    if ranks != list(range(len(ranks))) or not all(host.ranks for host in hosts):
        problem = f"ranks must cover 0 to {len(ranks) - 1} exactly once, with at least one per worker"
        raise cluster.values["workers"].location.error(problem, "number them without gaps, or remove all ranks keys")
    return len(ranks)


def _count_devices(hosts: Sequence[ListedHost]) -> int:
    """Return the number of listed devices, or 0 if a worker has ``local_devices: all``."""
    count = 0
    for host in hosts:
        if host.devices is None:
            return 0
        count += len(host.devices)
    return count


def _read_window(join: Block, ranks: SourcedValue | None, start: str | None) -> dict[str, SourcedValue]:
    """Return the join window's options. The minimum and target rank counts default to the listed workers' total."""
    counts = dict.fromkeys(("min_rank_start", "target_ranks"), YamlValue.as_int)
    timeouts = dict.fromkeys(("join_timeout", "max_join_timeout"), YamlValue.as_seconds)
    options = join.options({"start": _read_start_mode, **counts, **timeouts})

    if ranks is not None:
        options.setdefault("min-rank-start", ranks)
    if "min-rank-start" not in options:
        discovery = join.get("discovery", YamlValue.as_bool)
        reason = "with discovery: true" if discovery else "with local_devices: all and no ranks"
        raise join.missing("min_rank_start", f"set the minimum number of ranks; it cannot be inferred {reason}")

    start_mode = start or join.get("start", _read_start_mode)
    if start == StartMode.MANUAL.value:
        # Only the command line's --start overrides a target that the file itself sets.
        options.pop("target-ranks", None)
    elif ranks is not None and start_mode != StartMode.MANUAL.value:
        options.setdefault("target-ranks", ranks)
    return options


def _read_start_mode(value: YamlValue) -> str:
    return value.parse(enum_type(StartMode)).value
