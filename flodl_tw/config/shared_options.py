"""Option groups that the controller shares with ``flodl-tw`` commands."""

from flodl_tw.config.option import Group
from flodl_tw.config.value_types import (
    Duration,
    ExitCodes,
    FractionalDuration,
    Integer,
    OneOf,
    OptionalDuration,
    Signature,
    Size,
    Text,
)

AUTHENTICATION = Group("Security")
TOKEN_FILE = AUTHENTICATION.add(
    "token-file", Text("FILE"), None, "Token file (32 hex digits, mode 0600).", default_help="$FLODL_JOIN_TOKEN"
)

SIGNATURES = Group("Compatibility checks")
DATASET_SIG = SIGNATURES.add(
    "dataset-sig", Signature(), None, "Dataset signature that hosts must share (64 hex digits)."
)
MODEL_SIG = SIGNATURES.add("model-sig", Signature(), None, "Model signature that hosts must share (64 hex digits).")

RESTARTS = Group("Restarts")
MAX_RESTARTS = RESTARTS.add(
    "max-restarts",
    Integer(0),
    None,
    "Restart all ranks after a failure, up to N times in the whole run. The program must save and resume.",
    default_help="0; 3 for batch",
)
RESTART_BACKOFF = RESTARTS.add(
    "restart-backoff",
    FractionalDuration(24 * 3600),
    60.0,
    "Maximum restart delay after repeated quick failures; 0 disables the delay.",
)
FATAL_EXIT_CODES = RESTARTS.add(
    "fatal-exit-codes", ExitCodes(), None, "Rank exit codes that end the run without a restart, such as 2,42."
)
MAX_PREEMPTIONS = RESTARTS.add(
    "max-preemptions", Integer(0), None, "Separate restart budget for hosts that leave on SIGTERM or SIGINT."
)
RANK_MULTIPLE = RESTARTS.add(
    "rank-multiple", Integer(1, 4096), 1, "Keep the world size a multiple of N; surplus hosts become spares."
)
HANG_TIMEOUT = RESTARTS.add(
    "hang-timeout",
    Duration(0),
    0,
    "Treat this long without a collective or a step as a hang, which is a failure, unless a rank keeps working.",
    default_help="off",
)
HANG_STARTUP_TIMEOUT = RESTARTS.add(
    "hang-startup-timeout",
    Duration(0),
    600,
    "Replaces --hang-timeout during startup and compilation, and, if it is longer, while a rank keeps working; "
    "0 means no limit.",
    default_help="--hang-timeout, if set, but at least 600",
)

NOTIFICATIONS = Group("Logging")
NOTIFY = NOTIFICATIONS.add(
    "notify",
    Text("COMMAND"),
    None,
    "Shell command to run on the controller's host at each stall and restart, and at the end. It reads the message.",
)

# The ranks of ``run`` are on the controller's machine, so it does not have this option.
OUTAGES = Group(RESTARTS.title)
OUTAGE_TIMEOUT = OUTAGES.add(
    "outage-timeout",
    OptionalDuration(25),
    300,
    "Length of the network outage that the job survives, at least 25 s; 0 gives up on an unreachable host after 25 s.",
)

# A separate controller has the same options with fixed defaults.
JOB_STORE = Group("PyTorch store")
STORE_MAX_BYTES = JOB_STORE.add(
    "store-max-bytes",
    Size(1 << 20),
    None,
    "Maximum size of a world's store.",
    default_help="an eighth of the machine's or cgroup's memory, from 256M to 256G",
)
STORE_MAX_KEYS = JOB_STORE.add(
    "store-max-keys",
    Integer(),
    None,
    "Maximum keys in a world's store.",
    default_help="a million for every 256M of the default --store-max-bytes",
)

LOGGING = Group("Logging")
LOG_FORMAT = LOGGING.add(
    "log-format",
    OneOf({"text": False, "json": True}),
    False,
    "Format of flodl-tw's own log; json is one object per line.",
)
