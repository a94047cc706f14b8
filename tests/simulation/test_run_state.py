"""Every piece of a run's state survives a failover, or is declared transient with a reason.

If a test here fails after you add an attribute, store it in the run record and add it to ``KEPT``, or add it to
``TRANSIENT``. The fields of ``RunState`` and ``QuarantineEntry`` are stored automatically.
"""

import random
from collections import deque
from dataclasses import fields, is_dataclass

from flodl_tw.core.diagnosis.cause import Evidence
from flodl_tw.core.diagnosis.exits import ExitTracker
from flodl_tw.core.failover.record import Record, decode_record, encode_record
from flodl_tw.core.failover.snapshot import capture_run, restore_round, restore_state
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.barrier import Barrier
from flodl_tw.core.run.coordinator_tracker import CoordinatorTracker
from flodl_tw.core.run.cycle import RoundCycle
from flodl_tw.core.run.ending import Ending
from flodl_tw.core.run.failure_recorder import FailureRecorder
from flodl_tw.core.run.grace_policy import GracePolicy
from flodl_tw.core.run.join_window import JoinWindow
from flodl_tw.core.run.outage_policy import OutagePolicy
from flodl_tw.core.run.quarantine_policy import QuarantinePolicy
from flodl_tw.core.run.restart_policy import RestartPolicy
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.run.spare_checks import SpareChecks
from tests.simulation import faults
from tests.simulation.job import SimulationTestCase
from tests.simulation.plan import draw_plan
from tests.unit.controller.failover.cluster import LEASE

JOBS = 12
KEPT = {
    Run: "run_id state",
    Ending: "pending",
    JoinWindow: "quarantine",
    Round: "members close_reasons is_resumable is_preempted has_roll_call unconfirmed finished",
    ExitTracker: "count errors running_members _assignments _failed _unreported",
    Evidence: "cause",
}
WIRING = "a setting, a callback or a reference to another part"
OUTAGES = "--outage-timeout does not apply under failover"
TRANSIENT = {
    Run: {
        "session_salt rearms on_round_formed _seconds _schedule_evaluation _publish_event": WIRING,
        "window ledger barrier spare_checks rounds ending coordinators _quarantine _failures _cycle _torchrun": WIRING,
        "links": "restored from the sessions",
        "outages": OUTAGES,
        "grace": WIRING,
    },
    RoundCycle: {
        "settings state window links policy quarantine spare_checks coordinators ending": WIRING,
        "seconds publish schedule_evaluation disconnect expects_world on_formed on_restart": WIRING,
        "current previous": "compared as Round",
        "is_controller_leaving": OUTAGES,
        "_hangs": "the hosts report their progress every second",
    },
    Ending: {
        "state window policy links publish describe_remaining_ranks on_failure": WIRING,
        "_is_abort_due": "an ended run stores only its result",
    },
    RestartPolicy: {
        "_state _window continues_on_failure": WIRING,
        "previous_members": "the members of the stored round, needed only while the window is open",
        "last_spare_joined_at": "a time on this controller's clock",
        "_invited": "invited hosts keep trying to join",
    },
    OutagePolicy: {
        "window links restarts cycle seconds rearms": WIRING,
        "_isolated_at _lost reset_members absent_members _reported_fence_end": OUTAGES,
    },
    GracePolicy: {
        "state window links restarts cycle seconds publish": WIRING,
        "_is_launcher_stopping": "launch's own controller does not fail over",
        "_report_at": "a time on this controller's clock",
    },
    QuarantinePolicy: {"state window publish": WIRING},
    FailureRecorder: {"state policy quarantine ending publish": WIRING},
    CoordinatorTracker: {"state ending publish schedule_evaluation": WIRING},
    SpareChecks: {"_ledger _barrier _links": WIRING, "_unchecked _request": "the spares are checked again"},
    Barrier: {
        "_seconds _ready_secs": WIRING,
        "awaited _stopping": "restored from the sessions",
        "fences": "a session has its own fence",
        "_checking": "the spares are checked again",
        "_holds": "delays on this controller's clock",
    },
    JoinWindow: {
        "barrier rounds _initial_rounds _seconds _layout _coordinator_secs is_job _advise_late_host": WIRING,
        "ledger torchrun departing": "rebuilt from the stored members",
        "settings _goal _initial_settings _max_ranks _closed _awaits_replacements _surplus _counted_moves": "derived",
        "_first_opened _opened _last_join_at": "times on this controller's clock",
        "refused refused_hosts _refused auth_failures": "a refused host is counted again if it returns",
        "unreachable backlogged": OUTAGES,
        "armed": "later rounds start by themselves",
        "expected is_probing_model": "launch's own controller and --coordinator do not fail over",
    },
    Round: {
        "exits evidence cause": WIRING,
        "world restartable": "rebuilt from the stored members",
        "unsent holds": "each session sends its assignment again",
        "store restart_requesters has_reported_unrestartable": "such a round is not resumable",
        "coordinator awaiting_result": "--coordinator does not fail over",
        "idle": "a confirmed host is stored, and is idle while it is connected",
        "progress": "the hosts report it every second",
        "assignments_sent_at last_exit_at": "times on this controller's clock",
        "roll_call": "called again",
        "grants": "restored from the sessions",
        "outages abandoned stops": OUTAGES,
        "is_examined is_examining_stall faults unread_sources": "the hosts are examined again",
        "settled": "only launch's own controller reads this, and it does not fail over",
        "request_changes request_connection_test _cleanups": WIRING,
    },
    ExitTracker: {"_successful": "rebuilt in another order, and sorted when it is read"},
    Evidence: {
        "exits store stalls outages": WIRING,
        "attribution": "rebuilt from the stored errors",
        "finding faults": "their conclusions are part of the stored cause",
    },
}


def list_parts(run):
    round_ = run.latest_round
    parts = [*vars(run).values(), round_, round_.exits, round_.evidence]
    return {type(part): part for part in (run, *parts) if type(part) in TRANSIENT}


def describe(value):
    """Return a value that compares equal across controllers, whose members are different objects."""
    if isinstance(value, Member):
        return value.host
    if isinstance(value, dict):
        return {describe(key): describe(item) for key, item in value.items()}
    if isinstance(value, set | frozenset):
        return set(map(describe, value))
    if isinstance(value, list | tuple | deque):
        return list(map(describe, value))
    if is_dataclass(value):
        return {field.name: describe(getattr(value, field.name)) for field in fields(value)}
    return value


def describe_kept(run):
    parts = list_parts(run)
    return {
        f"{kind.__name__}.{name}": describe(getattr(parts[kind], name))
        for kind, names in KEPT.items()
        for name in names.split()
    }


def fail_over(run):
    saved = decode_record(encode_record(Record(1, capture_run(run, 0), (), dict(run.window.quarantine))))
    state = restore_state(saved.run, run.session_salt)
    restored = Run(run.settings, run.session_salt, lambda: 0, lambda: None, quarantine=saved.quarantine, state=state)
    restore_round(restored, saved.run, {member.host for member in run.links}, 0)
    return restored


class RunStateTests(SimulationTestCase):
    def start_training(self, seed, restarts=1):
        rng = random.Random(seed)
        plan = draw_plan(rng)
        plan.options |= {"resume-timeout": LEASE, "max-restarts": max(restarts, len(plan.spares))}
        plan.has_launcher, plan.reply_secs = False, (0.5,)
        self.start_job(plan, rng)
        self.run_until(lambda: self.work_left < plan.work_secs)

    def test_every_attribute_is_kept_or_transient(self):
        self.start_training(0)
        parts = list_parts(self.current)
        self.assertEqual(parts.keys(), TRANSIENT.keys())
        for kind, part in parts.items():
            declared = " ".join((KEPT.get(kind, ""), *TRANSIENT[kind])).split()
            self.assertCountEqual(vars(part), declared, kind.__name__)

    def test_every_part_of_a_run_is_classified(self):
        self.start_training(0)
        kinds = {type(part) for part in vars(self.current).values() if type(part).__module__.startswith("flodl_tw.")}
        stored_or_rebuilt = {"RunState", "Ledger", "ControlLinks", "TorchrunPolicy"}
        self.assertEqual({kind.__name__ for kind in kinds - TRANSIENT.keys()} - stored_or_rebuilt, set())

    def test_failover_keeps_everything_else(self):
        seen = set()

        def compare():
            if self.current.is_resumable and len(self.trace) != self.compared_at:
                self.compared_at, kept = len(self.trace), describe_kept(self.current)
                self.assertEqual(describe_kept(fail_over(self.current)), kept, self.describe())
                seen.update(name for name, value in (kept | kept["Run.state"]).items() if value)

        for seed in range(JOBS):
            self.compared_at = 0
            self.start_training(seed, restarts=seed % 2)
            fault = (faults.break_hardware, faults.break_hardware, faults.signal_agent)[seed % 3]
            self.inject(fault, self.hosts[0])
            self.run_until(compare, 20)
        self.assertLessEqual({"Ending.pending", "Round.is_preempted", "broken_hosts", "Evidence.cause"}, seen)
