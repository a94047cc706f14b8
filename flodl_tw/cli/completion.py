"""Generates shell completion scripts from the option declarations (``flodl-tw --completion SHELL``)."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from flodl_tw.config.command_options import JOB
from flodl_tw.config.help import ALL_COMMANDS
from flodl_tw.config.option import AnyOption, Command
from flodl_tw.config.value_types import Flag, OneOf, Repeated
from flodl_tw.storage.job_dir import ID_BYTES

# Listing the job directory is much faster than starting Python.
_JOBS = '"${XDG_STATE_HOME:-$HOME/.local/state}"/flodl-tw/jobs/' + "[0-9a-f]" * (2 * ID_BYTES)
# With -o default, bash completes file names if there is no other match. It splits --flag=value into three words.
# The script therefore splits the line itself, after adding a "." so that an empty current word counts too. Its first
# loop visits the words between the command and the current word; "pending" is the option that still needs a value.
_BASH = """\
_flodl_tw() {
    local current=$2 words= switches= valued= pending= word
    local -a typed
    local -A choices
    read -ra typed <<<"${COMP_LINE:0:COMP_POINT}."
    case ${typed[1]} in
%(cases)s
        --completion) words='bash zsh' ;;
    esac
    if ((COMP_CWORD == 1)); then
        words='%(commands)s'
        [[ $current == -* ]] && words='--help --version --completion'
    elif [[ $switches ]]; then
        for word in "${typed[@]:2:${#typed[@]}-3}"; do
            if [[ $pending ]]; then
                pending=
            elif [[ " $valued " == *" ${word//_/-} "* ]]; then
                pending=$word
            elif [[ $word == -- || (${typed[1]} == launch && $word != -*) ]]; then
                return
            fi
        done
        [[ ${typed[-1]} == -*=* ]] && pending=${typed[-1]%%%%=*}
        if [[ $pending == --job ]]; then
            for word in %(jobs)s; do
                [[ -d $word ]] && words+=" ${word##*/}"
            done
        elif [[ $pending ]]; then
            words=${choices[${pending//_/-}]-}
        elif [[ $current == -* ]]; then
            words="$switches $valued"
        fi
    fi
    COMPREPLY=($(compgen -W "$words" -- "$current"))
}
complete -o default -F _flodl_tw flodl-tw"""
# The glob qualifiers (N/om:t) give the base names of the matching directories, if any, newest first.
_ZSH = """\
#compdef flodl-tw
_flodl_tw_jobs() {
    compadd -V jobs -- %(jobs)s(N/om:t)
}
_flodl_tw() {
    if ((CURRENT == 2)); then
        local -a subcommands=(%(commands)s)
        [[ $PREFIX == -* ]] && subcommands=(--help --version --completion)
        _describe command subcommands
        return
    fi
    shift words
    ((CURRENT--))
    case $words[1] in
%(cases)s
        --completion) compadd bash zsh ;;
    esac
}
if [[ $zsh_eval_context[-1] == loadautofunc ]]; then _flodl_tw; else compdef _flodl_tw flodl-tw; fi"""


def format_script(shell: str) -> str:
    if shell == "bash":
        template = _BASH
        format_case = _format_bash_case
        commands = list(ALL_COMMANDS)
    else:
        template = _ZSH
        format_case = _format_zsh_case
        commands = [f"{name}:{command.summary}" for name, command in ALL_COMMANDS.items()]
    cases = "\n".join(f"        {name}) {format_case(command)} ;;" for name, command in ALL_COMMANDS.items())
    return template % {"cases": cases, "commands": shlex.join(commands), "jobs": _JOBS}


def _format_bash_case(command: Command) -> str:
    switches = ["--help"]
    valued: list[str] = []
    choices = []
    for option in command.options:
        (switches if isinstance(option.type, Flag) else valued).extend(option.flags)
        if isinstance(option.type, OneOf):
            choices.append(f"[--{option.name}]='{' '.join(option.type.choices)}'")
    return f"switches='{' '.join(switches)}' valued='{' '.join(valued)}' choices=({' '.join(choices)})"


def _format_zsh_case(command: Command) -> str:
    specs = [spec for option in command.options for spec in _list_zsh_specs(option)]
    # The arguments after a script are its own.
    script = ["(-):script:_files"] if command.argument and command.argument.name == "script" else []
    return shlex.join(["_arguments", "-S", ":", "--help[Show the help.]", *specs, *script, "*:argument:_files"])


def _list_zsh_specs(option: AnyOption) -> Iterator[str]:
    kind = option.type
    # Escape brackets, backslashes and colons, which are syntax to _arguments.
    text = re.sub(r"[][\\:]", r"\\\g<0>", option.help)
    action = "_files" if kind.metavar in ("FILE", "DIR", "PATH", "COMMAND") else " "
    if isinstance(kind, OneOf):
        action = f"({' '.join(kind.choices)})"
    elif option is JOB:
        action = "_flodl_tw_jobs"
    for flag in option.flags:
        repeat = "*" if isinstance(kind, Repeated) else ""
        yield f"{flag}[{text}]" if isinstance(kind, Flag) else f"{repeat}{flag}=[{text}]:value:{action}"
