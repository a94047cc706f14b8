"""The options of ``flodl-tw batch``: its own, and those of ``launch`` that Slurm does not determine."""

from flodl_tw.config.option import Command, Group
from flodl_tw.config.value_types import Integer, Text

SLURM = Group("Slurm")
MIN_NODES = SLURM.add(
    "min-nodes",
    Integer(1),
    None,
    "Keep training on as few as N nodes. That changes the global batch size, unless the program keeps it.",
    default_help="all",
)
SRUN = SLURM.add("srun", Text("WORDS"), None, "Options of srun, or a container's command, to put before the launcher.")

CHOSEN = {
    **dict.fromkeys(
        ("nnodes", "standalone", "hostfile", "cluster", "backend", "remote-python"),
        "batch trains on the nodes of the Slurm job, or on at least --min-nodes of them",
    ),
    **dict.fromkeys(("host", "node-rank"), "batch takes the hosts' names and order from Slurm"),
    **dict.fromkeys(
        (
            *("rdzv-endpoint", "rdzv-id", "rdzv-backend", "master-addr", "master-port"),
            *("tls-ca", "tls-pin", "tls-cert", "tls-key"),
        ),
        "batch starts its own controller on the job's first node",
    ),
    "token-file": "batch creates a token for each run",
}
"""The options of ``launch`` that ``batch`` refuses, with the reasons."""
_COMMON = ("max-restarts", "auto-resume", "hang-timeout", "hang-startup-timeout", "warm-restart", "log-dir")


def build_batch_command(launch: Command) -> Command:
    groups = [SLURM]
    for group in launch.groups:
        subset = Group(group.title)
        subset.options = [option for option in group.options if option.name not in CHOSEN]
        groups.append(subset)

    options = {option.name: option for group in groups for option in group.options}
    return Command(
        "Run PROGRAM on the nodes of a Slurm batch job, and requeue it if needed.",
        "--hang-timeout 10m --hang-startup-timeout 1h -- python train.py",
        tuple(groups),
        common=(MIN_NODES, SRUN, *(options[name] for name in _COMMON)),
        has_program=True,
        rare=tuple(option for option in launch.rare if option.name not in CHOSEN),
        note="Run it in a script of sbatch. Where an option names SCRIPT, that is PROGRAM.",
    )
