"""The ``rehearse`` command: joins simulated hosts, without GPUs or processes, to test a controller's monitoring."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Final, NoReturn

from twisted.internet.defer import CancelledError, Deferred, DeferredList, FirstError, gatherResults, succeed
from twisted.internet.defer import TimeoutError as DeferredTimeoutError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import Factory
from twisted.internet.task import deferLater

from flodl_tw.agent.control.joiner import CONNECT_HINT
from flodl_tw.agent.outcome import MAX_REASON_CHARS, signal_name
from flodl_tw.cli.terminal import Printer, log, prepare_reactor, read_controller_address, run_reactor
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader
from flodl_tw.config.token_file import load_token
from flodl_tw.core.addresses import format_endpoint
from flodl_tw.core.formatting import format_count
from flodl_tw.core.sanitize import make_printable, truncate
from flodl_tw.core.wire.join_policy import REPLY_SECS
from flodl_tw.core.wire.messages import SIGNATURE_BYTES, Hello, Reject
from flodl_tw.core.wire.refusals import RefusalCode, read_refusal_code
from flodl_tw.limits import SCALE_VARIABLE, Limits, parse_scale, scaled
from flodl_tw.net import sockets
from flodl_tw.net.connector import ATTEMPTS, ConnectFailedError, Connector
from flodl_tw.net.resolver import ThreadResolver
from flodl_tw.testing import HostEndedError, SimulatedHost, make_hello

HOST_PREFIX: Final = "rehearsal"
"""Prefix that distinguishes simulated host names from real ones."""
MAX_CONCURRENT_JOINS: Final = 64
"""Well below the default of the controller's ``--max-pending-per-host``."""
BAD_KINDS: Final[Mapping[str, tuple[RefusalCode, Callable[[Hello], Hello]]]] = {
    "nccl": (RefusalCode.NCCL_MISMATCH, lambda hello: replace(hello, nccl_version=(2, 26, 5))),
    "vendor": (
        RefusalCode.VENDOR_MISMATCH,
        lambda hello: replace(hello, gpus=("AMD Instinct MI300X (192GB, gfx942)",), libtorch="precompiled/rocm6.4"),
    ),
    "dataset": (
        RefusalCode.DATASET_MISMATCH,
        lambda hello: replace(hello, dataset_sig=b"\xba\xdd" * (SIGNATURE_BYTES // 2)),
    ),
    "duplicate": (RefusalCode.DUPLICATE_HOST, lambda hello: hello),
}
"""For each ``--bad`` kind: the expected refusal code and the change to the hello that causes it."""


@dataclass(slots=True, eq=False)
class RehearsalHost:
    """A simulated host and its join result. ``bad`` names the defect (from ``--bad``) that should get it refused."""

    hello: Hello
    bad: str | None = None
    link: SimulatedHost | None = None
    refusal: str = ""

    @property
    def name(self) -> str:
        return f"a second {self.hello.host}" if self.bad == "duplicate" else self.hello.host

    @property
    def is_admitted(self) -> bool:
        return self.link is not None and self.link.ranks != ()


@dataclass(frozen=True, slots=True)
class RehearsalPlan:
    """The rehearsal's settings. ``secs`` is the training time; ``token`` is 16 bytes."""

    controller: tuple[str, int]
    hosts: int = 4
    gpus: int = 8
    bad: tuple[str, ...] = ()
    secs: float = 60.0
    token: bytes | None = field(default=None, repr=False)
    scale: float = 1.0

    def good_hosts(self) -> list[RehearsalHost]:
        digits = max(2, len(str(self.hosts)))
        names = (f"{HOST_PREFIX}-{number:0{digits}}" for number in range(1, self.hosts + 1))
        return [RehearsalHost(make_hello(name, self.gpus, nccl_version=(2, 27, 3))) for name in names]

    def bad_hosts(self) -> list[RehearsalHost]:
        """Return the hosts that the controller should refuse (``--bad``).

        Each has only one GPU, so a host that is unexpectedly admitted adds only one rank toward ``--target-ranks``.
        """
        first = self.good_hosts()[0].hello
        template = replace(first, local_devices=b"\0", gpus=first.gpus[:1])

        hosts = []
        for kind in dict.fromkeys(self.bad):
            name = first.host if kind == "duplicate" else f"{HOST_PREFIX}-bad-{kind}"
            _, add_defect = BAD_KINDS[kind]
            hosts.append(RehearsalHost(add_defect(replace(template, host=name)), kind))
        return hosts


def rehearse(options: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    plan = read_plan(options, environ)
    sockets.raise_descriptor_limit()
    reactor = prepare_reactor()
    connector = Connector(
        reactor,
        *plan.controller,
        attempts=scaled(ATTEMPTS, plan.scale),
        connect_secs=Limits.at(plan.scale).connect,
        resolver=ThreadResolver(reactor),
        # Log each distinct error once, not once per host.
        log=cache(log),
    )
    printer = Printer()
    rehearsal = Rehearsal(reactor, plan, connector.connect, printer.show, log)
    status = run_reactor(reactor, rehearsal.run, on_signal=lambda number: rehearsal.stop(signal_name(number)))
    return 1 if printer.failed else status


def read_plan(args: Mapping[str, object], environ: Mapping[str, str]) -> RehearsalPlan:
    options = OptionReader(args, environ)
    controller = read_controller_address(options)
    scale, warning = parse_scale(options.get_env(SCALE_VARIABLE))
    if warning is not None:
        log(warning)
    return RehearsalPlan(
        controller,
        hosts=options[opt.SIMULATED_HOSTS],
        gpus=options[opt.GPUS],
        bad=_read_bad_kinds(options),
        secs=options[opt.SECS],
        token=load_token(options, log)[0],
        scale=scale,
    )


def _read_bad_kinds(options: OptionReader) -> tuple[str, ...]:
    kinds = tuple(dict.fromkeys(kind.strip() for kind in (options[opt.BAD] or "").split(",")))
    if kinds == ("",):
        return ()
    if not set(kinds) <= set(BAD_KINDS):
        raise options.error(opt.BAD, f"the kinds are {', '.join(BAD_KINDS)}", "use a comma-separated list of these")
    return kinds


@dataclass(eq=False)
class Rehearsal:
    """A simulation against one controller. ``log`` receives progress lines, and ``warn`` unexpected results."""

    clock: IReactorTime
    plan: RehearsalPlan
    connect: Callable[[Factory[SimulatedHost]], Awaitable[SimulatedHost]]
    log: Callable[[str], None]
    warn: Callable[[str], None]

    def __post_init__(self) -> None:
        self._good = self.plan.good_hosts()
        self._bad = self.plan.bad_hosts()
        self._reply_secs = scaled(REPLY_SECS, self.plan.scale)
        self._endpoint = format_endpoint(*self.plan.controller)
        self._world_deadline = 0.0
        self._training: Deferred[None] | None = None
        self._script: Deferred[None] = succeed(None)
        self._disconnecting: Deferred[list[tuple[bool, None]]] = succeed([])
        self._problems: list[str] = []
        self._is_aborted = False
        self._signals: list[str] = []

    async def run(self) -> int:
        """Run the simulation and return the exit status: 0 if every result was as expected."""
        self._script = Deferred.fromCoroutine(self._run_script())
        try:
            await self._script
        except (CancelledError, FirstError, HostEndedError):
            if not self._is_aborted:
                raise
        await self._disconnect()

        for problem in self._problems:
            self.warn(make_printable(f"rehearsal failed: {problem}"))
        if not self._problems:
            self.log("rehearsal passed")
        return 1 if self._problems else 0

    def stop(self, signal_name: str) -> None:
        """Finish training early with clean exits. On the second call, stop immediately."""
        if signal_name == "SIGTERM" and signal_name in self._signals:
            # A wrapper may forward a SIGTERM that this process has also received.
            return
        self._signals.append(signal_name)
        if len(self._signals) > 1:
            self._abort(f"stopped immediately by {signal_name}")
            self._disconnecting.cancel()
        elif self._training is None:
            self._abort(f"stopped by {signal_name} before the world had formed")
        elif not self._training.called:
            self.log(f"{signal_name}: finishing training; press Ctrl-C to exit immediately")
            self.clock.callLater(0, self._training.callback, None)

    async def _run_script(self) -> None:
        plan = self.plan
        first, *others = self._good
        hosts = format_count(plan.hosts, "host")
        each = " each" if others else ""
        self.log(f"{hosts} with {format_count(plan.gpus, 'GPU')}{each}: connecting to {self._endpoint}")

        # One host joins first to reveal errors that would affect all of them. The last host joins after the bad ones,
        # because it may complete the world and close the join window.
        await self._admit([first])
        await self._admit(others[:-1])
        if self._members():
            await self._admit(self._bad)
            for host in self._bad:
                self._check_refusal(host)
        await self._admit(others[-1:])

        refused = [host for host in self._good if host.refusal]
        if refused:
            # The reason is usually the same for every host.
            message = f"{format_count(len(refused), 'host')} refused, {refused[0].name} first: {refused[0].refusal}"
            self._report_problem(message)
        joined = sum(host.is_admitted for host in self._good)
        message = f"all joined: {hosts}" if joined == plan.hosts else f"{joined} of {hosts} joined,"
        self.log(f"{message} with {format_count(joined * plan.gpus, 'rank')}")

        if self._members():
            await self._wait_for_world()
            self._training = Deferred()
            await self._training.addTimeout(plan.secs, self.clock, onTimeoutCancel=lambda result, secs: None)
            await self._finish_ranks()

    def _members(self) -> list[SimulatedHost]:
        return [host.link for host in (*self._good, *self._bad) if host.link is not None and host.is_admitted]

    def _report_problem(self, line: str) -> None:
        self.log(make_printable(line))
        self._problems.append(line)

    def _check_refusal(self, host: RehearsalHost) -> None:
        code, _ = BAD_KINDS[host.bad or ""]
        expected = code.value
        if host.is_admitted:
            self._report_problem(f"{host.name} was admitted; expected a refusal with {expected}")
        elif read_refusal_code(host.refusal) == expected:
            self.log(make_printable(f"{host.name} was refused as expected: {host.refusal}"))
        else:
            self._report_problem(f"{host.name} was refused, but not with {expected}: {host.refusal}")

    async def _admit(self, hosts: Sequence[RehearsalHost]) -> None:
        """Join the hosts with limited concurrency and wait for every reply."""
        left = iter(hosts)

        async def join_remaining() -> None:
            for host in left:
                await self._join(host)

        await gatherResults(
            [Deferred.fromCoroutine(join_remaining()) for _ in hosts[:MAX_CONCURRENT_JOINS]], consumeErrors=True
        )

    async def _join(self, host: RehearsalHost) -> None:
        token = self.plan.token
        limits = Limits.at(self.plan.scale)
        create_host = partial(SimulatedHost, self.clock, host.hello, token=token, train_secs=None, limits=limits)
        try:
            host.link = await self.connect(Factory.forProtocol(create_host))
            accept = await host.link.when_accepted().addTimeout(self._reply_secs, self.clock)
        except ConnectFailedError as error:
            await self._fail(f"{error}: {CONNECT_HINT}")
        except DeferredTimeoutError:
            await self._fail(f"{self._endpoint} accepted the connection but did not reply in time")
        except HostEndedError as reason:
            if not isinstance(reason.event, Reject):
                await self._fail(str(reason))
            host.refusal = truncate(reason.event.reason, MAX_REASON_CHARS)
        else:
            host.link.when_ended().addCallback(self._abort)
            self._world_deadline = max(self._world_deadline, self.clock.seconds() + accept.formation_wait_secs)

    async def _wait_for_world(self) -> None:
        """Wait until every host has its assignment, with the same timeout as real hosts."""
        members = self._members()
        secs = max(0.0, self._world_deadline - self.clock.seconds())
        if any(link.world is None for link in members):
            self.log(f"waiting up to {secs:.0f} s for the world to form")

        deadline = self.clock.seconds() + secs + self._reply_secs
        try:
            for link in members:
                left = max(0.0, deadline - self.clock.seconds())
                world = await link.when_formed().addTimeout(left, self.clock)
        except DeferredTimeoutError:
            await self._fail("timed out waiting for the controller to form the world")

        others = world.world_size - sum(len(link.ranks) for link in members)
        note = f", including {format_count(others, 'rank')} from outside this rehearsal" if others else ""
        self.log(
            f"world formed: {format_count(world.world_size, 'rank')} on {format_count(world.num_workers, 'host')}"
            f"{note}; training for {self.plan.secs:g} s"
        )

    async def _finish_ranks(self) -> None:
        for link in self._members():
            link.finish()
            # Yield to the reactor, so that signals are handled even with thousands of hosts.
            await deferLater(self.clock, 0)
        self.log("training finished: every rank exited with 0")

    async def _disconnect(self) -> None:
        """Close all connections and wait for them, unless a second signal has arrived."""
        links = [host.link for host in (*self._good, *self._bad) if host.link is not None]
        for link in links:
            link.close()
        if len(self._signals) <= 1:
            self._disconnecting = DeferredList([link.gone for link in links], consumeErrors=True)
            await self._disconnecting

    def _abort(self, reason: object) -> None:
        """Cancel the simulation and record the first reason. Ignore None, which means that a host finished normally."""
        if reason is not None and not self._is_aborted:
            self._is_aborted = True
            self._problems.append(str(reason))
            # The simulation may be the caller, so cancel it in the next reactor iteration.
            self.clock.callLater(0, lambda: self._script.cancel())  # noqa: PLW0108  run() may not have assigned it yet

    async def _fail(self, reason: str) -> NoReturn:
        """Abort the simulation and suspend the calling coroutine until it is cancelled."""
        self._abort(reason)
        await Deferred()
        raise AssertionError("only cancellation ends this wait")
