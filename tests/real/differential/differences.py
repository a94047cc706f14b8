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
    "flodl_(probe|audit|errors|exits|main_thread|reserve|result|resume|snapshot|stacks|threads|torch_state)"
    "|faulthandler|gc|atexit|threading|_contextvars|_socket|_weakrefset"
    "|_?collections|_?functools|_?operator|itertools|keyword|reprlib|_?types"
)
FAULTHANDLER_OPTION = Rule("sys._xoptions", ".*", ".*", has_probe, adds_only_faulthandler, is_only_in="newest")

RESULTS = (
    Difference(
        "Exit status",
        "It is the failed rank's code, or 128 + N for signal N. torchrun exits with 1.",
        "To tell failures apart",
        Rule("status", "1", "3", where(ending="exit 3")),
        Rule("status", "1", "137", where(ending="killed")),
        Rule("status", "1", "143", where(ending="SIGTERM")),
        Rule("status", "1", "130", where(ending="SIGINT")),
        Rule("status", "1", "129|131", is_forwarded),
    ),
    Difference(
        "Other hosts",
        "Every host waits for the job's result, and exits with 1 if another host's rank fails.",
        "0 means that the job succeeded",
        Rule("status", "0", "1", lambda case: case.nodes == 2 and case.ending in FAILURES),
    ),
    Difference(
        "`TORCHELASTIC_ERROR_FILE`",
        "A failed launcher writes this file even without `@record`, except for an invalid command line.",
        "To report hangs and crashes",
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
        "After an uncaught exception, they are killed once they stop writing files.",
        "torchrun waits forever",
    ),
    Difference(
        "`--max-restarts`",
        "It counts restarts of the whole job, and the controller's value applies.",
        "All ranks agree on the count",
    ),
    # As under torchrun 2.16, node2 sorts before node10. A cluster file can also set the order.
    Difference(
        "Rank order",
        "Without `--node-rank`, which works with any backend, the controller's host comes first, and the others "
        "follow by name. A separate controller uses their order of arrival.",
        "Rank 0 is expected at `MASTER_ADDR`",
    ),
)
RENDEZVOUS = (
    Difference(
        "Several hosts",
        "They need [a token](../security.md#tokens), by default `~/.flodl-tw.token`.",
        "Otherwise, anyone could run code in the ranks",
        Rule(r"file home/\.flodl-tw\.token", ABSENT, "exists", lambda case: case.nodes > 1),
    ),
    Difference(
        "`0.0.0.0`, `::`",
        "As an endpoint, they mean 127.0.0.1. A single node without a token listens only there.",
        "Not reachable addresses",
    ),
    # The job moves only if a launch with another --rdzv-id has the endpoint on the same machine.
    Difference(
        "An endpoint in use",
        "[Another job](../launch.md#other-jobs-on-the-same-port) waits, but a one-node c10d job takes a free port. "
        "torchrun cannot share the endpoint.",
        "One job per controller",
    ),
    Difference(
        "Other clients of the store",
        "They need `--advertise`.",
        "The store has no authentication",
    ),
    Difference(
        "`etcd` and other backends",
        "They are not contacted. The endpoint must be a free port on a node.",
        "The controller replaces them",
    ),
    Difference(
        "`store_type=file`",
        "One node uses a free port, and several are refused.",
        "Agents use TCP",
    ),
    # join_timeout overrides timeout. token_file and tls_* are refused, because ignoring them would leave the job open.
    Difference(
        "`--rdzv-conf`",
        "`join_timeout`, `last_call_timeout` and `is_host` apply to every backend. With c10d, `timeout` can lengthen "
        "the wait for nodes. Other keys are ignored or refused.",
        "One controller for all backends",
    ),
    # With the static backend, torchrun waits for MAX nodes.
    Difference(
        "`--nnodes MIN:MAX`",
        "It is elastic with the static backend too. With `--standalone` or port 0, MIN must be 1.",
        "Nodes cannot find a random port",
    ),
    Difference(
        "c10d without `--rdzv-endpoint`",
        "`--master-addr` and `--master-port` apply.",
        "torchrun's default is `localhost:29400`",
    ),
    # torchrun 2.16 replaces it with --standalone, without an endpoint, and if it is empty.
    Difference(
        "`--rdzv-id`",
        "It is never replaced with a random ID.",
        "`--job` accepts it",
    ),
    Difference(
        "IPv6 endpoints",
        "A port needs brackets: `[fd00::1]:80`.",
        "`fd00::1:80` is an address",
    ),
    Difference(
        "Ranges",
        "Numbers outside [their range](options.md) are refused, such as 257 ranks on a node.",
        "",
    ),
)
SIGNALS = (
    # torchrun always stops the job.
    Difference(
        "SIGHUP, SIGQUIT",
        "They are [forwarded](../stopping.md#signals), and the job continues if the ranks survive or restart. A "
        "SIGHUP that would kill a rank acts as SIGTERM.",
        "Programs use them as requests",
    ),
    Difference(
        "SIGUSR1, SIGUSR2",
        "They are forwarded, instead of killing the launcher.",
        "Schedulers send them",
        Rule("status", "-10", "138", where(ending="SIGUSR1")),
        Rule("signals to the (rank|child)", "", "SIGUSR1|SIGTERM", where(ending="SIGUSR1")),
    ),
    # torchrun's ranks keep running.
    Difference(
        "SIGKILL",
        "The ranks receive SIGTERM, and their later output is lost.",
        "Orphans would hold GPUs",
        Rule("signals to the (rank|child)", "", "SIGTERM", where(ending="SIGKILL")),
    ),
    Difference(
        "Ignored signals",
        "SIGHUP, SIGINT and SIGQUIT stay ignored if they were at startup.",
        "For `nohup`",
        Rule("status", "1", "0", is_ignored),
        Rule("signals to the (rank|child)", "SIG(HUP|INT|QUIT)", "", is_ignored),
        Rule("error file", ".*SignalException.*", ABSENT, is_ignored),
    ),
    Difference(
        "Blocked signals",
        "Ranks start with none.",
        "A blocked signal cannot stop a rank",
        Rule("blocked SIGALRM", "True", ABSENT, where(state="blocked signals")),
    ),
    Difference(
        "A rank's children",
        "They receive SIGTERM after the rank has exited, not with it. Shell scripts have [their own "
        "rules](../stopping.md#wrapper-scripts).",
        "A save may need DataLoader workers",
        Rule("signals to the child", "SIG(INT|HUP|QUIT)", "SIGTERM"),
        Rule("signals to the rank", "SIG(HUP|QUIT)", "SIGTERM", where(program=SHELL_PROGRAMS)),
    ),
    Difference(
        "Background processes",
        "The launcher [waits while they write](../stopping.md#leftover-processes). After a failure, it then stops "
        "them.",
        "They may be saving, or holding GPUs",
    ),
)
ENVIRONMENT = (
    # With c10d, torchrun uses a host name and another port.
    Difference(
        "`MASTER_ADDR`, `MASTER_PORT`",
        "They name [the controller's store](../ranks.md#the-store), by IP address.",
        "One port suffices",
        Rule(r"\$MASTER_ADDR", r"[\w.-]+", r"127\.0\.0\.1", where(rendezvous=("default", "standalone", "c10d"))),
        Rule(r"\$MASTER_PORT", "<free port>", "<endpoint>", where(rendezvous=("c10d", "two c10d"))),
    ),
    Difference(
        "`FLODL_*`",
        "flodl's variables are added. `FLODL_TW_*` options and `FLODL_JOIN_TOKEN` are removed.",
        "",
        Rule(r"\$FLODL_(HOST_NAME|INTERNAL_CLUSTER_JSON|INTERNAL_LOCAL_RANK|TW_(RANK0_ADDR|STEP_FILE))", ABSENT, ".+"),
        Rule(r"\$FLODL_TW_NO_PROBE", "1", ABSENT),
    ),
    Difference(
        "`PYTHONUNBUFFERED`",
        "It defaults to 1, even with `--no-python`.",
        "A kill loses buffered output",
        Rule(r"\$PYTHONUNBUFFERED", ABSENT, "1"),
        Rule("sys.std(out|err) buffering", "default", "none", lambda case: case.program not in ("script", "module")),
    ),
    Difference(
        "torchrun's own variables",
        "`TORCHELASTIC_SIGNALS_TO_HANDLE` and the file timer's variables are unset.",
        "`--hang-timeout` replaces the timer",
        Rule(r"\$TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM,SIGINT,SIGHUP,SIGQUIT", ABSENT, is_only_in="newest"),
    ),
    Difference(
        "No rendezvous options",
        "The port and run ID are random. torchrun 2.6 uses 29500 and `none`.",
        "As in torchrun 2.16",
    ),
    Difference(
        "`--virtual-local-rank`",
        "It also sets `HIP_VISIBLE_DEVICES`, applies and removes `ROCR_VISIBLE_DEVICES`, and removes "
        "`GPU_DEVICE_ORDINAL`.",
        "The same for every vendor",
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
    Difference("`--role`", "`ROLE_RANK` always equals `RANK`.", "One role per job"),
    Difference(
        "`--numa-binding`", "Every mode acts as `node`, and only for NVIDIA GPUs.", "Others are not implemented"
    ),
    Difference(
        "`--no-python`",
        "`argv[0]` is an absolute path.",
        "Located once, before joining",
        Rule(r"argv\[0\]", r"\./recorder\.py", r"<dir>/recorder\.py", where(program="executable")),
    ),
    Difference(
        "`--run-path`",
        "The file runs like any script, not in a `multiprocessing` child that has imported torch.",
        "Every rank is a new process",
        Rule("module .*", "loaded", ABSENT, RUN_PATH),
        Rule("__main__|interpreter options|sys.path|import hooks|other descriptors|Threads", ".*", ".*", RUN_PATH),
        Rule("session|process group", "parent", "rank", RUN_PATH),
        Rule("stdin", "b''", "b'first line.*", RUN_PATH),
        Rule("faulthandler|caught SIG(ABRT|BUS|FPE|ILL|SEGV)", "True", f"False|{ABSENT}", RUN_PATH),
    ),
    # From Python 3.14 on, sys._xoptions passes faulthandler on to multiprocessing's processes.
    Difference(
        "The probe",
        "[The probe](../diagnosis.md#the-probe) adds a thread, a socket, modules, a SIGRTMIN+5 handler, a `sys.exit` "
        "wrapper, `faulthandler`, and an import hook that [corrects Trainer](../trainer.md#corrections). `--no-probe` "
        "turns it off.",
        "To detect hangs and record errors",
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
    # An empty value becomes unset. If it was unset, a wrapper's PYTHONPATH=$PYTHONPATH:DIR puts the working directory
    # last on sys.path instead of before DIR.
    Difference(
        "`PYTHONPATH`",
        "Wrappers and `python -I` see the probe's directory in it, and the probe's variables. Empty entries can move "
        "or disappear.",
        "To load the probe",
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
        "They are separate pipes or pseudo-terminals, so one can overtake the other. If the reader leaves, the job "
        "continues.",
        "To keep lines whole, and for reports",
        Rule("fd [12]", "file|/dev/null", "pipe"),
        Rule("stdout is stderr", "True", "False"),
    ),
    Difference(
        "Pagers",
        "In a terminal, `PAGER`, `MANPAGER` and `GIT_PAGER` are `cat`.",
        "Pagers cannot read keys",
        Rule(r"\$(MAN|GIT_)?PAGER", ".*", "cat", where(stdout="terminal")),
    ),
    # Ranks would otherwise reuse descriptor 0, or take keys from the user's shell.
    Difference(
        "stdin",
        "It is `/dev/null` if closed, or if it is a background job's terminal.",
        "",
        Rule("fd 0", ABSENT, "/dev/null", where(stdin="closed")),
        Rule("stdin", ABSENT, "b''", where(stdin="closed")),
    ),
    Difference(
        "`--tee`",
        "Invalid UTF-8 and CRLF pass unchanged, and an unfinished line is ended.",
        "Each prefix starts a line",
        Rule(r"std(out|err) from \d.*", "b.*", "b.*", where(logs=TEE_LOGS), is_same_text),
    ),
    Difference(
        "Log files",
        "`--log-dir` always receives [both streams](../ranks.md#output) and `report.txt`, without `attempt_N` or "
        "`error.json`. `/dev/null` disables it.",
        "Hosts can share a directory",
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
        "Jobs are recorded in `~/.local/state/flodl-tw/jobs`.",
        "For `status` and `report`",
        Rule(r"file home/\.local/state/flodl-tw/jobs/.*", ABSENT, "exists"),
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
