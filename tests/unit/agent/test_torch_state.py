"""The probe's reading of flight recorder entries, with a stand-in for torch. The corpus uses the real recorder."""

import json
import sys
from types import SimpleNamespace
from unittest import TestCase
from unittest.mock import patch

from flodl_tw.agent.rank_site.flodl_torch_state import read_oldest_collective, read_operations


def make_entry(name, sizes=(2, 4), *, is_p2p=False):
    return {
        "profiling_name": f"nccl:{name}",
        "process_group": ["1", "undefined"],
        "collective_seq_id": 7,
        "is_p2p": is_p2p,
        "input_sizes": [sizes],
        "input_dtypes": ["Float"],
    }


class RecorderTests(TestCase):
    def setUp(self):
        self.entries, self.entry_reads = [], 0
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
        status = {"0": {"last_enqueued_collective": "8", "last_completed_collective": "6"}}
        return json.dumps({"pg_status": status, "entries": self.entries if includes_entries else []})

    def test_oldest_collective_is_described_by_what_must_match(self):
        for entry, text in (
            (make_entry("all_reduce"), "all_reduce of 8 x Float"),
            (make_entry("broadcast", ()), "broadcast of 1 x Float"),
            (make_entry("all_to_all"), "all_to_all"),
        ):
            self.entries = [entry, make_entry("reduce")]
            self.assertEqual(read_oldest_collective(), ["1/2/7", "2", text, "2", "3"])

    def test_rank_that_waits_in_a_transfer_has_no_collective_to_compare(self):
        for entry in (make_entry("send 0->1", is_p2p=True), make_entry("coalesced")):
            self.entries = [entry, make_entry("all_reduce")]
            self.assertEqual(read_oldest_collective(), [])

    def test_polling_never_reads_the_entries(self):
        self.assertEqual((read_operations(), self.entry_reads), ((["8"], True), 0))
