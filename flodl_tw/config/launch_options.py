"""torchrun's options, as accepted by ``flodl-tw launch``."""

from flodl_tw.config.option import Argument, Command, Group
from flodl_tw.config.shared_options import OUTAGES, RESTARTS
from flodl_tw.config.value_types import Flag, Integer, OneOf, Text, Utf8

NODES = Group("Rendezvous")
NNODES = NODES.add("nnodes", Text("MIN[:MAX]"), "1", "Number of nodes.")
NPROC_PER_NODE = NODES.add(
    "nproc-per-node",
    Text("N"),
    "1",
    "Ranks on this node: a number, gpu, cpu, auto, or a device type such as xpu.",
    default_help="1; gpu in Slurm",
)
RDZV_ENDPOINT = NODES.add(
    "rdzv-endpoint", Text("HOST[:PORT]"), None, "Node that runs the controller (default port: 29400)."
)
RDZV_ID = NODES.add("rdzv-id", Utf8("ID"), "none", "Rendezvous ID, which all nodes must share.")
RDZV_BACKEND = NODES.add(
    "rdzv-backend", Text("NAME"), "static", "With static, --node-rank 0 also tries to start the controller."
)
RDZV_CONF = NODES.add("rdzv-conf", Text("KEY=VALUE,..."), None, "join_timeout, timeout, last_call_timeout, is_host.")
STANDALONE = NODES.add(
    "standalone", Flag(), False, "Run a single node on a free port: on loopback, except under Slurm."
)
MASTER_ADDR = NODES.add("master-addr", Text("HOST"), "127.0.0.1", "Controller address, without --rdzv-endpoint.")
MASTER_PORT = NODES.add(
    "master-port",
    Integer(0, 65535),
    29500,
    "Controller port, without --rdzv-endpoint.",
    default_help="29500; a free one for a single node or --hostfile",
)

SSH = Group("Starting hosts over ssh")
HOSTFILE = SSH.add("hostfile", Text("FILE"), None, "Start the job on every host in FILE, one HOST [slots=N] per line.")
CLUSTER = SSH.add(
    "cluster",
    Text("FILE"),
    None,
    "Start a flodl program on every worker in this cluster.yml. Ignores $FLODL_TW_CLUSTER.",
)
BACKEND = SSH.add(
    "backend",
    OneOf({"nccl": True, "cpu": False, "gloo": False}),
    True,
    "Communication backend of the program that --cluster starts.",
)
REMOTE_PYTHON = SSH.add(
    "remote-python", Text("PATH"), None, "Python with flodl-tw on the hosts.", default_help="the path of this Python"
)

SCRIPT = Group("Ranks")
MODULE = SCRIPT.add("module", Flag(), False, "Run SCRIPT as a module, like python -m.", short="m")
NO_PYTHON = SCRIPT.add("no-python", Flag(), False, "Execute SCRIPT directly.")
RUN_PATH = SCRIPT.add("run-path", Flag(), False, "Run SCRIPT as a Python file, overriding --module and --no-python.")
ROLE = SCRIPT.add("role", Utf8("NAME"), "default", "Value of ROLE_NAME.")
SHUTDOWN_TIMEOUT = SCRIPT.add("shutdown-timeout", Text("SECONDS"), None, "Same as --stop-grace.")
NUMA_BINDING = SCRIPT.add(
    "numa-binding",
    OneOf({mode: mode for mode in ("node", "socket", "exclusive", "core-complex")}),
    None,
    "Bind each rank to the CPUs of its GPU's NUMA node.",
)

CONSOLE = Group("Logging")
REDIRECTS = CONSOLE.add(
    "redirects",
    Text("STREAMS"),
    "0",
    "Streams to write only to files: 1 (stdout), 2 (stderr), 3 (both) or LOCAL_RANK:N,...",
    short="r",
)
TEE = CONSOLE.add(
    "tee", Text("STREAMS"), "0", "Like --redirects, but also print to the console with a prefix.", short="t"
)
LOCAL_RANKS_FILTER = CONSOLE.add("local-ranks-filter", Text("LIST"), None, "Local ranks to show on the console.")
PREFIX_TEMPLATE = CONSOLE.add(
    "log-line-prefix-template", Text("TEXT"), "[${role_name}${local_rank}]:", "Line prefix for --tee."
)

UNUSED = Group("Ignored, with a warning")
EXIT_BARRIER_TIMEOUT = UNUSED.add(
    "exit-barrier-timeout", Text("VALUE"), None, "The controller waits for the last node without a time limit."
)
for _name, _equivalent in {
    "monitor-interval": "Rank exits are detected immediately.",
    "start-method": "Every rank is a new process.",
    "event-log-handler": "Use flodl-tw events, or --log-format json.",
    "duplicate-stdout-filters": "Search the files in --log-dir.",
    "duplicate-stderr-filters": "Search the files in --log-dir.",
    "local-addr": "The controller detects each node's address; add others with --advertise.",
    "logs-specs": "Use --log-dir, --redirects and --tee.",
    "signals-to-handle": "SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1 and SIGUSR2 are always handled.",
    "print-completion": "Use flodl-tw --completion bash, or zsh.",
}.items():
    UNUSED.add(_name, Text("VALUE"), None, _equivalent)

_GROUPS = (NODES, SCRIPT, CONSOLE, UNUSED)
# These are the options of torch.distributed.run, checked against torch 2.6 and 2.16.
TORCHRUN_NAMES = frozenset(
    {"max-restarts", "log-dir", "node-rank", "virtual-local-rank"}
    | {option.name for group in _GROUPS for option in group.options}
)
NOT_INHERITED = frozenset({"nproc", "hosts", "master-addr", "run-id", "persist", "check", "fdl-yml"})
"""Options of ``run`` and ``join`` that ``launch`` omits: torchrun has an equivalent, or they do not apply."""


_COMMON = (
    "nproc-per-node",
    "max-restarts",
    "auto-resume",
    "hang-timeout",
    "warm-restart",
    "hostfile",
    "hang-startup-timeout",
    "log-dir",
    "nnodes",
    "rdzv-endpoint",
    "rdzv-id",
)
_RARE = (
    "rdzv-backend",
    "rdzv-conf",
    "run-path",
    "role",
    "shutdown-timeout",
    "stdin",
    "virtual-local-rank",
    "log-line-prefix-template",
    "advertise",
    "libtorch",
    "nccl-version",
    "dataset-sig",
    "model-sig",
    "store-max-bytes",
    "store-max-keys",
)


def _inherit_groups(parents: tuple[Command, ...]) -> list[Group]:
    """Return copies of the parents' groups, without repeated options and those in ``NOT_INHERITED``."""
    inherited = []
    seen = set(NOT_INHERITED)
    for parent in parents:
        for group in parent.groups:
            subset = Group(group.title)
            subset.options = [option for option in group.options if option.name not in seen]
            seen.update(option.name for option in subset.options)
            inherited.append(subset)
    return inherited


def build_launch_command(*parents: Command) -> Command:
    """Return the command that accepts torchrun's options and those of ``parents``."""
    inherited = _inherit_groups(parents)
    restarts = [group for group in inherited if group.title == RESTARTS.title]
    others = [group for group in inherited if group not in restarts]
    groups = (*restarts, OUTAGES, NODES, SSH, SCRIPT, CONSOLE, *others, UNUSED)

    options = {option.name: option for group in groups for option in group.options}
    return Command(
        "Run a torchrun command line, the same on every host.",
        "--nproc-per-node 8 --max-restarts 3 --hang-timeout 10m --hang-startup-timeout 1h train.py",
        groups,
        Argument("script", "SCRIPT", "Script or accelerate launch, and its arguments.", is_required=True),
        common=tuple(options[name] for name in _COMMON),
        has_program=True,
        usage="[options] SCRIPT [ARGS...]",
        rare=tuple(options[name] for name in _RARE),
    )
