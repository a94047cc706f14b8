"""The commands that start ranks: ``join``, ``run`` and ``flodl-tw-agent``."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from flodl_tw.agent.console import Console
from flodl_tw.cli.terminal import prepare_reactor, run_reactor
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import ENVIRONMENT_PREFIX, OptionReader, get_env
from flodl_tw.core.errors import SettingError, TemporaryError
from flodl_tw.core.tokens import TOKEN_VARIABLE

if TYPE_CHECKING:
    from flodl_tw.agent.gpu.detection import GpuProbe
    from flodl_tw.agent.gpu.devices import DeviceSelection
    from flodl_tw.agent.settings import AgentSettings
    from flodl_tw.config.join_block import JoinFile


def _start_probe(options: OptionReader, environ: Mapping[str, str]) -> GpuProbe | None:
    """Start GPU detection, unless the ranks are CPU-only and so must not wait for a driver."""
    from flodl_tw.agent.gpu.detection import GpuProbe

    return None if options[opt.NPROC] is not None and options[opt.DEVICES] is None else GpuProbe(environ)


def _choose_devices(
    options: OptionReader, environ: Mapping[str, str], probe: GpuProbe | None, log: Callable[[str], None]
) -> DeviceSelection:
    from flodl_tw.agent.gpu.advice import check_device_order
    from flodl_tw.agent.gpu.devices import select_cpu_devices, select_devices
    from flodl_tw.agent.gpu.visibility import distribute_devices

    nproc = options[opt.NPROC]
    # --nproc overrides devices that come from a file.
    if probe is None or (nproc is not None and options.is_from_file(opt.DEVICES)):
        return select_cpu_devices(nproc or 1)
    inventory = probe.inventory(log)
    choice = select_devices(options[opt.DEVICES], inventory, environ, source=options.source(opt.DEVICES))
    choice = replace(choice, notes=(*choice.notes, *check_device_order(inventory, environ)))
    return choice if nproc is None else replace(choice, devices=distribute_devices(choice.devices, nproc))


def _choose_join_devices(
    settings: AgentSettings, options: OptionReader, environ: Mapping[str, str], probe: GpuProbe | None, console: Console
) -> tuple[AgentSettings, DeviceSelection]:
    """Return ``(settings, devices)``. If ``probe`` is set, the settings gain a callback that detects GPUs again."""
    from flodl_tw.agent.gpu.advice import check_hidden_gpus
    from flodl_tw.agent.gpu.devices import DeviceSelection

    if probe is None:
        choice = _choose_devices(options, environ, probe, console.show)
        return settings, replace(choice, notes=tuple(check_hidden_gpus(len(choice.devices), environ)))

    def detect() -> DeviceSelection:
        return _choose_devices(options, environ, _start_probe(options, environ), lambda line: None)

    try:
        choice = _choose_devices(options, environ, probe, console.show)
    except TemporaryError:
        if options[opt.CHECK] or not settings.persist:
            raise
        # The agent repeats the detection until it succeeds.
        choice = DeviceSelection((), "cpu")
    return replace(settings, detect_devices=detect), choice


def _load_join_file(options: OptionReader) -> JoinFile | None:
    """Read ``--fdl-yml``, importing PyYAML only if the option is set."""
    path = options[opt.FDL_YML]
    if path is None:
        return None
    from flodl_tw.config.join_block import read_join_file

    return read_join_file(path, options.source(opt.FDL_YML))


def join(args: Mapping[str, object], program: list[str], environ: Mapping[str, str], console: Console) -> int:
    from flodl_tw.agent.gpu.nccl import find_program_nccl
    from flodl_tw.agent.settings import read_agent_settings

    options = OptionReader(args, environ)
    console.read_format(options)
    probe = _start_probe(options, environ)
    file = _load_join_file(options)
    options = options.with_file(file.options) if file else options
    is_check = options[opt.CHECK]
    if is_check and not program:
        program = ["true"]
    notes: list[str] = []
    if file is not None:
        program, notes = file.command(program)
        notes = [*file.notes, *notes]
    settings, warnings = read_agent_settings(options, program, nccl=find_program_nccl(program, environ), file=file)
    settings, choice = _choose_join_devices(settings, options, environ, probe, console)
    for note in (*notes, *warnings, *choice.notes):
        console.show(note)
    if is_check:
        from flodl_tw.cli.operator import check

        return check(settings, choice)
    return _run_agent(settings, choice, environ, console)


def join_from_launcher(
    args: Mapping[str, object], program: list[str], environ: Mapping[str, str], console: Console
) -> int:
    """Run ``flodl-tw-agent``: join with the settings that a launcher put in the environment."""
    from flodl_tw.agent.gpu.detection import GpuProbe
    from flodl_tw.agent.gpu.devices import select_by_index
    from flodl_tw.agent.gpu.nccl import find_program_nccl
    from flodl_tw.agent.settings import find_program, read_agent_settings
    from flodl_tw.config.bootstrap import read_bootstrap
    from flodl_tw.core.environ import BOOTSTRAP_VARIABLE, PROBE_VARIABLE

    console.read_format(OptionReader(args, environ))
    bootstrap = get_env(environ, BOOTSTRAP_VARIABLE)
    if bootstrap is None:
        if get_env(environ, PROBE_VARIABLE):
            _exec_program(find_program(program), environ)
        raise SettingError(
            BOOTSTRAP_VARIABLE, "", "not set", "start flodl-tw-agent with fdl join --bin, or use flodl-tw join"
        )
    spec = read_bootstrap(bootstrap)
    options = OptionReader(spec.options, environ)
    probe = _start_probe(options, environ)
    settings, warnings = read_agent_settings(
        options, program, nccl=find_program_nccl(program, environ), token=spec.token, flodl=True
    )
    if spec.local_devices is None:
        settings, choice = _choose_join_devices(settings, options, environ, probe, console)
    else:
        choice = select_by_index(spec.local_devices, (probe or GpuProbe(environ)).inventory(console.show))
    for note in (*warnings, *choice.notes):
        console.show(note)
    return _run_agent(settings, choice, environ, console)


def _exec_program(argv: tuple[str, ...], environ: Mapping[str, str]) -> None:
    """Replace this process with the program, without flodl-tw's environment variables."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        # Python ignores these signals, and the program would inherit that.
        signal.signal(number, signal.SIG_DFL)
    kept = {name: text for name, text in environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}
    kept.pop(TOKEN_VARIABLE, None)
    os.execve(argv[0], argv, kept)  # noqa: S606


@contextmanager
def without_openssl_or_gc() -> Iterator[None]:
    """Hide OpenSSL and pause GC while Twisted is imported, saving a quarter of an agent's memory and startup time."""
    absent = "OpenSSL" not in sys.modules
    if absent:
        sys.modules["OpenSSL"] = None  # type: ignore[assignment]
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        if absent:
            del sys.modules["OpenSSL"]


def _run_agent(settings: AgentSettings, choice: DeviceSelection, environ: Mapping[str, str], console: Console) -> int:
    with without_openssl_or_gc():
        from flodl_tw.agent.runner import AgentRunner
        from flodl_tw.agent.workers.spawn import SIGNALS
        from flodl_tw.util.systemd import SystemdNotifier

        reactor = prepare_reactor()
    reactor.callWhenRunning(SystemdNotifier(environ).notify_ready, reactor)
    agents = AgentRunner(reactor, environ, settings.stop_grace, console, shows_progress=console.can_show_progress)
    agents.add(settings, choice)

    async def main() -> int:
        return (await agents.run())[0].status

    agents.show_log("warn")
    status = run_reactor(reactor, main, on_signal=agents.handle_signal, signals=SIGNALS, log_error=console.show)
    agents.close()
    return status


def run(args: Mapping[str, object], program: list[str], environ: Mapping[str, str], console: Console) -> int:
    from flodl_tw.cli.standalone import filter_environ, run_world

    environ = filter_environ(environ)
    options = OptionReader(args, environ)
    console.read_format(options)
    probe = _start_probe(options, environ)
    return run_world(
        prepare_reactor(),
        args,
        program,
        environ,
        console,
        lambda: _choose_devices(options, environ, probe, console.show),
    )
