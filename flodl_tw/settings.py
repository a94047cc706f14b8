"""Builds and validates the controller's settings. Only the token file and the cluster file are opened."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Final

from flodl_tw.config import controller_options as opt
from flodl_tw.config import listener
from flodl_tw.config import shared_options as shared
from flodl_tw.config.coordinator import read_coordinator
from flodl_tw.config.failover import STORE_WARNING, read_resume_timeout
from flodl_tw.config.reader import OptionReader
from flodl_tw.config.token_file import WarningCallback, load_token, token_permission_warning
from flodl_tw.core.addresses import DEFAULT_PORT, classify, format_endpoint
from flodl_tw.core.commands import PROXY_ENDPOINT
from flodl_tw.core.errors import SettingError
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.membership.world import LaunchSettings, RelaySettings, WorkerFields
from flodl_tw.core.run.coordinator import MIN_WORLD_SIZE
from flodl_tw.core.run.settings import AfterRun, ForwardSettings, HangSettings, OnLoss, RoundSettings, RunSettings
from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.core.tls import ServerTls
from flodl_tw.core.tokens import TOKEN_VARIABLE, format_path, generate_view_key
from flodl_tw.core.wire.proxy_protocol import Network
from flodl_tw.limits import SCALE_VARIABLE, Limits, parse_scale, scaled

if TYPE_CHECKING:
    from flodl_tw.config.cluster_file import ClusterFile
    from flodl_tw.web.auth import JobIdentity

_NEEDS_RESTARTS: Final = ("needs restarts, which --on-loss continue disables", "remove one of the two options")
"""The problem and the fix for an option that conflicts with ``--on-loss continue``."""


@dataclass(frozen=True, slots=True)
class ControllerSettings:
    """The controller's configuration. Only ``from_options`` validates it; the constructor does not.

    ``token`` (16 bytes) is required from joining hosts if set; ``token_source`` names its origin in messages.
    ``advertised`` is the name or address that hosts connect to.

    ``one_user`` protects a loopback controller on a shared machine. Even local joins, starts and aborts need
    ``server.controller.token`` (generated if unset), and only this user's processes can use the ranks' channels.

    ``interface``, ``port``, ``port_file``, ``state_dir`` and ``warnings`` are for the code that
    opens the port. The server uses only ``state_dir`` and ``port``, to locate the record of a resumable run.
    """

    run: RunSettings = field(default_factory=RunSettings)
    token: bytes | None = field(default=None, repr=False)
    token_source: str | None = None
    machine_token: bytes | None = field(default=None, repr=False, kw_only=True)
    """A second token for joins, which the user's launchers on this machine have whatever their home directory is."""
    one_user: bool = False
    loopback_needs_token: bool = False
    """Whether local clients need the token too. Behind a sidecar proxy, every client appears local."""
    proxies: tuple[Network, ...] = ()
    """Networks whose connections start with a PROXY header."""
    introduced: frozenset[str] = frozenset()
    """Forwarded channels whose backends receive a PROXY header."""
    limits: Limits = field(default_factory=Limits)
    backends: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    forwards: ForwardSettings = field(default_factory=ForwardSettings)
    native_rendezvous: bool = True
    after_run: AfterRun = AfterRun.HOLD
    max_pending: int = opt.MAX_PENDING.default
    max_pending_per_host: int = opt.MAX_PENDING_PER_HOST.default
    _: KW_ONLY
    interface: str = ""
    port: int = DEFAULT_PORT
    port_file: Path | None = None
    open_admission: bool = False
    tunnel_only: bool = False
    """Whether hosts join through sshd, under accounts that look like any other local user."""
    drain: bool = False
    state_dir: Path | None = None
    event_log: Path | None = None
    history: Path | None = None
    """Directory for run history; None disables it."""
    said_hellos: Path | None = None
    """File for the hello replay cache; None keeps the cache in memory."""
    drained_run: str | None = None
    """ID of the run that the port's previous controller is still finishing."""
    warnings: tuple[str, ...] = ()
    advertised: str | None = None
    tls: ServerTls | None = None
    job: JobIdentity | None = None
    """Set by ``launch`` and ``run``."""
    own_names: tuple[str, ...] = ()
    """The names of a job's endpoint. The owner may use them in the Host header."""
    view_key: str = field(default_factory=generate_view_key, repr=False, compare=False)
    """The key in the dashboard's link. It allows reading the status, but not logs, stacks or actions."""
    notify: str | None = field(default=None, repr=False)
    """The shell command of ``--notify``. It needs a reactor that can start processes."""

    @property
    def admits_local_users(self) -> bool:
        """Whether every user of this machine may join without a token, and use the store."""
        return self.open_admission or self.tunnel_only

    def is_proxy(self, address: str) -> bool:
        """Return whether connections from this IP address must start with a PROXY header."""
        return any(ip_address(address) in network for network in self.proxies)

    def join_endpoint(self, host: str, port: int) -> str:
        """Return the address that hosts should join, as shown in the log and on the dashboard."""
        if self.advertised is None and classify(host).loopback and self.is_proxy(host):
            return PROXY_ENDPOINT
        is_wildcard = host in ("::", "0.0.0.0")  # noqa: S104
        bound = socket.gethostname() if is_wildcard else classify(host).text
        return format_endpoint(self.advertised or bound, port)

    @classmethod
    def from_options(
        cls, options: Mapping[str, object], environ: Mapping[str, str] | None = None, *, variables: bool = False
    ) -> ControllerSettings:
        """Build settings from ``twistd flodl-controller`` options (strings or numbers by long name).

        Missing and None options use their defaults; ``environ`` defaults to empty. Invalid ones raise SettingError.
        With ``variables``, ``FLODL_TW_*`` environment variables in ``environ`` supply missing options.
        """
        for name in options:
            if name not in opt.NAMES:
                hint = "use a name from twistd flodl-controller --help, spelled with dashes"
                raise SettingError(f"--{name}", "", "unknown option", hint)

        reader = OptionReader(options, environ or {}, variables=variables, scoped=opt.SCOPED)
        path = reader[opt.CLUSTER]
        if path is None:
            return _read_settings(reader, None)

        # Imported late, because PyYAML slows down startup.
        from flodl_tw.config.cluster_file import read_cluster_file

        start = reader.get(opt.START, None)
        cluster = read_cluster_file(path, start.value if start else None)
        return _read_settings(reader.with_file(cluster.options), cluster)


def _read_settings(options: OptionReader, cluster: ClusterFile | None) -> ControllerSettings:
    scale, warning = parse_scale(options.get_env(SCALE_VARIABLE))
    warnings = [] if warning is None else [warning]
    limits = Limits.at(scale)

    open_admission = _read_open_admission(options, cluster)
    token, token_source = _read_token(options, cluster, open_admission, warnings.append)

    nccl = options[opt.BACKEND]
    rendezvous = _read_rendezvous(options)
    backends = listener.read_backends(options, rendezvous)
    coordinator = read_coordinator(options, scale)
    resume_secs = read_resume_timeout(options, backends, open_admission=open_admission)
    if resume_secs:
        warnings.append(STORE_WARNING)

    default_quorum = opt.MIN_RANK_START.default if coordinator is None else MIN_WORLD_SIZE
    run = RunSettings(
        window=_read_window(options, scale, default_quorum),
        nccl=nccl,
        dataset_sig=options[shared.DATASET_SIG],
        model_sig=options[shared.MODEL_SIG],
        on_loss=options[opt.ON_LOSS],
        launch=_read_launch(options, cluster),
        one_salt=bool(backends),
        store=_read_store_limits(options),
        store_by_agent=options[opt.STORE_ADMISSION],
        rounds=replace(read_rounds(options, scale, limits), resume_secs=resume_secs),
        linger_secs=limits.linger,
        coordinator=coordinator,
        hangs=read_hangs(options),
    )

    port_file = options[opt.PORT_FILE]
    state_dir = options[opt.STATE_DIR]
    event_log = options[opt.EVENT_LOG]
    return ControllerSettings(
        token=token,
        token_source=token_source,
        run=run,
        loopback_needs_token=options[opt.LOOPBACK_NEEDS_TOKEN],
        proxies=listener.read_proxies(options),
        introduced=listener.read_send_proxy(options, backends),
        limits=limits,
        backends=backends,
        forwards=listener.read_forward_settings(options, backends),
        native_rendezvous=rendezvous == "native" and coordinator is None,
        interface=options[opt.INTERFACE] or "",
        port=listener.read_port(options),
        port_file=None if port_file is None else Path(port_file).absolute(),
        open_admission=open_admission,
        tunnel_only=cluster is not None and cluster.tunnel_only,
        drain=_read_drain(options),
        after_run=options[opt.AFTER_RUN],
        max_pending=options[opt.MAX_PENDING],
        max_pending_per_host=options[opt.MAX_PENDING_PER_HOST],
        state_dir=Path(state_dir).absolute() if state_dir else None,
        event_log=Path(event_log).absolute() if event_log else None,
        advertised=None if cluster is None else cluster.host,
        tls=listener.read_server_tls(options),
        notify=options[shared.NOTIFY],
        warnings=(*warnings, *_list_warnings(options, cluster, run)),
    )


def _read_open_admission(options: OptionReader, cluster: ClusterFile | None) -> bool:
    open_admission = options[opt.OPEN_ADMISSION] or (cluster is not None and cluster.open_admission)
    if open_admission and options[opt.LOOPBACK_NEEDS_TOKEN]:
        raise SettingError("--loopback-needs-token", "", "conflicts with --open-admission", "remove one of them")
    return open_admission


def _read_rendezvous(options: OptionReader) -> str:
    """Return ``native``, ``off``, or the endpoints to which the rendezvous channel is forwarded."""
    text = options[opt.RENDEZVOUS]
    if text is None:
        is_nccl = options[opt.BACKEND]
        return "native" if is_nccl else "off"
    keyword = text.lower()
    return keyword if keyword in ("native", "off") else text


def _list_warnings(options: OptionReader, cluster: ClusterFile | None, run: RunSettings) -> Iterator[str]:
    """Yield warnings about settings that are valid, but are unsafe or have no effect."""
    yield from listener.key_permission_warnings(options)
    yield from listener.proxy_trust_warnings(options)
    yield from listener.store_exposure_warnings(options)
    if cluster is not None:
        yield from cluster.notes
    if options.get(shared.OUTAGE_TIMEOUT, 0) and not run.outage_secs:
        modes = "--resume-timeout, --on-loss continue, --coordinator or forwarded channels"
        yield f"{options.source(shared.OUTAGE_TIMEOUT)} has no effect with {modes}; remove it"


def _read_drain(options: OptionReader) -> bool:
    drain = options[opt.DRAIN]
    if drain and listener.read_port(options) == 0:
        raise SettingError("--drain", "", "cannot take over a random port (--port 0)", "set a fixed --port")
    return drain


def _read_token(
    options: OptionReader, cluster: ClusterFile | None, open_admission: bool, warn: WarningCallback
) -> tuple[bytes | None, str | None]:
    """Return the token and its source. The cluster file has the lowest precedence."""
    token, source = load_token(options, warn)
    setting = options.source(shared.TOKEN_FILE) if options[shared.TOKEN_FILE] is not None else TOKEN_VARIABLE

    if cluster is not None and cluster.token is not None:
        path = options[opt.CLUSTER] or ""
        if warning := token_permission_warning("--cluster", path):
            warn(warning)
        if token is None:
            token = cluster.token
            source = format_path(path)
            setting = "the cluster file's token"

    if token is not None and open_admission:
        raise SettingError("--open-admission", "", f"conflicts with {setting}", "remove one of them")
    return token, source


def _read_window(options: OptionReader, scale: float, default_quorum: int) -> WindowSettings:
    join_timeout = options[opt.JOIN_TIMEOUT]
    cap = options.get(opt.MAX_JOIN_TIMEOUT, max(opt.MAX_JOIN_TIMEOUT.default, join_timeout))
    are_counts_explicit = all(
        option in options and not options.is_from_file(option) for option in (opt.MIN_RANK_START, opt.TARGET_RANKS)
    )
    settings = WindowSettings(
        min_rank_start=options.get(opt.MIN_RANK_START, default_quorum),
        target_ranks=options[opt.TARGET_RANKS],
        join_timeout=join_timeout,
        max_join_timeout=cap,
        start_mode=options[opt.START],
        max_rejects=options[opt.MAX_REJECTS],
        window_secs=scaled(join_timeout, scale),
        cap_secs=scaled(cap, scale),
        # As in flodl, the world may exceed the target if the quorum or target is a default or from a cluster file.
        can_exceed_target=options[opt.TARGET_RANKS] is not None and not are_counts_explicit,
    )

    sources = {option.name: options.source(option) for option in opt.WINDOW.options}
    settings.check(sources.__getitem__)
    return settings


def read_rounds(options: OptionReader, scale: float, limits: Limits) -> RoundSettings:
    """Return the restart and scaling policy."""
    restarts = options[shared.MAX_RESTARTS]
    spare = options[opt.SPARE_RANKS]
    max_ranks = options[opt.MAX_RANKS]
    if restarts and options[opt.ON_LOSS] is OnLoss.CONTINUE:
        raise SettingError(options.source(shared.MAX_RESTARTS), restarts, *_NEEDS_RESTARTS)

    preemptions = options[shared.MAX_PREEMPTIONS]
    multiple = options[shared.RANK_MULTIPLE]
    if preemptions and options[opt.ON_LOSS] is OnLoss.CONTINUE:
        raise options.error(shared.MAX_PREEMPTIONS, *_NEEDS_RESTARTS)

    if options.get(opt.TARGET_RANKS, 0) % multiple:
        raise options.error(opt.TARGET_RANKS, f"not a multiple of --rank-multiple {multiple}", "change one of them")
    if spare and not (restarts or preemptions):
        raise SettingError(options.source(opt.SPARE_RANKS), spare, "spares need restarts", "add --max-restarts")
    _check_max_ranks(options, max_ranks)

    outage_secs = options[shared.OUTAGE_TIMEOUT]
    return RoundSettings(
        max_restarts=restarts,
        rejoin_secs=scaled(options[opt.REJOIN_TIMEOUT], scale),
        max_ranks=max_ranks,
        grow_secs=scaled(options[opt.GROW_AFTER], scale),
        spare_ranks=spare,
        able_secs=limits.can_restart,
        ready_secs=limits.ready,
        max_backoff_secs=options[shared.RESTART_BACKOFF],
        fatal_exit_codes=options.get(shared.FATAL_EXIT_CODES, frozenset[int]()),
        max_preemptions=preemptions,
        rank_multiple=multiple,
        outage_secs=scaled(outage_secs, scale) if outage_secs else 0,
        early_loss_secs=limits.link_stall,
    )


def _check_max_ranks(options: OptionReader, max_ranks: int | None) -> None:
    """Raise SettingError if ``--max-ranks`` is set, but the world cannot restart or already starts larger."""
    if max_ranks is not None and options[opt.ON_LOSS] is OnLoss.CONTINUE:
        raise SettingError(options.source(opt.MAX_RANKS), max_ranks, *_NEEDS_RESTARTS)

    min_ranks = max(options.get(opt.MIN_RANK_START, 1), options.get(opt.TARGET_RANKS, 1))
    if max_ranks is not None and max_ranks < min_ranks:
        problem = f"must be at least {min_ranks}, the initial world size"
        raise SettingError(options.source(opt.MAX_RANKS), max_ranks, problem, "raise it, or lower --target-ranks")


def read_hangs(options: OptionReader) -> HangSettings:
    """Return the hang timeouts. They depend on the training program, so ``FLODL_NET_TIMEOUT_SCALE`` does not apply."""
    timeout = options[shared.HANG_TIMEOUT]
    default_startup = max(timeout, shared.HANG_STARTUP_TIMEOUT.default) if timeout else 0
    startup = options.get(shared.HANG_STARTUP_TIMEOUT, default_startup)
    return HangSettings(timeout or None, startup or None)


def _read_store_limits(options: OptionReader) -> StoreLimits | None:
    limits = StoreLimits(total_bytes=options[opt.STORE_MAX_BYTES], total_keys=options[opt.STORE_MAX_KEYS])
    return limits if options[opt.STORE] else None


def _read_launch(options: OptionReader, cluster: ClusterFile | None) -> LaunchSettings:
    relay = None
    if options[opt.CONTROL] is not None:
        ceiling = options[opt.FRAME_CEILING]
        relay = RelaySettings(data_channel=options[opt.DATA] is not None, frame_ceiling=ceiling)

    walk_in = WorkerFields() if cluster is None else cluster.walk_in
    walk_in = replace(walk_in, nccl_socket_ifname=options[opt.NCCL_SOCKET_IFNAME] or "")
    if cluster is None:
        return LaunchSettings({}, walk_in, relay)

    roster = {
        host: replace(fields, nccl_socket_ifname=fields.nccl_socket_ifname or walk_in.nccl_socket_ifname)
        for host, fields in cluster.roster.items()
    }
    from_file = {option.name for option in opt.WINDOW.options if options.is_from_file(option)}
    layout = replace(cluster.layout, derived=cluster.layout.derived & from_file)
    return LaunchSettings(roster, walk_in, relay, layout=layout)
