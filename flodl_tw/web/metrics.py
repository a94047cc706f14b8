"""``GET /metrics``: Prometheus metrics, computed on each scrape."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric, SummaryMetricFamily
from prometheus_client.openmetrics import exposition as openmetrics
from prometheus_client.registry import Collector
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall

from flodl_tw.controller.controller import Controller
from flodl_tw.core.close_reasons import DropReason, ForwardCloseReason
from flodl_tw.core.diagnosis.host_faults import SOURCES
from flodl_tw.core.diagnosis.progress import WorldProgress
from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.run.events import (
    HostJoined,
    HostLost,
    HostRefused,
    RankExitReported,
    RoundOver,
    RunEnded,
)
from flodl_tw.core.run.hangs import HangDetector
from flodl_tw.core.run.run import Run
from flodl_tw.core.run.state import RestartCause
from flodl_tw.core.status.event_counts import EXIT_LABELS, RUN_RESULT_LABELS
from flodl_tw.core.status.run_json import HOST_STATES, get_host_state
from flodl_tw.core.status.steps import Steps
from flodl_tw.core.store.world_store import WorldStore
from flodl_tw.core.version import VERSION
from flodl_tw.core.wire.refusals import RefusalCode
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.util.timers import CaughtErrors

PLAIN_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
PROCESS_METRIC_HELP: Final = {
    "flodl_process_cpu_seconds": "CPU time used. A rate near 1 means that the controller is saturated.",
    "flodl_process_resident_memory_bytes": "Resident memory, mostly used by the PyTorch store.",
    "flodl_process_open_fds": "Open file descriptors. Connections are not accepted once fewer than 320 are free.",
    "flodl_process_max_fds": "File descriptor limit. Raise it with ulimit -n or LimitNOFILE.",
    "flodl_process_start_time_seconds": "Start time of the controller. A change indicates a restart.",
}
LAG_INTERVAL_SECS: Final = 1.0


class Metrics:
    """Renders metrics at most once per second. Loop lag is measured from the first scrape."""

    def __init__(self, controller: Controller, mux: MuxFactory) -> None:
        lag = LoopLag(mux.clock)
        mux.at_close(lag.stop)
        self._clock = mux.clock
        self._registry = CollectorRegistry()
        self._registry.register(ControllerCollector(controller, mux, lag))
        self._second = 0
        self._bodies: dict[str, bytes] = {}

    def render(self, accept: bytes | None) -> tuple[bytes, bytes]:
        """Return the body and content type, using OpenMetrics if the client accepts it."""
        second = int(self._clock.seconds())
        registry = self._registry
        if self._second != second:
            self._second = second
            self._bodies.clear()

        content_type = PLAIN_CONTENT_TYPE
        if b"application/openmetrics-text" in (accept or b""):
            content_type = openmetrics.CONTENT_TYPE_LATEST
        if content_type not in self._bodies:
            plain = content_type == PLAIN_CONTENT_TYPE
            self._bodies[content_type] = generate_latest(registry) if plain else openmetrics.generate_latest(registry)
        return self._bodies[content_type], content_type.encode()


class ControllerCollector(Collector):
    """Collects metrics from live state. Label values never come from the network."""

    def __init__(self, controller: Controller, mux: MuxFactory, lag: LoopLag) -> None:
        self._controller = controller
        self._mux = mux
        self._lag = lag
        self._process = ProcessCollector(namespace="flodl", registry=None)

    def collect(self) -> Iterator[Metric]:
        run = self._controller.run
        yield from _collect_run(run)
        yield from _collect_window(run)
        yield from _collect_progress(run)
        run_secs = self._controller.clock.seconds() - self._controller.timeline.started_at
        yield from _collect_steps(self._controller.reporter.report.steps, run_secs)
        yield from self._collect_events()
        if run.store is not None:
            yield from _collect_store(run.store)
        yield from self._collect_connections()
        yield from self._collect_forwards()
        yield _round_trips(run)
        yield from self._collect_process()

    def _collect_events(self) -> Iterator[Metric]:
        """Yield counters derived from the controller's events, so that they agree with the log."""
        counts = self._controller.event_counts
        events = counts.count_by_name()

        yield _counter("admissions", "Hosts admitted, counted once across restarts.", events[HostJoined.NAME])
        text = "Hosts refused, by refusal code. A host that keeps retrying counts once per minute."
        yield _counters(
            "refusals", text, "code", counts.count_by_label(HostRefused, (code.value for code in RefusalCode))
        )

        yield _counter("hosts_lost", "Host failures, whether or not the run restarted.", events[HostLost.NAME])
        text = "Faults that hosts reported after a stall or failure. Each kind counts once per host and round."
        yield _counters("host_faults", text, "kind", {source: counts.host_faults[source] for source in SOURCES})
        text = "Rank exits: with status 0, another status, or a signal. The dashboard shows the errors."
        yield _counters("rank_exits", text, "how", counts.count_by_label(RankExitReported, EXIT_LABELS))

        text = "Rounds that ended in a restart. A failure that ends the run counts only in hosts_lost or rank_exits."
        yield _counters(
            "rounds_ended", text, "cause", counts.count_by_label(RoundOver, (cause.value for cause in RestartCause))
        )
        yield _counters(
            "runs_ended", "Finished runs, by result.", "how", counts.count_by_label(RunEnded, RUN_RESULT_LABELS)
        )
        yield _counters("events", "Logged events, by name.", "event", events)

    def _collect_connections(self) -> Iterator[Metric]:
        mux = self._mux
        yield _gauge("connections", "Open connections from hosts, ranks and HTTP clients.", len(mux))
        text = "Connections awaiting a handshake. A high value suggests a port scan or packet loss."
        yield _gauge("pending_connections", text, len(mux.pending))
        dropped = {reason.value: mux.close_counts[reason] for reason in DropReason}
        yield _counters("dropped_connections", "Dropped connections; the log has their addresses.", "reason", dropped)
        remaining = None if mux.tls is None else mux.tls.identity.seconds_until_expiry()
        yield _gauge("certificate_remaining_seconds", "Time until the --tls-cert certificate expires.", remaining)

    def _collect_forwards(self) -> Iterator[Metric]:
        forwarded = CounterMetricFamily(
            "flodl_forwarded_bytes", "Bytes forwarded to and from backends.", labels=("channel", "way")
        )
        ended = CounterMetricFamily(
            "flodl_forwards_ended", "Closed forwarded connections; --log-forwards logs each.", labels=("channel", "how")
        )
        unreachable = GaugeMetricFamily(
            "flodl_unreachable_backends", "Backends whose last connection attempt failed.", labels=("channel",)
        )

        for route in self._mux.routes.values():
            if isinstance(route, ForwardFactory):
                unreachable.add_metric((route.name,), len(route.backends.unreachable()))
                forwarded.add_metric((route.name, "to-backend"), route.bytes_up)
                forwarded.add_metric((route.name, "from-backend"), route.bytes_down)
                for reason in ForwardCloseReason:
                    ended.add_metric((route.name, reason.value), route.close_counts[reason])
        yield from (forwarded, ended, unreachable)

    def _collect_process(self) -> Iterator[Metric]:
        yield SummaryMetricFamily(
            "flodl_loop_lag_seconds",
            "Event loop lag, sampled every second since the first scrape. Lag delays every host.",
            count_value=self._lag.samples,
            sum_value=self._lag.total_lag_secs,
        )
        yield _counter("faults", "Internal errors. Please report the traceback in the log.", CaughtErrors.count)
        yield InfoMetricFamily("flodl_build", "The controller's version.", {"version": VERSION})
        for metric in self._process.collect():
            if metric.name in PROCESS_METRIC_HELP:
                metric.documentation = PROCESS_METRIC_HELP[metric.name]
                yield metric


def _collect_run(run: Run) -> Iterator[Metric]:
    yield _gauges("phase", "1 for the current phase.", "phase", {phase.value: phase is run.phase for phase in Phase})

    hosts = Counter[str]()
    ranks = Counter[str]()
    for member, _ in run.ledger.roster():
        state = get_host_state(member, run.window, run.round)
        hosts[state] += 1
        ranks[state] += member.size
    yield _gauges("hosts", "Hosts, by state.", "state", {state: hosts[state] for state in HOST_STATES})
    yield _gauges(
        "ranks", "Ranks, by the state of their host.", "state", {state: ranks[state] for state in HOST_STATES}
    )

    yield _gauge(
        "quarantined_hosts", "Hosts kept out of training; flodl-tw status lists them.", len(run.window.quarantine)
    )
    yield _gauge("preemptions_left", "Remaining --max-preemptions; absent if unset.", run.rounds.preemptions_left)
    yield _gauge("restarts_used", "Restarts after a failure, limited by --max-restarts.", run.state.restarts)
    yield _gauge(
        "restarts_left", "Remaining restarts: 0 without --max-restarts, absent if unlimited.", run.rounds.restarts_left
    )


def _collect_window(run: Run) -> Iterator[Metric]:
    settings = run.window.settings
    window_secs, cap_secs = run.window.countdowns() if run.is_open else (None, None)
    yield _gauge(
        "window_idle", "1 if no host has joined and the join window will reopen, else 0.", not run.expects_world
    )
    yield _gauge("quorum_ranks", "Minimum number of ranks needed to start (--min-rank-start).", settings.min_rank_start)
    yield _gauge("target_ranks", "Rank count at which the world forms; absent if unset.", settings.target_ranks)
    text = "Time until the join window closes if the quorum is met; absent once elapsed or if no window is open."
    yield _gauge("window_remaining_seconds", text, window_secs)
    text = "Time until the run fails unless a world forms; absent if no join window is open."
    yield _gauge("cap_remaining_seconds", text, cap_secs)


def _collect_progress(run: Run) -> Iterator[Metric]:
    progress = None
    hangs = None
    if run.phase is Phase.TRAINING and run.round is not None and run.round.progress.monitored_ranks:
        progress = run.round.progress
        hangs = run.hangs

    yield from _collect_pauses(progress)
    yield from _collect_suspects(hangs)


def _collect_pauses(progress: WorldProgress | None) -> Iterator[Metric]:
    yield _gauge("progress_monitored_ranks", "Ranks that report progress.", progress.monitored_ranks if progress else 0)
    text = "Time since the last collective or step; absent if progress is not monitored."
    yield _gauge("progress_pause_seconds", text, progress.pause_secs if progress else None)
    text = "Longest pause in this round after startup. Set --hang-timeout well above it."
    yield _gauge("progress_longest_pause_seconds", text, progress.longest_pause_secs if progress else None)


def _collect_suspects(hangs: HangDetector | None) -> Iterator[Metric]:
    stall = hangs.stall if hangs else None
    straggler = hangs.straggler if hangs else None
    yield _gauge("progress_stalled", "1 while a stall is reported, else 0.", stall is not None)
    yield _gauge("progress_suspect_rank", "The rank suspected of stalling training.", stall.rank if stall else None)
    yield _gauge(
        "straggler_rank", "The rank that is persistently behind, if any.", straggler.rank if straggler else None
    )


def _collect_steps(steps: Steps | None, run_secs: float) -> Iterator[Metric]:
    yield _gauge("step", "The latest step in rank 0's step file; absent without one.", steps.step if steps else None)
    yield _gauge("total_steps", "The step at which training ends, if known.", steps.total_steps if steps else None)
    yield _gauge("saved_step", "The step of the last checkpoint, if known.", steps.saved_step if steps else None)
    age = None if steps is None or steps.saved_at is None else max(0, run_secs - steps.saved_at)
    yield _gauge("saved_step_age_seconds", "Time since the last save; absent unless this run saw it.", age)


def _collect_store(store: WorldStore) -> Iterator[Metric]:
    keys = store.keys
    yield _gauge("store_keys", "Keys in the PyTorch store (--store-max-keys).", keys.key_count)
    yield _gauge(
        "store_bytes", "Size of the PyTorch store (--store-max-bytes).", keys.stored_bytes + keys.buffered_bytes
    )
    yield _gauge("store_clients", "Rank connections to the PyTorch store.", len(store.clients))
    yield _gauge("store_waits", "Store requests waiting for a key.", keys.wait_count)
    text = "Age of the oldest waiting store request. A high value suggests a hung rank; flodl-tw status names the key."
    yield _gauge("store_oldest_wait_seconds", text, sum(wait.seconds for wait in keys.list_awaited(1)))


def _round_trips(run: Run) -> Metric:
    text = "Round-trip time of the control connections. A value far above the median suggests a network problem."
    metric = GaugeMetricFamily("flodl_link_round_trip_seconds", text, labels=("link",))
    rtts = sorted(rtt / 1000 for member in run.links if (rtt := run.links[member].rtt_ms()) is not None)
    if rtts:
        for name, share in (("median", 0.5), ("p99", 0.99), ("worst", 1)):
            metric.add_metric((name,), rtts[min(len(rtts) - 1, int(len(rtts) * share))])
    return metric


def _gauge(name: str, text: str, value: float | None) -> Metric:
    return GaugeMetricFamily(f"flodl_{name}", text, value=value)


def _counter(name: str, text: str, value: int) -> Metric:
    return CounterMetricFamily(f"flodl_{name}", text, value=value)


def _build_labelled(
    family: type[GaugeMetricFamily | CounterMetricFamily], name: str, text: str, label: str, values: Mapping[str, float]
) -> Metric:
    """Build a metric with one label. Include zeros: Prometheus sees no increase in a series that starts at 1."""
    metric = family(f"flodl_{name}", text, labels=(label,))
    for label_value, value in values.items():
        metric.add_metric((label_value,), value)
    return metric


_gauges = partial(_build_labelled, GaugeMetricFamily)
_counters = partial(_build_labelled, CounterMetricFamily)


class LoopLag:
    """Sums the delays of a one-second timer, from construction until ``stop``."""

    def __init__(self, clock: IReactorTime) -> None:
        self.samples = 0
        self.total_lag_secs = 0.0
        self._clock = clock
        self._due = clock.seconds() + LAG_INTERVAL_SECS
        self._timer = LoopingCall.withCount(self._sample)
        self._timer.clock = clock
        self._timer.start(LAG_INTERVAL_SECS, now=False)

    def stop(self) -> None:
        if self._timer.running:
            self._timer.stop()

    def _sample(self, count: int) -> None:
        """Record the delay. ``count`` is the number of intervals since the last call."""
        self.samples += 1
        self.total_lag_secs += max(0.0, self._clock.seconds() - self._due)
        self._due += count * LAG_INTERVAL_SECS
