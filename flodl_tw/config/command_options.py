"""The ``flodl-tw`` commands and their options.

The tests are in ``tests/unit/config/test_declarations.py``.
"""

from flodl_tw.config import shared_options as shared
from flodl_tw.config.batch_options import build_batch_command
from flodl_tw.config.launch_options import build_launch_command
from flodl_tw.config.option import Argument, Command, Group
from flodl_tw.config.value_types import (
    DeviceList,
    Duration,
    Flag,
    FractionalDuration,
    Integer,
    Number,
    OneOf,
    PositiveDuration,
    Repeated,
    Text,
    Utf8,
)
from flodl_tw.core.addresses import DEFAULT_PORT
from flodl_tw.core.wire import extensions

RANKS = Group("Ranks")
DEVICES = RANKS.add(
    "devices",
    DeviceList("LIST"),
    None,
    "GPUs to use: all, indices such as 0,2 or 0-3, or GPU-... and MIG-... UUIDs.",
    default_help="all",
)
VIRTUAL_LOCAL_RANK = RANKS.add(
    "virtual-local-rank", Flag(), False, "Show each rank only its own GPU, as device 0, and set LOCAL_RANK to 0."
)
MASTER_ADDR = RANKS.add(
    "master-addr",
    OneOf({"controller": False, "rank0": True}),
    False,
    "Point MASTER_ADDR at the controller's store, or at torch's own store on rank 0's host.",
)
STOP_GRACE = RANKS.add(
    "stop-grace",
    FractionalDuration(extensions.MAX_GRACE),
    None,
    "Time between SIGTERM and SIGKILL when stopping ranks.",
    default_help="10m at a planned stop, 2m if a host leaves a job that continues, 30 after a failure",
)
NO_PROBE = RANKS.add(
    "no-probe",
    Flag(),
    False,
    "Do not monitor collectives in Python ranks. Disables hang detection and the corrections to Trainer.",
)

WARM_RESTARTS = Group("Restarts")
AUTO_RESUME = WARM_RESTARTS.add(
    "auto-resume", Flag(), False, "Make Hugging Face's Trainer resume from its output_dir, and save when it is stopped."
)
WARM_RESTART = WARM_RESTARTS.add(
    "warm-restart", Flag(), False, "After a failure, fork ranks from a process that has already imported torch."
)
PRELOAD = WARM_RESTARTS.add(
    "preload", Repeated("MODULES"), None, "Other installed modules to import for --warm-restart, comma-separated."
)

RANK_LOGS = Group("Logging")
LOG_DIR = RANK_LOGS.add("log-dir", Text("DIR"), None, "Also save rank output in a private subdirectory of DIR.")

JOINING = Group("Joining")
NPROC = JOINING.add(
    "nproc", Integer(1, 256), None, "Start N CPU-only ranks. With --devices, divide those GPUs among N ranks."
)
HOST = JOINING.add(
    "host", Utf8("NAME"), None, "This host's name in the world.", default_help="$FLODL_HOST_NAME or the hostname"
)
NODE_RANK = JOINING.add(
    "node-rank",
    Integer(0, extensions.MAX_NODES),
    None,
    "This host's position in the rank order.",
    default_help="by name under launch, or by arrival at a separate controller",
)
CONNECT_TIMEOUT = JOINING.add(
    "connect-timeout",
    Duration(),
    None,
    "Time to wait for the controller.",
    default_help="about 30; 600 for launch; 10 for each ssh login",
)
PERSIST = JOINING.add("persist", Flag(), False, "Join again after each run, whether it succeeded or failed.")
CHECK = JOINING.add("check", Flag(), False, "Check whether this host would be admitted, without joining.")
HEALTH_CHECK = JOINING.add(
    "health-check", Text("COMMAND"), None, "Shell command that must succeed before each join and each restart."
)
HEALTH_CHECK_TIMEOUT = JOINING.add(
    "health-check-timeout", PositiveDuration(3600), 60.0, "Time after which the health check fails."
)
ADVERTISE = JOINING.add(
    "advertise", Repeated("ADDRESSES"), None, "Other IP addresses from which ranks access the store, comma-separated."
)

BUILD = Group("Compatibility checks")
LIBTORCH = BUILD.add(
    "libtorch",
    Utf8("LABEL"),
    None,
    "Build target of the program, such as sm90 or gfx942.",
    default_help="the first GPU's architecture, or cpu",
)
NCCL_VERSION = BUILD.add(
    "nccl-version",
    Text("X.Y.Z"),
    None,
    "NCCL version of the ranks.",
    default_help="that of the program's torch, if known",
)
RUN_ID = BUILD.add("run-id", Utf8("ID"), None, "Rendezvous ID that hosts must share, like launch --rdzv-id.")

FLODL = Group("flodl programs")
FDL_YML = FLODL.add("fdl-yml", Text("FILE"), None, "Read defaults from the join: block of this fdl.yml.")
DATA_PATH = FLODL.add("data-path", Utf8("PATH"), None, "Location of the dataset on this host.")
GPU_RAM_SHARE = FLODL.add(
    "gpu-ram-share",
    Number(1024),
    None,
    "Share of host memory for an integrated GPU, such as 0.5. 0 is refused; "
    "more than 1 suits platforms that underreport their memory.",
)

TLS = Group("Security")
TLS_CA = TLS.add(
    "tls-ca", Text("FILE"), None, "Use TLS, trusting the CAs or the controller certificate in this PEM file."
)
TLS_PIN = TLS.add(
    "tls-pin", Repeated("SHA256"), None, "Use TLS, trusting the key with this hash, as printed by flodl-tw token --pki."
)

CLIENT_TLS = Group("Security")
TLS_CERT = CLIENT_TLS.add("tls-cert", Text("FILE"), None, "PEM certificate for a controller with --tls-client-ca.")
TLS_KEY = CLIENT_TLS.add("tls-key", Text("FILE"), None, "PEM private key for --tls-cert.")

STANDALONE = Group("Ranks")
TOTAL_NPROC = STANDALONE.add(
    "nproc", NPROC.type, None, "Total number of ranks. Without --devices, GPU visibility is unchanged.", short="n"
)
HOSTS = STANDALONE.add("hosts", Integer(1, 256), 1, "Number of hosts to simulate.")
STDIN = STANDALONE.add(
    "stdin",
    OneOf({mode: mode for mode in ("any", "terminal", "none")}),
    None,
    "The stdin that ranks may read: all under launch (default: any), rank 0 under run (default: terminal).",
)

OUTPUT = Group("Output")
JSON = OUTPUT.add("json", Flag(), False, "Print the controller's JSON instead of text.")
NO_COLOR = OUTPUT.add("no-color", Flag(), False, "Disable colored output.")

STATUS = Group("Output")
WATCH = STATUS.add("watch", Flag(), False, "Print the status again whenever it changes.")

EVENTS = Group("Output")
FOLLOW = EVENTS.add("follow", Flag(), False, "Keep printing new events as they occur.", short="f")

STACKS = Group("Output")
STACK_RANK = STACKS.add("rank", Integer(0), None, "Show only this global rank.")

LOGS = Group("Output")
LOG_RANK = LOGS.add("rank", Integer(0), 0, "The global rank to show.")
FOLLOW_LOGS = LOGS.add(
    "follow", Flag(), False, "Keep printing new output, across restarts, until the run ends.", short="f"
)

INTERRUPTION = Group("Options")
REASON = INTERRUPTION.add("reason", Text("TEXT"), None, "Explanation to log and send to every host.")
STOPPING = Group("Options")
OPERATOR_GRACE = STOPPING.add(
    "stop-grace",
    FractionalDuration(extensions.MAX_GRACE),
    None,
    "Time between SIGTERM and SIGKILL on every host. This also shortens a stop that is under way.",
    default_help="each host's own",
)

SIMULATION = Group("Simulation")
SIMULATED_HOSTS = SIMULATION.add("hosts", Integer(1, 4096), 4, "Number of hosts to simulate.")
GPUS = SIMULATION.add("gpus", Integer(1, 256), 8, "Number of GPUs that each host reports.")
BAD = SIMULATION.add(
    "bad",
    Text("KINDS"),
    None,
    "Add a host that should be refused, for each listed defect: nccl,vendor,dataset,duplicate.",
)
SECS = SIMULATION.add("secs", FractionalDuration(7 * 24 * 3600), 60.0, "Duration of the simulated training.")

CERTIFICATE = Group("TLS certificate")
PKI = CERTIFICATE.add("pki", Text("DIR"), None, "Also create a private key and a self-signed certificate in DIR.")
NAMES = CERTIFICATE.add(
    "names", Repeated("NAMES"), None, "Extra host names and addresses to put in the certificate, comma-separated."
)

TUNNEL = Group("Options")
PORT = TUNNEL.add("port", Integer(0, 65535), DEFAULT_PORT, "Port to listen on at 127.0.0.1; 0 picks a free one.")

JOBS = Group("Options")
JOB = JOBS.add("job", Text("ID"), None, "The job ID from flodl-tw jobs, or the job's --rdzv-id or Slurm job ID.")

JOB_LIST = Group("Options")
JOBS_JSON = JOB_LIST.add("json", Flag(), False, "Print the list as JSON.")

HISTORY = Group("Logging")
HISTORY.add(
    "state-dir",
    Text("DIR"),
    None,
    "Directory for the job's history and report.",
    default_help="~/.local/state/flodl-tw",
)

REPORT = Group("Options")
REPORT_STATE_DIR = REPORT.add("state-dir", Text("DIR"), None, "Read the state directory of a job or a controller.")
REPORT_JSON = REPORT.add("json", Flag(), False, "Print JSON instead of text.")
HTML = REPORT.add("html", Text("FILE"), None, "Write a self-contained web page instead of text.")

_ADDRESS = Argument(
    "address",
    "HOST[:PORT]",
    f"Controller address (default: 127.0.0.1:{DEFAULT_PORT}, or else your running job).",
)
_HOST_NAME = Argument("name", "NAME", "Name of the host, as shown by flodl-tw status.", is_required=True)
_REMOTE = f"Controller address (default port: {DEFAULT_PORT})."
_REQUIRED_ADDRESS = Argument("address", "HOST[:PORT]", f"{_REMOTE} Required without --job.")
_WORKERS = (RANKS, WARM_RESTARTS, RANK_LOGS, shared.LOGGING)
_OPERATOR = (JOBS, shared.AUTHENTICATION, TLS)
COMMANDS = {
    "run": Command(
        "Run PROGRAM on this machine with a built-in controller.",
        "-n 4 -- python train.py",
        (STANDALONE, shared.RESTARTS, *_WORKERS, HISTORY, shared.NOTIFICATIONS, shared.JOB_STORE),
        common=(TOTAL_NPROC, DEVICES, shared.MAX_RESTARTS, AUTO_RESUME, shared.HANG_TIMEOUT, WARM_RESTART),
        has_program=True,
    ),
    "join": Command(
        "Join a controller and run one rank of PROGRAM per GPU.",
        "node-a --token-file run.token -- python train.py",
        (JOINING, *_WORKERS, shared.AUTHENTICATION, TLS, CLIENT_TLS, BUILD, shared.SIGNATURES, FLODL),
        Argument("controller", "HOST[:PORT]", f"{_REMOTE} Required unless --fdl-yml provides it."),
        common=(shared.TOKEN_FILE, DEVICES, NPROC),
        has_program=True,
    ),
    "token": Command(
        "Create a token file for the hosts of launch, or for a controller.",
        "run.token --pki certs",
        (CERTIFICATE,),
        Argument("file", "FILE", "File to create (default: run.token)."),
        note="launch needs one only if its hosts do not share your home directory.",
    ),
    "jobs": Command("List your running and recent jobs, newest first.", "--json", (JOB_LIST,)),
    "status": Command("Show the status of the current run.", "node-a --watch", (STATUS, OUTPUT, *_OPERATOR), _ADDRESS),
    "events": Command(
        "Show the last 4000 events, one per line.", "node-a --follow", (EVENTS, OUTPUT, *_OPERATOR), _ADDRESS
    ),
    "stacks": Command("Show ranks' Python stacks, grouping identical ones.", "node-a", (STACKS, *_OPERATOR), _ADDRESS),
    "logs": Command("Show a rank's recent output.", "node-a --rank 2 --follow", (LOGS, *_OPERATOR), _ADDRESS),
    "report": Command("Show a job's result, failures and lost time.", "--html report.html", (JOBS, REPORT)),
    "runs": Command(
        "List a controller's recent runs and their results.", "node-a --json", (OUTPUT, *_OPERATOR), _ADDRESS
    ),
    "wait": Command(
        "Wait for a running job; exit with 0 if it succeeds, or else 1.",
        "node-a",
        _OPERATOR,
        _ADDRESS,
        note="After a job has ended, status 0 needs --job with the ID from flodl-tw jobs.",
    ),
    "start": Command("Close the join window and start training.", "node-a --token-file run.token", _OPERATOR, _ADDRESS),
    "abort": Command(
        "Stop the run on every host.", "--reason 'wrong dataset'", (INTERRUPTION, STOPPING, *_OPERATOR), _ADDRESS
    ),
    "restart": Command(
        "Restart all ranks in a new round.", "--reason 'new code'", (INTERRUPTION, STOPPING, *_OPERATOR), _ADDRESS
    ),
    "exclude": Command(
        "Keep host NAME out of training (quarantine), restarting the round if needed.",
        "node-a gpu-7 --reason 'ECC errors'",
        (INTERRUPTION, *_OPERATOR),
        _REQUIRED_ADDRESS,
        operand=_HOST_NAME,
    ),
    "include": Command(
        "Release the host NAME from quarantine.", "node-a gpu-7", _OPERATOR, _REQUIRED_ADDRESS, operand=_HOST_NAME
    ),
    "tunnel": Command(
        "Open a local proxy for clients without TLS support.",
        "node-a --tls-ca ca.pem",
        (TUNNEL, TLS, CLIENT_TLS),
        Argument("address", "HOST[:PORT]", f"{_REMOTE} Required."),
    ),
    "rehearse": Command(
        "Simulate hosts to test a controller's monitoring without GPUs.",
        "--hosts 16 --bad nccl",
        (SIMULATION, shared.AUTHENTICATION),
        Argument("address", "HOST[:PORT]", f"Controller address (default: 127.0.0.1:{DEFAULT_PORT})."),
    ),
    "replay": Command(
        "Check an event log against this version's rules for forming a world.",
        "events.jsonl",
        argument=Argument("file", "FILE", "Log from --event-log or GET /runs/RUN_ID.", is_required=True),
    ),
}
_LAUNCH = build_launch_command(COMMANDS["run"], COMMANDS["join"])
COMMANDS = {"launch": _LAUNCH, "batch": build_batch_command(_LAUNCH), **COMMANDS}
