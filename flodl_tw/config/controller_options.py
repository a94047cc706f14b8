"""The options of ``twistd flodl-controller``. Most defaults come from the settings classes."""

from flodl_tw.config import shared_options as shared
from flodl_tw.config.option import Command, Group
from flodl_tw.config.value_types import Duration, Flag, Integer, OneOf, Size, Text, Utf8, enum_type
from flodl_tw.core.addresses import DEFAULT_PORT
from flodl_tw.core.membership.window_policy import StartMode, WindowSettings
from flodl_tw.core.membership.world import RelaySettings
from flodl_tw.core.run.coordinator import MIN_WORLD_SIZE, CoordinatorSettings
from flodl_tw.core.run.settings import AfterRun, ForwardSettings, OnLoss, RoundSettings
from flodl_tw.core.store.wire import StoreLimits

_window = WindowSettings()
_rounds = RoundSettings()
_forwards = ForwardSettings()
_store = StoreLimits()
_coordinator = CoordinatorSettings(())

WINDOW = Group("Join window")
CLUSTER = WINDOW.add(
    "cluster", Text("FILE"), None, "flodl cluster.yml, or fdl.yml with a cluster block. Options override the file."
)
MIN_RANK_START = WINDOW.add(
    "min-rank-start",
    Integer(),
    _window.min_rank_start,
    "Quorum: the minimum number of ranks needed to start.",
    default_help=f"{_window.min_rank_start}, or {MIN_WORLD_SIZE} with --coordinator",
)
TARGET_RANKS = WINDOW.add("target-ranks", Integer(), None, "Start as soon as this many ranks have joined.")
JOIN_TIMEOUT = WINDOW.add(
    "join-timeout",
    Duration(),
    _window.join_timeout,
    "Start after this long if there is a quorum. Counts from startup, or with --after-run rearm from the first "
    "host's arrival. Does not apply with --start manual.",
)
MAX_JOIN_TIMEOUT = WINDOW.add(
    "max-join-timeout",
    Duration(),
    _window.max_join_timeout,
    "Fail the run if no world has formed after this long, counted like --join-timeout.",
    default_help=f"{_window.max_join_timeout}, or --join-timeout if longer",
)
START = WINDOW.add(
    "start",
    enum_type(StartMode),
    _window.start_mode,
    "What starts training: the rank target or join timeout (auto), flodl-tw start (manual), or either (hybrid).",
)
MAX_REJECTS = WINDOW.add(
    "max-rejects",
    Integer(0),
    _window.max_rejects,
    "Fail if more authenticated hosts than this are refused; 0 means no limit.",
)

ELASTICITY = Group("Restarts")
ON_LOSS = ELASTICITY.add(
    "on-loss", enum_type(OnLoss), OnLoss.ABORT, "What the other ranks do when a host or rank fails."
)
REJOIN_TIMEOUT = ELASTICITY.add(
    "rejoin-timeout",
    Duration(),
    _rounds.rejoin_secs,
    "How long a restart that has a quorum waits for a failed host or its replacement.",
)
RESUME_TIMEOUT = ELASTICITY.add(
    "resume-timeout",
    Duration(0),
    0,
    "How long ranks keep running without the controller (0: off). Hosts need --master-addr rank0.",
)
SPARE_RANKS = ELASTICITY.add(
    "spare-ranks", Integer(0), _rounds.spare_ranks, "Maximum number of ranks on standby to replace failed hosts."
)
MAX_RANKS = ELASTICITY.add("max-ranks", Integer(), None, "Let a running world scale up to this many ranks.")
GROW_AFTER = ELASTICITY.add(
    "grow-after", Duration(), _rounds.grow_secs, "Time to wait after the last new host joins before scaling up."
)

LIFECYCLE = Group("Lifecycle")
AFTER_RUN = LIFECYCLE.add(
    "after-run",
    enum_type(AfterRun),
    AfterRun.EXIT,
    "After a run, exit with status 0 or 1, keep serving its state (hold), or open a new run (rearm).",
)
STATE_DIR = LIFECYCLE.add(
    "state-dir",
    Text("DIR"),
    None,
    "Directory for run history and the generated token.",
    default_help="$STATE_DIRECTORY, or else no history and a token under $XDG_STATE_HOME/flodl-tw",
)
DRAIN = LIFECYCLE.add(
    "drain", Flag(), False, "Take over the port from a controller started with --drain, and let it finish its run."
)

NETWORK = Group("Network")
PORT = NETWORK.add(
    "port", Integer(0, 65535), DEFAULT_PORT, "Port to listen on; 0 picks a free one and needs --port-file.", short="p"
)
PORT_FILE = NETWORK.add("port-file", Text("FILE"), None, "Write the port number to this file once listening.")
INTERFACE = NETWORK.add("interface", Text("ADDRESS"), None, "Address to listen on.", default_help="all, IPv4 and IPv6")
NCCL_SOCKET_IFNAME = NETWORK.add(
    "nccl-socket-ifname",
    Utf8("NAME"),
    None,
    "Network interface for ranks, unless the cluster file sets one for their host.",
)
PROXY_PROTOCOL_FROM = NETWORK.add(
    "proxy-protocol-from", Text("NETWORKS"), None, "Trusted proxies that send a PROXY header, such as 10.0.0.0/24,::1."
)
MAX_PENDING = NETWORK.add("max-pending", Integer(), 4096, "Maximum number of connections awaiting a handshake.")
MAX_PENDING_PER_HOST = NETWORK.add(
    "max-pending-per-host", Integer(), 1024, "Like --max-pending, but per address. Loopback is exempt."
)

SECURITY = Group("Security")
OPEN_ADMISSION = SECURITY.add("open-admission", Flag(), False, "Admit any user's hosts without a token, from anywhere.")
LOOPBACK_NEEDS_TOKEN = SECURITY.add(
    "loopback-needs-token", Flag(), False, "Require the token from local clients too. Use this behind a sidecar proxy."
)
TLS_CERT = SECURITY.add("tls-cert", Text("FILE"), None, "PEM certificate for TLS on the same port. Reloaded on change.")
TLS_KEY = SECURITY.add("tls-key", Text("FILE"), None, "PEM private key for --tls-cert, without a passphrase.")
TLS_CLIENT_CA = SECURITY.add(
    "tls-client-ca", Text("FILE"), None, "Require hosts to present a certificate for their name from these CAs (PEM)."
)
TLS_REQUIRED = SECURITY.add("tls-required", Flag(), False, "Require TLS for remote connections.")

COMPATIBILITY = Group("Compatibility checks")
BACKEND = COMPATIBILITY.add(
    "backend",
    OneOf({"nccl": True, "cpu": False, "gloo": False}),
    True,
    "Communication backend. nccl requires the same GPU vendor and NCCL minor version on all hosts.",
)

EVENTS = Group("Logging")
EVENT_LOG = EVENTS.add("event-log", Text("FILE"), None, "Append each event to this file as a line of JSON.")

TORCH_STORE = Group("PyTorch store")
STORE = TORCH_STORE.add(
    "store", OneOf({"native": True, "off": False}), True, "Serve torch.distributed's store on the same port."
)
STORE_ADMISSION = TORCH_STORE.add(
    "store-admission",
    OneOf({"address": False, "agent": True}),
    False,
    "Allow store access from the IP addresses of the world's hosts, or only through their agents.",
)
STORE_MAX_BYTES = TORCH_STORE.add(
    shared.STORE_MAX_BYTES.name, shared.STORE_MAX_BYTES.type, _store.total_bytes, shared.STORE_MAX_BYTES.help
)
STORE_MAX_KEYS = TORCH_STORE.add(
    shared.STORE_MAX_KEYS.name, shared.STORE_MAX_KEYS.type, _store.total_keys, shared.STORE_MAX_KEYS.help
)

FLODL = Group("flodl coordinator")
COORDINATOR = FLODL.add(
    "coordinator", Text("COMMAND"), None, "flodl program to run as each world's coordinator: 'PROGRAM ARGS' (no shell)."
)
COORDINATOR_TIMEOUT = FLODL.add(
    "coordinator-timeout", Duration(), _coordinator.start_secs, "Time allowed for the coordinator to start."
)
COORDINATOR_GRACE = FLODL.add(
    "coordinator-grace",
    Duration(),
    _coordinator.finish_secs,
    "Time allowed for the coordinator to exit after the last rank.",
)

FORWARDING = Group("Channel forwarding")
RENDEZVOUS = FORWARDING.add(
    "rendezvous",
    Text("MODE"),
    None,
    "Serve the rendezvous channel (native), disable it (off), or forward it to endpoints, as for --data.",
    default_help="native, or off with --backend cpu",
)
DATA = FORWARDING.add(
    "data", Text("ENDPOINTS"), None, "Forward the data channel to the first reachable of tcp:HOST:PORT,unix:PATH,..."
)
CONTROL = FORWARDING.add("control", Text("ENDPOINTS"), None, "Forward the control channel to an external coordinator.")
MAX_FORWARDS = FORWARDING.add(
    "max-forwards",
    Integer(),
    _forwards.most,
    "Maximum open connections per forwarded channel.",
    default_help="no limit",
)
FORWARD_GRACE = FORWARDING.add(
    "forward-grace", Duration(0), _forwards.grace_secs, "Time allowed for forwarded connections to finish at shutdown."
)
LOG_FORWARDS = FORWARDING.add(
    "log-forwards", Flag(), False, "Log each forwarded connection's close reason, byte counts and duration."
)
SEND_PROXY = FORWARDING.add(
    "send-proxy",
    Text("CHANNELS"),
    None,
    "Send a PROXY header when forwarding these channels: rendezvous,data,control.",
)
FRAME_CEILING = FORWARDING.add(
    "frame-ceiling",
    Size(4096),
    RelaySettings().frame_ceiling,
    "Largest frame that flodl's relays forward. Applies only if --control is set.",
)

CONTROLLER = Command(
    "Run a controller that forms a training world from the hosts that join it.",
    "--target-ranks 16 --token-file run.token",
    (
        WINDOW,
        shared.RESTARTS,
        shared.OUTAGES,
        ELASTICITY,
        LIFECYCLE,
        NETWORK,
        shared.AUTHENTICATION,
        SECURITY,
        COMPATIBILITY,
        shared.SIGNATURES,
        shared.LOGGING,
        EVENTS,
        shared.NOTIFICATIONS,
        TORCH_STORE,
        FLODL,
        FORWARDING,
    ),
    common=(TARGET_RANKS, MIN_RANK_START, PORT, shared.TOKEN_FILE, shared.MAX_RESTARTS, CLUSTER),
)
SCOPED = frozenset(option.name for option in (PORT, TLS_CERT, TLS_KEY))
"""Options that mean something else to ``join`` or ``tunnel``, and so have ``FLODL_TW_CONTROLLER_*`` variables."""
NAMES = frozenset(option.name for option in CONTROLLER.options)
