"""Every difference between ``launch`` and torchrun. ``make docs`` writes them to docs/reference/torchrun.md."""

from __future__ import annotations

import ast
import json
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass

from tests.real.differential.cases import FAILURES, SHELL_PROGRAMS, TEE_LOGS, Case

ABSENT = "<absent>"


@dataclass(frozen=True)
class Rule:
    """Accepts one kind of observation. The three patterns must match the whole key and the two values."""

    key: str
    torchrun: str
    launch: str
    when: Callable[[Case], object] = lambda case: True
    check: Callable[[str, str], bool] = lambda torchrun, launch: True
    is_only_in: str | None = None
    """Either "oldest" or "newest", if the default cases of the other torch release do not observe it."""

    def accepts(self, case, key, torchrun, launch):
        pairs = ((self.key, key), (self.torchrun, torchrun), (self.launch, launch))
        is_match = all(re.fullmatch(pattern, text, re.DOTALL) for pattern, text in pairs)
        return bool(is_match and self.when(case) and self.check(torchrun, launch))


class Difference:
    """A row of the manual. One without rules is outside what the differential test observes."""

    def __init__(self, topic, behavior, reason, *rules):
        self.topic, self.behavior, self.reason, self.rules = topic, behavior, reason, rules


def where(**dimensions):
    """Return a condition that each dimension has the given value, or one in the given tuple."""
    allowed = {name: value if isinstance(value, tuple) else (value,) for name, value in dimensions.items()}
    return lambda case: all(getattr(case, name) in values for name, values in allowed.items())


def has_probe(case):
    return case.python != "no probe" and case.program != "isolated"


def has_probe_variables(case):
    return case.python != "no probe" and case.program == "isolated"


def has_log_files(case):
    return case.logs not in ("console", "filter")


def is_ignored(case):
    return case.ending in case.ignored_signals


def is_forwarded(case):
    return case.ending in ("SIGHUP", "SIGQUIT") and not is_ignored(case)


def is_same_text(torchrun, launch):
    """Return whether two streams differ only in line endings and in the bytes that torchrun cannot decode."""
    first, second = (ast.literal_eval(text).decode(errors="replace") for text in (torchrun, launch))
    return first.replace("\r", "").removesuffix("\n") == second.replace("\r", "").removesuffix("\n")


def adds_only_faulthandler(torchrun, launch):
    return ast.literal_eval(launch) == ast.literal_eval(torchrun) | {"faulthandler": True}


def is_error_file(text):
    message = json.loads(text)["message"]
    return bool(message["message"] and message["extraInfo"]["timestamp"].isdecimal() and message["errorCode"])


RUN_PATH = where(program="run path")
VIRTUAL = where(ranks="virtual")
PROBE_MODULES = (
    "flodl_(probe|audit|errors|exits|reserve|result|resume|snapshot|stacks|threads|torch_state)"
    "|faulthandler|gc|atexit|threading|_contextvars|_socket|_weakrefset"
    "|_?collections|_?functools|_?operator|itertools|keyword|reprlib|_?types"
)
FAULTHANDLER_OPTION = Rule("sys._xoptions", ".*", ".*", has_probe, adds_only_faulthandler, is_only_in="newest")

RESULTS = (
    Difference(
        "Exit status",
        "A host exits with its failed rank's code, or with 128 + N for signal N. torchrun exits with 1.",
        "The caller can tell failures apart.",
        Rule("status", "1", "3", where(ending="exit 3")),
        Rule("status", "1", "137", where(ending="killed")),
        Rule("status", "1", "143", where(ending="SIGTERM")),
        Rule("status", "1", "130", where(ending="SIGINT")),
        Rule("status", "1", "129|131", is_forwarded),
    ),
    Difference(
        "Other hosts",
        "Every host [waits for the job's result](guarantees.md), and exits with 1 if another host's rank fails.",
        "Status 0 means that the whole job succeeded.",
        Rule("status", "0", "1", lambda case: case.nodes == 2 and case.ending in FAILURES),
    ),
    Difference(
        "`TORCHELASTIC_ERROR_FILE`",
        "The launcher's file is written even if the rank did not use `@record`. The message is then flodl-tw's own. "
        "An invalid command line is reported only on stderr.",
        "A scheduler also learns of crashes and hangs.",
        Rule(
            "error file",
            ABSENT,
            ".*",
            where(ending=("exit 3", "killed", "exception", "SIGUSR1")),
            lambda _, text: is_error_file(text),
        ),
        Rule(
            "error file",
            ABSENT,
            ".*ValueError: bad batch.*",
            lambda case: case.nodes == 2 and case.ending == "recorded exception",
        ),
        Rule("error file", ".*SignalException.*", "{.*", check=lambda _, text: is_error_file(text)),
    ),
    Difference(
        "Ranks that do not exit",
        "A rank that stays alive after an uncaught exception is "
        "[killed once it stops writing files](diagnosis.md#ranks-that-stay-alive-after-an-exception).",
        "torchrun would wait forever for a thread or an exit handler.",
    ),
    Difference(
        "`--max-restarts`",
        "It counts restarts of the whole job, and the controller's value applies.",
        "All ranks then agree on `TORCHELASTIC_RESTART_COUNT`.",
    ),
    Difference(
        "Rank order",
        "The controller's host comes first unless `--node-rank`, which works with any backend, or a cluster file sets "
        "the order. Other hosts follow by name, with `node2` before `node10`, as under torchrun 2.16; a separate "
        "controller uses their order of arrival.",
        "Programs expect rank 0 at `MASTER_ADDR`.",
    ),
)
RENDEZVOUS = (
    Difference(
        "Several hosts",
        "The first job creates `~/.flodl-tw.token`. Hosts without a shared home need the same "
        "[`FLODL_JOIN_TOKEN`](../launch.md#security).",
        "Anyone who can reach the port could otherwise run code in the ranks.",
        Rule(r"file home/\.flodl-tw\.token", ABSENT, "exists", lambda case: case.nodes > 1),
    ),
    Difference(
        "`0.0.0.0`, `::`",
        "As an endpoint or `--master-addr`, they mean 127.0.0.1. A job with one node then listens only on "
        "loopback, unless it has a token.",
        "No other machine can connect to these addresses.",
    ),
    Difference(
        "An endpoint in use",
        "A one-node c10d job takes a free port if a `launch` with another `--rdzv-id` has the endpoint on the same "
        "machine. [Other jobs](restarts.md#other-jobs-on-the-same-port) wait until it is free. An endpoint cannot be "
        "shared with torchrun.",
        "A controller serves one job at a time.",
    ),
    Difference(
        "Other clients of the store",
        "[Only the job's hosts](store.md#jobs-that-share-a-store) may connect, unless you pass `--advertise`.",
        "The store has no authentication.",
    ),
    Difference(
        "`etcd`, `etcd-v2` and other backends",
        "They are not contacted, and their `--rdzv-conf` keys are ignored with a warning. "
        "Point `--rdzv-endpoint` at a free port on one of the nodes.",
        "The controller replaces the backend.",
    ),
    Difference(
        "`store_type=file`",
        "A job with one node uses a free port. A job that may have more is refused, and needs `HOST:PORT`.",
        "Agents reach the controller over TCP.",
    ),
    Difference(
        "`--rdzv-conf`",
        "`join_timeout`, `last_call_timeout` and `is_host` also apply to the static backend, which ignores them under "
        "torchrun, and `join_timeout` overrides `timeout`. With c10d, `timeout` can lengthen the wait for nodes, but "
        "not shorten it. Keys such as `read_timeout` are ignored with a warning; `token_file` and `tls_*` are refused.",
        "Every backend uses the same controller. Ignoring a credential would leave the job open.",
    ),
    Difference(
        "`--nnodes MIN:MAX`",
        "The job is elastic with the static backend too, with which torchrun waits for MAX nodes. With `--standalone` "
        "or port 0, `1:MAX` starts one node at once, and a larger MIN is refused.",
        "Every backend uses the same controller, and other nodes cannot find a random port.",
    ),
    Difference(
        "c10d without `--rdzv-endpoint`",
        "`--master-addr` and `--master-port` apply, as with the static backend. torchrun uses `localhost:29400`.",
        "Nodes on other machines could not meet there.",
    ),
    Difference(
        "`--rdzv-id`",
        "It is kept with `--standalone` or without an endpoint, and if it is empty. torchrun 2.16 replaces it with a "
        "random `TORCHELASTIC_RUN_ID`.",
        "`--job` finds the job by this name.",
    ),
    Difference(
        "IPv6 endpoints",
        "Text that is a valid address, such as `fd00::1:80`, has no port. Write `[fd00::1]:80`.",
        "torchrun reads the last group of a bare address as the port.",
    ),
    Difference(
        "Ranges",
        "A number outside [its option's range](options.md#flodl-tw-launch) is refused, such as more than 256 ranks on "
        "a node, a `--shutdown-timeout` above a day, or a negative rank in `--local-ranks-filter`.",
        "The error names the range.",
    ),
)
SIGNALS = (
    Difference(
        "SIGHUP, SIGQUIT",
        "They are forwarded to the ranks, and the job continues if the ranks survive or restart. "
        "[A SIGHUP that would kill a rank](agent.md#signals) acts as SIGTERM instead. torchrun always stops the job.",
        "Programs can use them as requests, such as for a checkpoint.",
    ),
    Difference(
        "SIGUSR1, SIGUSR2",
        "They are forwarded to the ranks. By default, they kill torchrun and leave its ranks running.",
        "Schedulers send them before a time limit.",
        Rule("status", "-10", "138", where(ending="SIGUSR1")),
        Rule("signals to the (rank|child)", "", "SIGUSR1|SIGTERM", where(ending="SIGUSR1")),
    ),
    Difference(
        "SIGKILL",
        "If the launcher is killed, its ranks receive SIGTERM, and their later output is lost. "
        "torchrun's ranks keep running.",
        "Orphaned ranks would hold the GPUs.",
        Rule("signals to the (rank|child)", "", "SIGTERM", where(ending="SIGKILL")),
    ),
    Difference(
        "Ignored signals",
        "A launcher that starts with SIGHUP, SIGINT or SIGQUIT ignored, as under `nohup`, keeps ignoring it.",
        "torchrun stops a `nohup` job when the terminal closes.",
        Rule("status", "1", "0", is_ignored),
        Rule("signals to the (rank|child)", "SIG(HUP|INT|QUIT)", "", is_ignored),
        Rule("error file", ".*SignalException.*", ABSENT, is_ignored),
    ),
    Difference(
        "Blocked signals",
        "Ranks start with no signal blocked, whatever the launcher's signal mask.",
        "A blocked signal could not stop a rank.",
        Rule("blocked SIGALRM", "True", ABSENT, where(state="blocked signals")),
    ),
    Difference(
        "A rank's children",
        "They receive SIGTERM after the rank has exited. torchrun signals the whole process group at once. A shell "
        "script's foreground command does receive SIGINT and SIGTERM, "
        "[unless its stdin is redirected](agent.md#wrapper-scripts). A wrapper that handles SIGTERM and waits for "
        "any other child should forward the signal, or the child gets it 30 s late, if at all.",
        "A rank may need its DataLoader workers while it saves a checkpoint.",
        Rule("signals to the child", "SIG(INT|HUP|QUIT)", "SIGTERM"),
        Rule("signals to the rank", "SIG(HUP|QUIT)", "SIGTERM", where(program=SHELL_PROGRAMS)),
    ),
    Difference(
        "Background processes",
        "After a success, the launcher [waits 10 s for them, and then while they write](agent.md#leftover-processes), "
        "and leaves them running. After a failure, it stops them once they are not writing. To keep a process that "
        "writes no checkpoint, start it with `setsid`.",
        "A container would end their save, and the next round needs their GPUs and ports.",
    ),
)
ENVIRONMENT = (
    Difference(
        "`MASTER_ADDR`, `MASTER_PORT`",
        "They name [the controller's store](store.md), which has fresh keys in each round. With c10d, "
        "torchrun uses a host name and another port.",
        "The job needs only one port.",
        Rule(r"\$MASTER_ADDR", r"[\w.-]+", r"127\.0\.0\.1", where(rendezvous=("default", "standalone", "c10d"))),
        Rule(r"\$MASTER_PORT", "<free port>", "<endpoint>", where(rendezvous=("c10d", "two c10d"))),
    ),
    Difference(
        "`FLODL_*`",
        "Ranks also get flodl's variables. They do not inherit `FLODL_TW_*` options or `FLODL_JOIN_TOKEN`.",
        "flodl programs need the former; the latter configure the launcher.",
        Rule(r"\$FLODL_(HOST_NAME|INTERNAL_CLUSTER_JSON|INTERNAL_LOCAL_RANK|TW_(RANK0_ADDR|STEP_FILE))", ABSENT, ".+"),
        Rule(r"\$FLODL_TW_NO_PROBE", "1", ABSENT),
    ),
    Difference(
        "`PYTHONUNBUFFERED`",
        "It is 1 unless you set it, so a Python behind `--no-python` is unbuffered too.",
        "Output that is buffered when a rank is killed would be lost.",
        Rule(r"\$PYTHONUNBUFFERED", ABSENT, "1"),
        Rule("sys.std(out|err) buffering", "default", "none", lambda case: case.program not in ("script", "module")),
    ),
    Difference(
        "torchrun's own variables",
        "`TORCHELASTIC_SIGNALS_TO_HANDLE` is not set. `TORCHELASTIC_ENABLE_FILE_TIMER` and `TORCHELASTIC_TIMER_FILE` "
        "are removed; use `--hang-timeout`.",
        "They describe features of torchrun's agent.",
        Rule(r"\$TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM,SIGINT,SIGHUP,SIGQUIT", ABSENT, is_only_in="newest"),
    ),
    Difference(
        "No rendezvous options",
        "A single host uses a free port and a random `TORCHELASTIC_RUN_ID`. torchrun 2.6 uses "
        "[port 29500](store.md#programs-that-choose-the-stores-address) and `none`.",
        "This follows torchrun 2.16, and lets jobs share a machine.",
    ),
    Difference(
        "`--virtual-local-rank`",
        "The rank's GPU is named in both `CUDA_VISIBLE_DEVICES` and `HIP_VISIBLE_DEVICES`. `ROCR_VISIBLE_DEVICES` is "
        "applied to that name and then removed, as is `GPU_DEVICE_ORDINAL`.",
        "Ranks get [the same masks](agent.md) with every vendor and command.",
        Rule(r"\$HIP_VISIBLE_DEVICES", ABSENT, "[^,]+", VIRTUAL, is_only_in="newest"),
        Rule(r"\$(ROCR_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL)", ".*", ABSENT, VIRTUAL, is_only_in="newest"),
        Rule(
            r"\$CUDA_VISIBLE_DEVICES",
            "0|1",
            "6|7",
            where(ranks="virtual", gpus="rocr"),
            lambda torchrun, launch: int(launch) == int(torchrun) + 6,
            is_only_in="newest",
        ),
    ),
    Difference("`--role`", "It sets `ROLE_NAME`, but `ROLE_RANK` always equals `RANK`.", "A job has a single role."),
    Difference(
        "`--numa-binding`", "Every mode acts as `node`, and only for NVIDIA GPUs.", "Finer modes are not implemented."
    ),
    Difference(
        "`--no-python`",
        "The program's `argv[0]` is its absolute path.",
        "The program is located once, before the host joins.",
        Rule(r"argv\[0\]", r"\./recorder\.py", r"<dir>/recorder\.py", where(program="executable")),
    ),
    Difference(
        "`--run-path`",
        "The file runs like any script. torchrun runs it in a `multiprocessing` child, which has imported torch and "
        "has torchrun's session and `sys.path` but no `sys.stdin`.",
        "Every rank is a new process.",
        Rule("module .*", "loaded", ABSENT, RUN_PATH),
        Rule("__main__|interpreter options|sys.path|import hooks|other descriptors|Threads", ".*", ".*", RUN_PATH),
        Rule("session|process group", "parent", "rank", RUN_PATH),
        Rule("stdin", "b''", "b'first line.*", RUN_PATH),
        Rule("faulthandler|caught SIG(ABRT|BUS|FPE|ILL|SEGV)", "True", f"False|{ABSENT}", RUN_PATH),
    ),
    Difference(
        "The probe",
        "A Python rank starts with [the probe's](diagnosis.md#the-probe) thread, socket and modules, a handler for "
        "SIGRTMIN+5, a wrapper around `sys.exit`, and `faulthandler` enabled. From Python 3.14 on, `sys._xoptions` "
        "passes `faulthandler` on to multiprocessing's processes. An import hook waits for transformers' Trainer, to "
        "[correct its resumes](auto-resume.md#corrections). `--no-probe` turns this off.",
        "The probe detects hangs and records errors.",
        Rule(
            "import hooks",
            ".*",
            ".*",
            has_probe,
            lambda torchrun, launch: launch.replace("'_Finder', ", "") == torchrun,
        ),
        Rule("Threads", "1", "2", has_probe),
        Rule("other descriptors", "", "socket", has_probe),
        Rule(f"module ({PROBE_MODULES})", ABSENT, "loaded", has_probe),
        Rule(r"caught SIG(RTMIN\+5|ABRT|BUS|FPE|ILL|SEGV)", ABSENT, "True", has_probe),
        Rule("faulthandler", "False", "True", has_probe),
        *([FAULTHANDLER_OPTION] if sys.version_info >= (3, 14) else []),
    ),
    Difference(
        "`PYTHONPATH`",
        "It starts with the probe's directory until Python has started, so wrapper scripts and `python -I` see that "
        "entry, `FLODL_TW_PROBE_SOCKET` and `FLODL_TW_TRAINER_JOB`. An empty value becomes unset. If it was unset, a "
        "wrapper's `PYTHONPATH=$PYTHONPATH:DIR` puts the working directory last on `sys.path` instead of before DIR.",
        "Python loads the probe from there.",
        Rule(
            r"\$PYTHONPATH",
            ".*",
            ".*/rank_site(/|:.+)",
            has_probe_variables,
            lambda torchrun, launch: launch.partition(":")[2] == torchrun.replace(ABSENT, ""),
        ),
        Rule(r"\$FLODL_TW_(PROBE_SOCKET|TRAINER_JOB)", ABSENT, ".+", has_probe_variables),
        Rule(r"\$PYTHONPATH", "", ABSENT, has_probe),
        Rule(r"\$PYTHONPATH", ":/src", "/src", has_probe),
        Rule(
            "sys.path",
            ".*",
            ".*",
            where(program="shell with path"),
            lambda torchrun, launch: torchrun.replace("<dir>:/src", "/src") + ":<dir>" == launch,
        ),
    ),
)
STREAMS = (
    Difference(
        "stdout, stderr",
        "They are two pipes, or two pseudo-terminals if the launcher has a terminal. With `2>&1`, each keeps its own "
        "order, but lines of one may overtake those of the other. If the reader closes its pipe, "
        "the output is discarded and the job continues.",
        "The launcher keeps the last lines for reports, and stops ranks from mixing their lines.",
        Rule("fd [12]", "file|/dev/null", "pipe"),
        Rule("stdout is stderr", "True", "False"),
    ),
    Difference(
        "Pagers",
        "In a [terminal](agent.md#terminals), `PAGER`, `MANPAGER` and `GIT_PAGER` are `cat`.",
        "A pager cannot read keys from a rank's pseudo-terminal.",
        Rule(r"\$(MAN|GIT_)?PAGER", ".*", "cat", where(stdout="terminal")),
    ),
    Difference(
        "stdin",
        "Ranks read `/dev/null` if stdin is closed, or if it is a terminal and the job is in the background.",
        "They would otherwise reuse descriptor 0, or take keys from your shell.",
        Rule("fd 0", ABSENT, "/dev/null", where(stdin="closed")),
        Rule("stdin", ABSENT, "b''", where(stdin="closed")),
    ),
    Difference(
        "`--tee`",
        "Bytes that are not UTF-8 and CRLF line endings pass unchanged, and an unfinished line is ended.",
        "Output is treated as bytes, and each prefix starts a line.",
        Rule(r"std(out|err) from \d.*", "b.*", "b.*", where(logs=TEE_LOGS), is_same_text),
    ),
    Difference(
        "Log files",
        "The job's subdirectory of `--log-dir` is named by its ID. It always receives both streams, as `rank.NNN.out` "
        "and `.err`, and `report.txt`. There are no `attempt_N` directories or `error.json` files. "
        "`--log-dir /dev/null` is the same as no `--log-dir`.",
        "Names by global rank let hosts share one directory.",
        Rule(r"file (logs/\*|tmp/torchelastic_\*)/attempt_\d/\d/(std(out|err)\.log|error\.json)", "exists", ABSENT),
        Rule(
            r"file (logs|tmp/flodl-tw-logs-\*)/\*/(rank\.\d+(\.round-\d)?\.(out|err)|report\.txt)",
            ABSENT,
            "exists",
            has_log_files,
        ),
        Rule("log of .*", ABSENT, "b'@.* first.* last.*", has_log_files),
    ),
    Difference(
        "Job history",
        "Each job is recorded in `~/.local/state/flodl-tw/jobs`.",
        "`flodl-tw status` and `report` find it there.",
        Rule(r"file home/\.local/state/flodl-tw/jobs/.*", ABSENT, "exists"),
    ),
    Difference(
        "Messages",
        "The launcher's own lines on stderr are different, and contain `flodl-tw`.",
        "They name the cause of a failure.",
    ),
)
SECTIONS = {
    "Result": RESULTS,
    "Rendezvous setting": RENDEZVOUS,
    "Signal or process": SIGNALS,
    "Rank setting": ENVIRONMENT,
    "Stream or file": STREAMS,
}
"""The rows of each table, by its first heading."""
DIFFERENCES = [difference for section in SECTIONS.values() for difference in section]


def find_rules(case, key, torchrun, launch):
    """Return the rules that accept a difference."""
    rules = (rule for difference in DIFFERENCES for rule in difference.rules)
    return [rule for rule in rules if rule.accepts(case, key, torchrun, launch)]
