"""Runs ``accelerate launch`` until it would start torchrun or the script, and reports what it would start.

usage: child.py {check-port,ignore-port} ARGUMENT...

The ranks' Python runs this file, so it must work on Python 3.8, and cannot import flodl-tw. The answer is one line of
JSON. It holds secrets, so it goes to a socket. That socket is stdin, because a wrapper in ``PYTHON_EXEC`` may close
other descriptors, or copy stdout to a file.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from argparse import Namespace
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import NoReturn


class Interceptor:
    """Replaces torchrun, and each function with which accelerate could start the script in another way."""

    def __init__(self, descriptor: int, *, checks_port: bool) -> None:
        self._checks_port = checks_port
        self._descriptor = descriptor
        self._original_environ = dict(os.environ)
        self._args = Namespace()
        """Accelerate's own arguments, including the values from its file."""
        self.config_file = ""
        """The path of accelerate's file, once it has started to read one."""

    def install(self) -> None:
        # This comes first, in case accelerate imports the function by name.
        vars(import_module("torch.distributed.run"))["run"] = self._report_job

        functions = vars(import_module("accelerate.commands.launch"))
        for name, function in list(functions.items()):
            if name.endswith("_launcher"):
                functions[name] = partial(self._call_launcher, name, function)
            elif name == "load_config_from_file":
                functions[name] = partial(self._load_config, function, functions.get("default_config_file", ""))

    def answer(self, **fields: object) -> NoReturn:
        """Send the answer, and exit without letting accelerate continue."""
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError):
                stream.flush()

        # The launcher may have been killed.
        with suppress(OSError), open(self._descriptor, "w", encoding="ascii") as file:
            print(json.dumps(fields), file=file)
        os._exit(0)

    def _load_config(self, load: Callable[[str | None], object], default: str, config_file: str | None) -> object:
        self.config_file = str(config_file or default)
        return load(config_file)

    def _call_launcher(self, name: str, launcher: Callable[[Namespace], None], args: Namespace, *rest: object) -> None:
        if name == "simple_launcher":
            self._report_plain_process(args)
        if name not in ("multi_gpu_launcher", "deepspeed_launcher"):
            self.answer(refusal="unknown", detail=name)

        # For DeepSpeed's own launchers, accelerate would first write the whole environment to .deepspeed_env.
        if name == "deepspeed_launcher" and args.num_machines > 1 and args.deepspeed_multinode_launcher != "standard":
            self.answer(refusal="deepspeed", detail=str(args.deepspeed_multinode_launcher or "pdsh"))

        # Accelerate fails if the port of several machines is taken, but the job's own controller may already be there.
        if args.num_machines > 1 or not self._checks_port:
            vars(import_module("accelerate.utils.launch"))["is_port_in_use"] = lambda port=None: False

        self._args = copy(args)
        # Accelerate fails without this value, but launch can number the hosts itself.
        if args.num_machines > 1 and args.machine_rank is None:
            args.machine_rank = 0
        launcher(args)

    def _report_plain_process(self, args: Namespace) -> NoReturn:
        if getattr(args, "mpirun_hostfile", None):
            self.answer(refusal="mpirun")
        if args.num_machines > 1:
            self.answer(refusal="machines", detail=str(args.num_machines))
        # Without a file or a GPU, some versions of accelerate count 0 processes.
        if (args.num_processes or 0) > 1:
            self.answer(refusal="processes", detail=str(args.num_processes))

        _, environ = import_module("accelerate.utils").prepare_simple_launcher_cmd_env(args)
        self.answer(
            script=[args.training_script, *args.training_script_args],
            options={"nproc-per-node": "1", "module": str(bool(args.module)), "no-python": str(bool(args.no_python))},
            variables=self._select_changed(environ),
            machines=1,
            address="",
            is_plain=True,
        )

    def _report_job(self, torchrun_args: Namespace) -> NoReturn:
        machines = int(self._args.num_machines)
        address = self._args.main_process_ip if machines > 1 else None
        self.answer(
            script=[torchrun_args.training_script, *torchrun_args.training_script_args],
            options=_select_options(torchrun_args, self._args),
            variables=self._select_changed(os.environ),
            machines=machines,
            address=str(address or ""),
        )

    def _select_changed(self, environ: Mapping[str, str]) -> dict[str, str]:
        return {name: text for name, text in environ.items() if self._original_environ.get(name) != text}


def _select_options(torchrun_args: Namespace, args: Namespace) -> dict[str, str]:
    """Return the options that accelerate has set, by the names of their flags."""
    values = vars(torchrun_args)
    defaults = vars(import_module("torch.distributed.run").get_args_parser().parse_args(["script"]))
    names = {name for name in defaults if values.get(name) not in (None, defaults[name])}
    names -= {"training_script", "training_script_args"}

    # These count even if they equal torchrun's defaults, because flodl-tw has other ones.
    names.add("nproc_per_node")
    if args.num_machines > 1 and args.machine_rank is not None:
        names.add("node_rank")
    if args.num_machines > 1 and not torchrun_args.rdzv_endpoint:
        names.add("master_addr")
    return {name.replace("_", "-"): str(values[name]) for name in names}


def _take_stdin() -> int:
    """Move stdin to a descriptor that no subprocess inherits, and return that."""
    descriptor = os.dup(0)
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    return descriptor


def main() -> None:
    # A scheduler may send these to every process. The launcher also ignores them until the ranks have started.
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)

    _, port_mode, *arguments = sys.argv
    sys.argv = ["accelerate", "launch", *arguments]
    # The modules beside this file must not hide others.
    directory = os.path.dirname(os.path.realpath(__file__))
    sys.path[:] = [entry for entry in sys.path if entry != directory]

    interceptor = Interceptor(_take_stdin(), checks_port=port_mode == "check-port")
    if find_spec("accelerate") is None:
        interceptor.answer(refusal="missing", detail=sys.executable)

    try:
        interceptor.install()
        import_module("accelerate.commands.accelerate_cli").main()
    except ImportError as error:
        interceptor.answer(refusal="import", detail=str(error))
    except Exception as error:
        interceptor.answer(refusal="error", detail=f"{type(error).__name__}: {error}", file=interceptor.config_file)


if __name__ == "__main__":
    main()
