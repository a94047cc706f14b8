"""For each verdict that names a rank or a host, the nearest case in which that rank or host is innocent.

The same evidence is present, but it is old, unused, another group's or a consequence of another rank's fault.
"""

from dataclasses import replace
from typing import NamedTuple
from unittest import TestCase

from flodl_tw.core.diagnosis.attribution import ErrorAttribution, describe_error
from flodl_tw.core.diagnosis.blame import SAME_NAME, StallEvidence, find_verdict
from flodl_tw.core.diagnosis.connectivity import (
    Finding,
    apply_finding,
    find_missing_interface,
    find_unreachable,
    plan_attempts,
)
from flodl_tw.core.diagnosis.counters import STRAGGLER_SAMPLES, GroupCounters, select_responsive
from flodl_tw.core.diagnosis.progress import WorldProgress
from flodl_tw.core.diagnosis.root_cause import find_culprit
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.rank_set import RankSet
from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.core.store.world_store import WorldStore
from flodl_tw.core.wire.extensions import RankLocation
from flodl_tw.core.wire.progress import IDLE, STARTING, WAITING, decode_progress, encode_progress
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.core.wire.startup import CONNECTED, GLOO, NCCL, TIMED_OUT, Endpoint, Listeners
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld, sample

WORLD, MODEL_A, MODEL_B, DATA_A, DATA_B, DATA_C = range(6)
"""Process groups. A model group is a tensor, pipeline or expert group."""
BUSY = RankLocation(0, 0, "train", "a.py", 1, False)
DEFAULT_ADDRESS, SUBGROUP_ADDRESS = b"/default_pg/0//cpu//0/1", b"/default_pg/0//1//cpu//0/1"


class Host(NamedTuple):
    host: str
    size: int


def wait_in(call, line=2, **fields):
    return replace(BUSY, is_waiting=True, call=call, line=line, **fields)


REDUCING, BARRIER = wait_in("all_reduce"), wait_in("barrier", 3)


def count(counters, **fields):
    return sample(0, counters=counters, **fields)


def build_mesh(world=(9, 9, 9, 9), model=(9, 9, 9, 9), data=(9, 9, 9, 9)):
    """Return the samples of the model groups 0-1 and 2-3, whose data groups are the even and the odd ranks."""
    return [
        count({WORLD: world[rank], MODEL_A + rank // 2: model[rank], DATA_A + rank % 2: data[rank]})
        for rank in range(4)
    ]


def diagnose(samples, places, *, overwritten=(), has_finished_ranks=False):
    """Return the verdict on a world whose counts agreed before it stalled. A place is None if it is unknown."""
    samples, groups = dict(enumerate(samples)), GroupCounters()
    groups.update({rank: count(dict.fromkeys(each.counters, 1)) for rank, each in samples.items()})
    groups.update(samples)
    store = WorldStore([], len(samples), lambda: 0, StoreLimits())
    for key in 2 * overwritten:
        store.keys.set(key, b"address")
    locations = {rank: replace(place, rank=rank) for rank, place in enumerate(places) if place}
    behind = groups.find_behind(select_responsive(samples), locations)
    return find_verdict(StallEvidence(samples, behind, locations, store, has_finished_ranks))


def find_suspects(samples, places, **options):
    verdict = diagnose(samples, places, **options)
    return verdict.ranks if verdict else []


class ProcessStateTests(TestCase):
    def test_peer_of_a_stopped_rank_lags_in_its_data_group(self):
        samples = build_mesh(data=(10, 10, 9, 9))
        samples[3] = samples[3]._replace(state="T", silent_secs=9)
        self.assertEqual(find_suspects(samples, [REDUCING, REDUCING, BUSY, None]), [3])

    def test_whole_job_is_suspended(self):
        self.assertEqual(find_suspects([sample(9, state="T")] * 3 + [sample(9)], [None] * 3 + [BUSY]), [])

    def test_brief_disk_wait_during_another_ranks_hang(self):
        samples = [sample(10, state="D", state_secs=1), sample(10), sample(9)]
        self.assertEqual(find_suspects(samples, [REDUCING, REDUCING, BUSY]), [2])

    def test_most_ranks_wait_for_shared_storage(self):
        samples = [sample(9, state="D", state_secs=60)] * 3 + [sample(10)]
        self.assertEqual(find_suspects(samples, [BUSY] * 3 + [REDUCING]), [])

    def test_old_report_says_that_a_rank_has_not_initialized(self):
        samples = [sample(0, probe=STARTING)] * 2 + [sample(0, probe=IDLE, silent_secs=9)]
        verdict = diagnose(samples, [wait_in("init_process_group")] * 2 + [None])
        self.assertEqual((verdict.evidence, verdict.is_certain), ("is unresponsive", False))

    def test_silent_rank_is_ahead_of_a_rank_without_a_stack(self):
        self.assertEqual(find_suspects([sample(9), sample(9, silent_secs=9), sample(9), sample(8)], [None] * 4), [3])

    def test_silent_rank_waits_in_a_collective(self):
        samples = [sample(9, silent_secs=9), sample(9), sample(9)]
        self.assertEqual(find_suspects(samples, [REDUCING, REDUCING, BUSY]), [2])


class StoreTests(TestCase):
    def test_rank_that_cannot_reach_a_replaced_store_is_no_suspect(self):
        lost = replace(BUSY, store_override="MASTER_PORT=1")
        samples = [sample(0, probe=STARTING)] * 2 + [sample(0, probe=IDLE)]
        self.assertEqual(find_suspects(samples, [BARRIER, BARRIER, lost]), [])

    def test_subgroups_with_one_name_are_not_a_second_init(self):
        verdict = diagnose([sample(9)] * 4, [wait_in("new_group")] + [BARRIER] * 3, overwritten=(SUBGROUP_ADDRESS,))
        self.assertEqual(verdict.ranks, [])
        self.assertNotIn("init_process_group", verdict.evidence)
        self.assertIn("new_group", verdict.hint)

    def test_rank_waits_in_the_first_collective_of_a_group_with_a_shared_name(self):
        samples = [count({WORLD: 9, MODEL_A: 1})] * 4
        verdict = diagnose(samples, [REDUCING] + [BARRIER] * 3, overwritten=(SUBGROUP_ADDRESS,))
        self.assertEqual(verdict[:2], ([], SAME_NAME))

    def test_old_second_init_does_not_explain_a_skipped_new_group(self):
        self.assertIsNone(diagnose([sample(9)] * 2, [wait_in("new_group"), BARRIER], overwritten=(DEFAULT_ADDRESS,)))

    def test_old_subgroup_name_does_not_explain_a_later_stall(self):
        self.assertIsNone(diagnose([sample(9)] * 2, [BARRIER] * 2, overwritten=(SUBGROUP_ADDRESS,)))


class RecorderTests(TestCase):
    def test_smaller_group_enqueued_another_collective(self):
        reducing = replace(BUSY, collective="all_reduce", collective_id="0/0/5", group_size=4)
        exchanging = replace(BUSY, collective="all_to_all", collective_id="2/2/5", group_size=2)
        self.assertIsNone(diagnose([sample(9, probe=WAITING)] * 4, [reducing, reducing, exchanging, reducing]))


class FinishedRankTests(TestCase):
    def test_first_stage_exits_while_the_last_one_works(self):
        exiting = replace(BUSY, is_exiting=True)
        self.assertEqual(find_suspects([sample(9)] * 3, [exiting, exiting, BUSY]), [])

    def test_exit_handler_waits_for_a_hung_rank(self):
        self.assertEqual(find_suspects([sample(10), sample(9)], [replace(BARRIER, is_exiting=True), BUSY]), [1])

    def test_last_rank_waits_for_peers_that_left_early(self):
        verdict = diagnose([sample(9)], [wait_in("recv")], has_finished_ranks=True)
        self.assertEqual(verdict[:2], ([], "rank 0 is still waiting after its peers finished"))


class LaggingRankTests(InMemoryTestCase):
    def test_tensor_peer_lags_in_its_data_group(self):
        samples = build_mesh(model=(10, 10, 10, 9), data=(10, 10, 9, 9))
        for places in ([REDUCING] * 3 + [BUSY], [REDUCING, REDUCING, BUSY, BUSY], [None] * 4):
            self.assertEqual(find_suspects(samples, places), [3])

    def test_tensor_peer_of_a_silent_rank_has_no_stack(self):
        samples = build_mesh(model=(10, 10, 10, 9), data=(10, 10, 9, 9))
        samples[3] = samples[3]._replace(silent_secs=9)
        self.assertEqual(find_suspects(samples, [REDUCING, REDUCING, None, None]), [3])

    def test_next_stage_lags_while_it_waits_to_receive(self):
        samples = build_mesh(data=(10, 10, 9, 9))
        self.assertEqual(find_suspects(samples, [REDUCING, REDUCING, BUSY, wait_in("recv")]), [2])

    def test_stage_without_a_stack_may_be_waiting_to_receive(self):
        world = ReportingWorld(5)
        world.function = ""
        for step in range(1, 6):
            world.report(count({WORLD: step, MODEL_A: 4 * step}), count({WORLD: step, MODEL_A: 5 * step}), step)
        world.report(count({WORLD: 5, MODEL_A: 21}), count({WORLD: 6, MODEL_A: 26}), 6, secs=9)
        self.assertIsNone(world.run.state.failure.rank)

    def test_rank_took_no_part_in_an_old_transfer(self):
        world = ReportingWorld(5).train()
        for step in range(1, 6):
            world.report(*(count({WORLD: total, DATA_A: step}) for total in (4, 4, 3)))
        # A storage failure stops every rank.
        world.report(*(count({WORLD: total, DATA_A: 5}) for total in (4, 4, 3)), secs=9)
        self.assertIsNone(world.run.state.failure.rank)


class BusyRankTests(TestCase):
    def test_rank_synchronizes_with_its_gpu(self):
        samples = [sample(9, probe=WAITING), sample(9), sample(9)]
        self.assertEqual(find_suspects(samples, [BUSY, REDUCING, REDUCING]), [])

    def test_another_ranks_stack_is_unknown(self):
        self.assertEqual(find_suspects([sample(9)] * 4, [BUSY, None, REDUCING, REDUCING]), [])


class OddStackTests(TestCase):
    def test_rank_waits_for_an_expert_that_skipped_an_exchange(self):
        samples = build_mesh(world=(10, 10, 9, 10), model=(10, 10, 10, 9))
        self.assertEqual(find_suspects(samples, [REDUCING, REDUCING, wait_in("backward", 4), REDUCING]), [])

    def test_rank_waits_in_its_tensor_group_while_the_others_shut_down(self):
        leaving = wait_in("destroy_process_group", 9)
        self.assertEqual(find_suspects(build_mesh(model=(9, 9, 10, 9)), [leaving, leaving, REDUCING, leaving]), [])

    def test_rank_waits_for_a_member_that_skipped_new_group(self):
        samples = [sample(10), sample(10), sample(9), sample(10)]
        for call in ("new_group", "new_subgroups"):
            self.assertEqual(find_suspects(samples, [BARRIER, BARRIER, wait_in(call), BARRIER]), [])

    def test_stage_of_a_schedule_waits_for_stages_that_left_the_loop(self):
        for call in ("_wait_batch_p2p", "_step_microbatches"):
            self.assertEqual(find_suspects([sample(9)] * 3, [BARRIER, BARRIER, wait_in(call)]), [])

    def test_matching_send_and_receive_are_not_different_collectives(self):
        self.assertIsNone(diagnose([sample(9)] * 2, [wait_in("send"), wait_in("recv", 3)]))


def find_straggler(list_counters):
    """Return the straggler, given a function that returns each rank's counters at a second."""
    host = Host("a", len(list_counters(0)))
    progress = WorldProgress({host: range(host.size)})
    for second in range(1, STRAGGLER_SAMPLES + 5):
        payload = encode_progress(0, second, 0, 1, list(map(count, list_counters(second))))
        progress.record(host, decode_progress(payload), second)
    return progress.straggler.rank


class StragglerTests(TestCase):
    def test_tensor_peer_of_a_slow_rank(self):
        def list_counters(n):
            return [each.counters for each in build_mesh(model=(n, n, n - 1, n), data=(n, n, n - 1, n - 1))]

        self.assertEqual(find_straggler(list_counters), 2)

    def test_stages_that_wait_for_a_slow_stage(self):
        def list_counters(n):
            # The middle stages send and receive twice as often. Every stage of the second pipeline is late.
            stages = list(zip((DATA_A, DATA_B, DATA_C), (3 * n, 6 * n, 3 * n), strict=True))
            return [{MODEL_A + late: sent, data: n - late} for late in (0, 1) for data, sent in stages]

        self.assertIsNone(find_straggler(list_counters))

    def test_rank_took_no_part_in_an_old_transfer(self):
        self.assertIsNone(find_straggler(lambda n: [{WORLD: min(n, total), DATA_A: n} for total in (3, 3, 2)]))

    def test_tensor_peers_take_turns_to_lag(self):
        self.assertIsNone(find_straggler(lambda n: [{rank // 2: 9 * n + (n + rank) % 2} for rank in range(4)]))


def attribute(errors, rank=0):
    """Return the failure of ``rank``, given the errors of a world in which hosts a and b have two ranks each."""
    attribution = ErrorAttribution({Host("a", 2): range(2), Host("b", 2): range(2, 4)}, errors, 4)
    for each, error in errors.items():
        attribution.add("aabb"[each], each, error)
    return attribution.apply(describe_error("aabb"[rank], rank, errors[rank]))


def fail_checkpoint(*ranks):
    return RankError(
        "CheckpointException", "No space left", StackFrame("save", "a.py", 7), failed_ranks=RankSet.from_ranks(ranks)
    )


class AttributionTests(TestCase):
    BUG = RankError("ValueError", "bad shape", StackFrame.parse("a.py:7 in step"))
    LOST = RankError("RuntimeError", "Connection closed by peer", StackFrame.parse("a.py:9 in step"))

    def test_same_stage_fails_on_another_host(self):
        self.assertIsNone(find_culprit(attribute({0: self.BUG, 2: self.BUG})))

    def test_ranks_that_lost_a_peer_did_not_fail_with_its_error(self):
        self.assertEqual(attribute({0: self.BUG} | dict.fromkeys((1, 2, 3), self.LOST)).detail, "")

    def test_rank_only_detected_a_mismatch(self):
        mismatch = RankError(
            "RuntimeError", "Detected mismatch between collectives", StackFrame.parse("a.py:7 in step")
        )
        self.assertIsNone(find_culprit(attribute({0: mismatch})))

    def test_rank_only_repeats_another_hosts_checkpoint_error(self):
        failure = attribute({0: fail_checkpoint(3)})
        self.assertEqual((failure.host, failure.rank), ("b", 3))

    def test_checkpoint_fails_on_shared_storage(self):
        failure = attribute({0: fail_checkpoint(1, 2)})
        self.assertEqual((failure.host, failure.rank), (None, None))


class ConnectivityTests(TestCase):
    ETH, DOCKER = Endpoint("eth0", "10.0.0.2", 1), Endpoint("docker0", "172.17.0.1", 2)

    def test_unused_backend_has_no_interface(self):
        hosts = {"a": Listeners("1", {GLOO: self.ETH, NCCL: Endpoint("", "", 0, "ib")})}
        self.assertIsNone(find_missing_interface(hosts, GLOO))

    def test_other_host_fails_only_at_an_address_that_its_ranks_do_not_use(self):
        hosts = {"a": Listeners("1", {GLOO: self.ETH}), "b": Listeners("2", {NCCL: self.DOCKER})}
        results = dict(zip(plan_attempts(hosts), (CONNECTED, TIMED_OUT), strict=True))
        self.assertIsNone(find_unreachable(hosts, results, "Connection refused, remote=[10.0.0.2]:4000"))

    def test_host_only_failed_to_reach_a_misconfigured_one(self):
        failure = describe_error("a", 0, RankError("RuntimeError", "Gloo connectFullMesh failed"))
        self.assertIsNone(find_culprit(apply_finding(failure, Finding("no interface", "set it", ("b",)))))
