"""Reads torchrun's spellings of options: underscores, abbreviations and environment variables."""

from __future__ import annotations

import string
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from flodl_tw.config import launch_options as opt
from flodl_tw.config.command_options import COMMANDS, NO_PROBE, STDIN, STOP_GRACE
from flodl_tw.config.option import AnyOption
from flodl_tw.config.reader import OptionReader, SourcedValue
from flodl_tw.config.shared_options import HANG_TIMEOUT
from flodl_tw.config.spelling import suggest_option
from flodl_tw.config.value_types import Flag
from flodl_tw.core.errors import SettingError
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.tokens import redact_token_like, reject_token_argument

_FLAGS: Final = {flag: option for option in COMMANDS["launch"].options for flag in option.flags}
# These two tables have the variables that torch.distributed reads for torchrun, checked against torch 2.16.
_VARIABLES: Final = {
    "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": opt.PREFIX_TEMPLATE.name,
    "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": opt.SHUTDOWN_TIMEOUT.name,
    "TORCH_ELASTIC_EXIT_BARRIER_TIMEOUT": opt.EXIT_BARRIER_TIMEOUT.name,
    **{"PET_" + name.upper().replace("-", "_"): name for name in opt.TORCHRUN_NAMES},
}
_UNUSED_VARIABLES: Final = {
    "TORCHELASTIC_ENABLE_FILE_TIMER": "Use --hang-timeout.",
    "TORCHELASTIC_TIMER_FILE": "Use --hang-timeout.",
    "TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT": "Use --hang-timeout.",
    "TORCHELASTIC_HEALTH_CHECK_PORT": "Probe /state.json on the controller's port.",
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "Set FLODL_TW_MASTER_ADDR=rank0.",
}
_EQUIVALENTS: Final = {
    **dict.fromkeys(("-n", "--gpus", "--num-gpus"), "use --nproc-per-node for the number of ranks on each host"),
    "--num-processes": "use --nproc-per-node, which counts the ranks on each host, not in total",
    **dict.fromkeys(("--num-nodes", "--num-machines"), "use --nnodes"),
    "--config-file": "put it after accelerate's command, as in flodl-tw launch accelerate launch --config_file FILE",
    "--include": "list only those hosts in --hostfile, and choose their GPUs with --devices",
    "--exclude": "remove those hosts from --hostfile, or choose GPUs with --devices",
    "--ssh-port": "set Port for those hosts in ~/.ssh/config",
}
"""The equivalents of the options of DeepSpeed, Accelerate and mpirun."""


def split_arguments(argv: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split ``argv`` after the script name, and rewrite the options before it as ``--full-name[=VALUE]``."""
    own = []
    rest = deque(argv)
    has_separator = False
    while rest and rest[0].startswith("-"):
        argument = rest.popleft()
        if argument == "--":
            has_separator = True
            break
        if argument in ("-h", "--help"):
            return [argument], []
        own.append(_take_option(argument, rest))

    if rest:
        script = rest.popleft()
        own.append(script)
    if rest and rest[0] == "--" and not has_separator:
        # torchrun also drops the first --.
        rest.popleft()
    return own, list(rest)


def _take_option(argument: str, rest: deque[str]) -> str:
    """Return ``argument`` as ``--full-name[=VALUE]``. If its value is the next argument, remove that from ``rest``."""
    flag, equals, value = argument.partition("=")
    if not flag.startswith("--") and len(flag) > 2:
        # A value may directly follow a short flag, as in -r3.
        option = _find_option(argument[:2], argument)
        return f"--{option.name}={argument[2:]}"

    option = _find_option(flag, argument)
    if equals:
        return f"--{option.name}={value}"

    needs_value = not isinstance(option.type, Flag)
    if needs_value and rest and not rest[0].startswith("--"):
        return f"--{option.name}={rest.popleft()}"
    return f"--{option.name}"


def _find_option(flag: str, argument: str) -> AnyOption:
    reject_token_argument([flag])
    spelled = flag.replace("_", "-")
    if spelled == "--e":
        # This abbreviation was unambiguous before torchrun 2.16.
        spelled = "--event-log-handler"
    if spelled in _FLAGS:
        return _FLAGS[spelled]
    if spelled == "--resume-timeout":
        hint = "pass it to flodl-tw controller at the endpoint, and set FLODL_TW_MASTER_ADDR=rank0 on every host"
        raise SettingError(spelled, "", "failover needs a separate controller", hint)

    # Only torchrun's options can be abbreviated, so that new options never break a command line.
    matches = sorted(f"--{name}" for name in opt.TORCHRUN_NAMES if f"--{name}".startswith(spelled))
    if len(matches) == 1:
        return _FLAGS[matches[0]]
    raise _build_option_error(argument, matches)


def _build_option_error(argument: str, matches: Sequence[str]) -> SettingError:
    """Return the error for an option that abbreviates several ``matches``, or is unknown."""
    # Use the whole name, because a single dash before a long one, as in -nnodes, also has -n as its flag.
    written, _, _ = argument.partition("=")
    suggestion = suggest_option([argument], COMMANDS["launch"])
    shown = format_value(redact_token_like(written))
    if matches:
        return SettingError(shown, "", f"it could be {' or '.join(matches)}", "write it in full")

    equivalent = _EQUIVALENTS.get(written.replace("_", "-").rstrip(string.digits))
    hint = equivalent or suggestion or "flodl-tw launch --help lists the options"
    return SettingError(shown, "", "unknown option", hint)


def read_variables(args: Mapping[str, object], environ: Mapping[str, str]) -> dict[str, SourcedValue]:
    """Return the defaults that follow from torchrun's behavior, environment variables and ``--shutdown-timeout``."""
    values = {name: SourcedValue(environ[key], key) for key, name in _VARIABLES.items() if environ.get(key)}
    values[STDIN.name] = SourcedValue("any", f"--{STDIN.name}")
    options = OptionReader(args, environ, values)
    if grace := options[opt.SHUTDOWN_TIMEOUT]:
        values[STOP_GRACE.name] = SourcedValue(grace, options.source(opt.SHUTDOWN_TIMEOUT))
    return values


def describe_unused(options: OptionReader) -> Iterator[str]:
    """Yield a warning for each option or variable that ``launch`` ignores."""
    for option in opt.UNUSED.options:
        if option in options:
            yield f"{options.source(option)} has no effect. {option.help}"
    if options[HANG_TIMEOUT] and options[NO_PROBE]:
        yield f"{options.source(HANG_TIMEOUT)} cannot watch this host's ranks. Remove {options.source(NO_PROBE)}."
    for name in options.environ:
        if name in _UNUSED_VARIABLES:
            yield f"{name} has no effect. {_UNUSED_VARIABLES[name]}"
        elif name.startswith("PET_") and name not in _VARIABLES:
            yield f"{name} has no effect. It is not a torchrun option; flodl-tw's variables start with FLODL_TW_."
