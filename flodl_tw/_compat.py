"""Compatibility layer: keeps the import paths and names of earlier releases working.

Nothing else in the package uses these names. ``tests/compat`` checks them against those releases.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

_DIAGNOSIS_MODULES: Final = (
    "attribution",
    "blame",
    "connectivity",
    "exits",
    "failure",
    "progress",
    "root_cause",
    "software",
)
_AGENT_MODULES: Final = {
    "agent.control": ("exchange", "foreign_server", "join_status", "lease", "link", "notices", "resumable_link"),
    "agent.round": ("error_reporter", "group_state", "progress_reporter", "rank_command", "responder", "worker_group"),
    "agent.checks": ("health", "software", "startup_checks"),
    "agent.evidence": ("backend_addresses",),
    "net": ("connector", "tunnel"),
}
MOVED_MODULES: Final = {
    **{f"agent.{name}": f"{package}.{name}" for package, names in _AGENT_MODULES.items() for name in names},
    "agent.assignment": "core.wire.assignment",
    "agent.checks.backend_addresses": "agent.evidence.backend_addresses",
    "agent.workers.oom": "agent.workers.exit_cause",
    "cli.standalone": "cli.run",
    "cli.worker": "cli.join",
    "controller": "controller.controller",
    "core.ledger": "core.membership.ledger",
    "core.messages": "core.wire.messages",
    "core.round_frames": "core.wire.extensions",
    **{f"core.run.{name}": f"core.diagnosis.{name}" for name in _DIAGNOSIS_MODULES},
    "core.wire.delivery": "core.wire.extensions",
    "core.run_settings": "core.run.settings",
    "core.traceback_text": "core.diagnosis.traceback_text",
    "core.window": "core.membership.window_policy",
    "core.wire": "core.wire.framing",
    "core.world": "core.membership.world",
    "course": "core.run.run",
    "deadlines": "util.timers",
    "launch.outage": "launch.restarting_controller",
    "run": "core.run.run",
    "sockets": "net.sockets",
    "ssh.handover": "ssh.previous_agent",
}
"""Released module paths and their successors, relative to ``flodl_tw``."""
RENAMED: Final[dict[str, str]] = {
    "cli.start.process:without_openssl_or_gc": "cli.terminal:without_openssl_or_gc",
    "agent.assignment:MAX_RECEIPT": "core.wire.assignment:MAX_DIGEST_CHARS",
    "agent.assignment:read_world": "core.wire.assignment:parse_assignment",
    "cli.worker:run": "cli.run:run",
    "controller:PAST_RUNS": "controller.controller:MAX_PAST_RUNS",
    "core.ledger:agreement": "core.membership.ledger:build_constraint_check",
    "core.ledger:check_room": "core.membership.ledger:check_capacity",
    "core.ledger:check_some_device": "core.membership.ledger:check_has_devices",
    "core.ledger:unspoken_version": "core.membership.ledger:check_version",
    "core.round_frames:OF_ROUNDS": "core.wire.extensions:EXTENSION_KINDS",
    "core.round_frames:RoundFrame": "core.wire.extensions:ExtensionFrame",
    "core.round_frames:WAITS_SECS": "core.wire.extensions:SPARE_WAIT_SECS",
    "core.round_frames:decode_round": "core.wire.extensions:decode_extension",
    "core.round_frames:encode_round": "core.wire.extensions:encode_extension",
    "core.window:Judged": "core.membership.window_policy:DecisionInputs",
    "core.window:Standing": "core.membership.window_policy:WindowStatus",
    "core.window:Verdict": "core.membership.window_policy:WindowDecision",
    "core.window:cap_text": "core.membership.window_policy:format_cap",
    "core.window:forming_text": "core.membership.window_policy:describe_formation",
    "core.window:opened_text": "core.membership.window_policy:describe_window",
    "core.window:verdict": "core.membership.window_policy:decide_window",
    "core.wire:WAY_MAGIC": "core.wire.framing:PREAMBLE_MAGIC",
    "core.wire.progress:ALL_RANKS": "core.wire.stacks:ALL_RANKS",
    "core.wire.progress:ASYNC_WAIT": "core.wire.stacks:ASYNC_WAIT",
    "core.wire.progress:MAX_FRAMES": "core.wire.stacks:MAX_FRAMES",
    "core.wire.progress:MAX_LISTED_THREADS": "core.wire.stacks:MAX_LISTED_THREADS",
    "core.wire.progress:RankStack": "core.wire.stacks:RankStack",
    "core.wire.progress:read_frame": "core.wire.stacks:read_frame",
    "core.wire.progress:StackFrame": "core.frames:StackFrame",
    "course:SHIPPED_A_TURN": "core.run.run:ASSIGNMENT_BATCH_SIZE",
    "deadlines:Closer": "util.timers:ConnectionCloser",
    "deadlines:Failures": "util.timers:CaughtErrors",
    "deadlines:Wait": "util.timers:PendingCall",
    "deadlines:guarded": "util.timers:call_guarded",
    "launch.node:OUTAGE_WARNING": "launch.node:RESTARTING_WARNING",
    "launch.outage:detect_outage": "launch.restarting_controller:detect_restarting_controller",
    "limits:LEAST_SCALE": "limits:MIN_SCALE",
    "limits:MAX_ANSWERS": "limits:MAX_RESPONSES",
    "limits:MAX_ANSWER_BYTES": "limits:MAX_RESPONSE_BYTES",
    "limits:MAX_UNREAD_HERE": "limits:MAX_UNREAD_LOCAL",
    "limits:MAX_UNSENT_HERE": "limits:MAX_UNSENT_LOCAL",
    "limits:MOST_PIPES": "limits:MAX_PIPES",
    "limits:STOP_GRACE": "limits:SHUTDOWN_SECS",
    "limits:YOUNG": "limits:EVICTION_GRACE",
    "limits:YOUNG_FACTOR": "limits:EVICTION_GRACE_FACTOR",
    "sockets:bear_pauses": "net.sockets:disable_user_timeout",
    "sockets:bound_stream": "net.sockets:limit_local_buffers",
    "sockets:bound_to_loopback": "net.sockets:is_bound_to_loopback",
    "sockets:descriptor_limit": "net.sockets:get_descriptor_limit",
    "sockets:hold_little": "net.sockets:limit_unsent_bytes",
    "sockets:inherited": "net.sockets:get_inherited_socket",
    "sockets:shown_binding": "net.sockets:format_binding",
    "sockets:socket_of": "net.sockets:get_socket",
    "sockets:stays_here": "net.sockets:has_local_peer",
    "sockets:tcp_socket": "net.sockets:get_tcp_socket",
    "sockets:tune_link": "net.sockets:tune_control_connection",
    "ssh.handover:HandoverFactory": "ssh.previous_agent:SuccessorFactory",
    "cli.inspection:logs": "cli.logs:logs",
    "cli.inspection:print_logs": "cli.logs:print_logs",
    "controller:AfterRun": "core.run.settings:AfterRun",
    "run:OnLoss": "core.run.settings:OnLoss",
    "run:RunSettings": "core.run.settings:RunSettings",
}
"""Released ``module:name`` pairs and their successors."""
OPTION_DEFAULTS: Final = {
    "backend": "nccl",
    "forward-grace": "0",
    "store": "native",
    "store-admission": "address",
    "store-max-bytes": "268435456",
    "store-max-keys": "1000000",
    "frame-ceiling": "1073741824",
    "on-loss": "abort",
    "rejoin-timeout": "30",
    "spare-ranks": "0",
    "grow-after": "30",
    "after-run": "exit",
    "max-rejects": "1024",
    "max-pending": "4096",
    "max-pending-per-host": "1024",
    "log-format": "text",
}
"""The values that ``tap.Options()[name]`` returns for options that were omitted."""


def legacy_getattr(module_name: str) -> Callable[[str], Any]:
    """Return a module-level ``__getattr__`` that resolves the names that the module had in earlier releases."""
    old_path = module_name.removeprefix("flodl_tw.")

    def resolve(name: str) -> Any:
        if target := RENAMED.get(f"{old_path}:{name}"):
            path, _, new_name = target.partition(":")
            return getattr(import_module(f"flodl_tw.{path}"), new_name)
        if name == "__all__" or (old_path in MOVED_MODULES and not name.startswith("__")):
            names = vars(import_module(f"flodl_tw.{MOVED_MODULES.get(old_path, old_path)}"))
            if name in names:
                return names[name]
            if name == "__all__":
                renamed = [key.partition(":")[2] for key in RENAMED if key.startswith(f"{old_path}:")]
                return [key for key in (*names, *renamed) if not key.startswith("_")]
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    return resolve


class _MovedModuleImporter:
    """Creates a forwarding module for an earlier release's import path that no longer has a file."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, rest = name.partition(".")
        is_moved = package == "flodl_tw" and rest in MOVED_MODULES
        return ModuleSpec(name, self) if is_moved else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = legacy_getattr(module.__name__)


def install() -> None:
    """Make earlier releases' module paths importable, with a finder that sees only imports that would fail."""
    sys.meta_path.append(_MovedModuleImporter())
