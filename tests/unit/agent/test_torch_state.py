"""The probe's reading of flight recorder entries, with a stand-in for torch. The corpus uses the real recorder."""

import json
import sys
import weakref
from types import SimpleNamespace
from unittest import TestCase
from unittest.mock import patch

from flodl_tw.agent.rank_site.flodl_torch_state import (
    RecorderGuard,
    dump_recorder,
    read_groups,
    read_oldest_collective,
    read_operations,
)

SETTLED = SimpleNamespace(can_read=lambda: True)
CHANGING = SimpleNamespace(can_read=lambda: False)
BLOCKING_STATUS = {"last_enqueued_collective": "-1", "last_completed_collective": "-1"}


def make_entry(name, sizes=(2, 4), *, is_p2p=False, numbers=(7, 0), is_finished=False):
    return {
        "profiling_name": f"nccl:{name}",
        "pg_id": 0,
        "process_group": ["1", "undefined"],
        "collective_seq_id": numbers[0],
        "p2p_seq_id": numbers[1],
        "is_p2p": is_p2p,
        "input_sizes": [sizes],
        "input_dtypes": ["Float"],
        "state": "completed" if is_finished else "scheduled",
        "retired": is_finished,
    }


class RecorderTests(TestCase):
    def setUp(self):
        self.entries, self.entry_reads = [], 0
        self.status = {"0": {"last_enqueued_collective": "8", "last_completed_collective": "6"}}
        world = SimpleNamespace(pg_names={"all": "0", "pair": "1"}, pg_group_ranks={"pair": {2: 0, 3: 1}})
        bindings = SimpleNamespace(_dump_nccl_trace_json=self.dump)
        modules = {
            "torch": SimpleNamespace(_C=SimpleNamespace(_distributed_c10d=bindings)),
            "torch.distributed.distributed_c10d": SimpleNamespace(_world=world),
        }
        patcher = patch.dict(sys.modules, modules)
        patcher.start()
        self.addCleanup(patcher.stop)

    def dump(self, includes_entries, only_active):
        self.entry_reads += includes_entries
        entries = [entry for entry in self.entries if not (only_active and entry["state"] == "completed")]
        return json.dumps({"pg_status": self.status, "entries": entries if includes_entries else []})

    def test_oldest_collective_is_described_by_what_must_match(self):
        for entry, text in (
            (make_entry("all_reduce"), "all_reduce of 8 x Float"),
            (make_entry("broadcast", ()), "broadcast of 1 x Float"),
            (make_entry("all_to_all"), "all_to_all"),
        ):
            self.entries = [entry, make_entry("reduce", numbers=(8, 0))]
            self.assertEqual(read_oldest_collective(), ["1/2/7", "2", text, "2", "3"])

    def test_rank_that_waits_in_a_transfer_has_no_collective_to_compare(self):
        send = make_entry("send 0->1", is_p2p=True)
        for entries, text in (([send], "send"), ([send, make_entry("coalesced")], "batch of operations")):
            self.entries = [*entries, make_entry("all_reduce", numbers=(8, 0))]
            self.assertEqual(read_oldest_collective(), ["", "0", text])

    def test_members_of_a_finished_batch_are_finished(self):
        transfers = [make_entry(name, is_p2p=True, numbers=(6, 0)) for name in ("send 0->1", "recv 0<-1")]
        broadcasts = [make_entry("_broadcast_oop", numbers=(6, 0))] * 2
        for members, name in ((transfers, "coalesced"), (broadcasts, "ALLGATHER_coalesced")):
            self.entries = [*members, make_entry(name, numbers=(6, 0), is_finished=True)]
            self.assertEqual(read_oldest_collective(), [])
            self.entries.append(make_entry("all_reduce"))
            self.assertEqual(read_oldest_collective()[:3], ["1/2/7", "2", "all_reduce of 8 x Float"])

    def test_receive_stays_unfinished_after_later_operations_have_finished(self):
        self.entries = [
            make_entry("recv 0<-1", is_p2p=True, numbers=(6, 1)),
            make_entry("send 0->2", is_p2p=True, numbers=(6, 2), is_finished=True),
            make_entry("all_reduce", numbers=(7, 2), is_finished=True),
        ]
        self.assertEqual(read_oldest_collective(), ["", "0", "recv"])

    def test_entries_are_never_read_if_a_group_has_blocking_waits(self):
        self.status["1"] = BLOCKING_STATUS
        self.entries = [make_entry("all_reduce")]
        self.assertEqual((read_oldest_collective(), dump_recorder("0"), self.entry_reads), ([], "", 0))

    def test_polling_never_reads_the_entries(self):
        self.assertEqual((read_operations(), self.entry_reads), ((["8"], True), 0))


class ProcessGroupNCCLLazy:
    _device_types = ()

    def _get_sequence_number_for_group(self):
        raise RuntimeError("Backend nccl-lazy does not yet support sequence numbers.")


class GroupTests(TestCase):
    def setUp(self):
        group = ProcessGroupNCCLLazy()
        self.world = SimpleNamespace(
            pg_names={group: "1"}, pg_group_ranks={group: [2, 3]}, pg_flight_recorder_hooks={group: object()}
        )
        status = {"4": {"last_enqueued_collective": "7", "last_completed_collective": "6"}}
        self.dump = {"pg_config": {"1": {}}, "pg_status": status}
        bindings = SimpleNamespace(_dump_fr_trace_json=self.dump_json)
        modules = {
            "torch": SimpleNamespace(_C=SimpleNamespace(_distributed_c10d=bindings)),
            "torch.distributed.distributed_c10d": SimpleNamespace(_world=self.world),
        }
        patcher = patch.dict(sys.modules, modules)
        patcher.start()
        self.addCleanup(patcher.stop)

    def dump_json(self, includes_entries, only_active, backend):
        return json.dumps(self.dump if backend == "nccl-lazy" else {"pg_status": {}})

    def test_progress_of_a_lazy_group_comes_from_its_recorder(self):
        self.assertEqual(read_groups(SETTLED), (["1/2", "0"], True))
        self.assertEqual(read_operations(), (["7"], True))

    def test_recorder_is_avoided_until_the_poll_after_a_change_of_groups(self):
        guard = RecorderGuard()

        def can_read_at(*times):
            with patch("flodl_tw.agent.rank_site.flodl_torch_state.time") as clock:
                clock.monotonic.side_effect = times
                return [guard.can_read() for _ in times]

        self.assertEqual(can_read_at(1, 1.1, 2), [False, False, True])
        self.world.group_count = 2
        self.assertEqual(can_read_at(3, 4), [False, True])
        self.world.pg_names[ProcessGroupNCCLLazy()] = "2"
        self.assertEqual(can_read_at(5, 6), [False, True])

    def test_counters_are_read_without_the_recorder_while_groups_change(self):
        self.dump.clear()
        self.assertEqual(read_groups(CHANGING), (["1/2", "0"], True))

    def test_mixed_group_may_use_its_gpu_while_the_recorder_must_not_be_read(self):
        self.dump["pg_status"].clear()
        backends = [("ProcessGroupGloo", 1), ("ProcessGroupNCCL", 0)]
        with patch("flodl_tw.agent.rank_site.flodl_torch_state._read_backends", return_value=backends):
            self.assertFalse(read_groups(SETTLED)[1])
            self.assertTrue(read_groups(CHANGING)[1])

    def test_mixed_group_that_only_sends_with_blocking_waits_uses_its_gpu(self):
        self.dump["pg_status"]["4"] = BLOCKING_STATUS
        backends = [("ProcessGroupGloo", 1), ("ProcessGroupNCCL", 0)]
        with patch("flodl_tw.agent.rank_site.flodl_torch_state._read_backends", return_value=backends):
            self.assertTrue(read_groups(SETTLED)[1])

    def test_lazy_group_without_a_hook_is_unreadable(self):
        self.world.pg_flight_recorder_hooks.clear()
        self.assertRaises(RuntimeError, read_groups, SETTLED)

    def test_lazy_group_that_the_recorder_does_not_know_is_unreadable(self):
        self.dump["pg_config"].clear()
        self.assertRaises(LookupError, read_groups, SETTLED)

    def test_collective_that_raised_is_not_the_oldest_once_a_later_one_has_completed(self):
        self.dump["entries"] = [
            make_entry("all_gather", numbers=(6, 0)) | {"pg_id": 4, "op_id": 5},
            make_entry("broadcast") | {"pg_id": 4, "op_id": 7},
        ]
        self.assertEqual(read_oldest_collective()[2], "broadcast of 8 x Float")

    def test_program_can_free_the_groups_that_are_not_being_read(self):
        class Group:
            _device_types = ()

            def _get_sequence_number_for_group(self):
                if names[self] == "1":
                    names.clear()
                    survivors.extend(reference() is not None for reference in references)
                return 5

        names = self.world.pg_names = {Group(): name for name in "012"}
        references = list(map(weakref.ref, names))
        survivors = []
        self.assertEqual(read_groups(SETTLED), (["0/0", "5", "1/0", "5"], False))
        self.assertEqual(survivors, [False, True, False])
