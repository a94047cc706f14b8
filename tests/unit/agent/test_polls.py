"""How much the probe reads and writes to answer a request."""

import re
import sys
import threading
from unittest import TestCase, skipIf
from unittest.mock import Mock, patch

from flodl_tw.agent.rank_site import flodl_snapshot, flodl_threads, flodl_torch_state
from flodl_tw.agent.rank_site.flodl_main_thread import COMPUTING, SPINNING
from flodl_tw.agent.rank_site.flodl_probe import Probe
from flodl_tw.agent.rank_site.flodl_stacks import Snapshot, Stack
from flodl_tw.agent.rank_site.flodl_threads import MAX_SETUP_POLLS, ActivityMeter, BatchMeter
from flodl_tw.agent.workers.probe_link import ProbeLink
from flodl_tw.core.wire.progress import STARTING
from tests.unit.agent.library_frames import call_from


class UnconnectedProbe(Probe):
    def __init__(self):
        self._main_thread = threading.get_ident()
        self._activity = ActivityMeter(self._main_thread)
        self._batches = BatchMeter()
        self._main_meter = Mock(poll=Mock(return_value=""))
        self._counters = []
        self._operations = []
        self._guard = Mock(can_read=lambda: True)
        self._has_skipped_recorder = False
        self.sent = []
        self._send = self.sent.append


@skipIf(flodl_snapshot.IS_FREE_THREADED, "needs a Python with a GIL")
class PollTests(TestCase):
    def setUp(self):
        self.probe = UnconnectedProbe()
        self.groups = self.replace(flodl_torch_state, "read_groups", return_value=(["0/0", "1"], True))
        self.operations = self.replace(flodl_torch_state, "read_operations", return_value=(["1"], False))
        self.frames = self.replace(flodl_snapshot, "_current_frames", wraps=sys._current_frames)
        # The frames of a test runner can look like an import.
        self.replace(flodl_threads, "is_importing_library", return_value=False)
        self.poll()

    def replace(self, module, name, **behavior):
        patcher = patch.object(module, name, **behavior)
        self.addCleanup(patcher.stop)
        return patcher.start()

    def poll(self):
        """Return the kind of the reply, and the number of snapshots that it took."""
        self.frames.reset_mock()
        return self.probe._read_counters()[0], self.frames.call_count

    def test_no_snapshot_is_taken_while_collectives_or_transfers_advance(self):
        self.groups.return_value = ["0/0", "2"], True
        self.assertEqual(self.poll(), ("counters", 0))
        self.operations.return_value = ["2"], False
        self.assertEqual(self.poll(), ("counters", 0))

    def test_one_snapshot_is_taken_in_a_pause(self):
        self.assertEqual(self.poll(), ("counters", 1))
        self.assertEqual(call_from(["pdb.py:interaction"], self.poll), ("debugger", 1))
        self.assertEqual(call_from(["torch/utils/file_baton.py:wait"], self.poll), ("loading", 1))

    def test_hash_changes_only_if_the_main_thread_is_at_another_line(self):
        def read_hashes():
            first = [self.probe._read_counters() for _ in range(2)]
            second = self.probe._read_counters()
            return [re.search(r"stack=\S+", reply[1])[0] for reply in (*first, second)]

        for groups in ((["0/0", "1"], True), ([], False)):
            self.groups.return_value = groups
            first, repeated, second = read_hashes()
            self.assertEqual(first, repeated)
            self.assertNotEqual(first, second)

    def test_hash_ignores_the_addresses_of_frames(self):
        stacks = [Stack(1, [f"<frame at {address}, file 'a.py', line 1, code f>"]) for address in ("0x1", "0x2")]
        self.assertEqual(stacks[0].compute_hash(), stacks[1].compute_hash())

    def test_only_the_innermost_frame_can_show_a_collective(self):
        collective = "<frame, file '/site-packages/torch/distributed/distributed_c10d.py', line 1, code barrier>"
        other = "<frame, file 'train.py', line 1, code main>"
        for texts, expected in (([collective, other], True), ([other, collective], False), ([], False)):
            self.replace(flodl_snapshot, "take_snapshot", return_value=Snapshot({threading.get_ident(): texts}))
            self.assertEqual("collective" in self.probe._read_counters()[1].split(), expected)

    def is_yielding(self, count, file="/site-packages/torch/utils/data/dataloader.py"):
        namespace = {"poll": self.probe._read_counters}
        exec(compile("def __next__(self): return poll()", file, "exec"), namespace)
        self.frames.reset_mock()
        flags = namespace["__next__"](Mock(_num_yielded=count))[1]
        self.assertEqual(self.frames.call_count, 1)
        return "yielding" in flags

    def test_new_batches_of_torchs_loader_come_from_the_same_snapshot(self):
        self.assertEqual(list(map(self.is_yielding, (0, 3, 3, 4, None, 4))), [False, True, False, True, False, False])
        self.assertFalse(self.is_yielding(9, "/home/dataloader.py"))

    def test_batches_are_counted_only_until_the_rank_is_training(self):
        self.probe._activity = None
        for count in range(2, MAX_SETUP_POLLS + 1):
            self.assertTrue(self.is_yielding(count))
            self.groups.return_value = ["0/0", str(count)], True
            self.poll()
        self.assertFalse(self.is_yielding(1000))

    def test_one_snapshot_is_taken_without_a_group(self):
        self.groups.return_value = [], False
        self.assertEqual(self.poll(), ("idle", 1))
        self.assertEqual(call_from(["pdb.py:interaction"], self.poll), ("debugger", 1))
        self.assertEqual(call_from(["distributed_c10d.py:init_process_group"], self.poll), ("counters", 1))

    def test_address_of_the_store_comes_from_the_same_snapshot(self):
        def _create_c10d_store(hostname, port):
            return sys._getframe()

        def get_frames():
            sys.audit("sys._current_frames")
            return {threading.get_ident(): _create_c10d_store("head", 80)}

        self.groups.return_value = [], False
        self.frames.side_effect = get_frames
        self.assertEqual(self.poll(), ("idle", 1))
        self.assertEqual(self.probe.sent, [["store", "head", "80", "url"]])

    def test_paused_rank_waits_if_an_earlier_lazy_operation_is_unfinished(self):
        recorder = self.replace(flodl_torch_state, "_read_lazy_recorder", return_value={})
        self.assertNotIn("waiting", self.probe._read_counters()[1])
        recorder.return_value = {"entries": [{"profiling_name": "nccl-lazy:recv"}]}
        self.assertIn("waiting", self.probe._read_counters()[1])
        self.operations.return_value = ["2"], False
        self.poll()
        self.assertEqual(recorder.call_count, 2)

    def test_main_thread_shows_what_the_status_of_the_recorder_cannot(self):
        self.probe._activity = None
        for activity, is_unfinished, expected in (
            ("", False, set()),
            ("", True, {"waiting"}),
            (SPINNING, False, {"unrecorded"}),
            (SPINNING, True, {"waiting", "collective"}),
            (COMPUTING, False, {"computing"}),
            (COMPUTING, True, {"waiting", "computing"}),
        ):
            self.probe._main_meter.poll.return_value = activity
            self.operations.return_value = ["1"], is_unfinished
            flags = set(self.probe._read_counters()[1].split())
            self.assertEqual(flags & {"waiting", "unrecorded", "collective", "computing"}, expected, activity)

    def test_backward_pass_with_an_unfinished_operation_waits_although_the_main_thread_sleeps(self):
        backward = "<frame, file '/site-packages/torch/autograd/graph.py', line 1, code _engine_run_backward>"
        self.replace(flodl_snapshot, "take_snapshot", return_value=Snapshot({threading.get_ident(): [backward]}))
        for is_unfinished in (True, False):
            self.operations.return_value = ["1"], is_unfinished
            self.assertEqual("collective" in self.probe._read_counters()[1].split(), is_unfinished)

    def test_main_thread_is_judged_only_in_a_pause_of_a_gpu_rank(self):
        meter = self.probe._main_meter = Mock()
        self.groups.return_value = ["0/0", "2"], True
        self.poll()
        self.groups.return_value = ["0/0", "2"], False
        self.poll()
        self.assertEqual((meter.reset.call_count, meter.poll.call_count), (1, 0))

    def read_flags(self, enqueued, *, is_unfinished=False):
        self.operations.return_value = enqueued, is_unfinished
        return set(self.probe._read_counters()[1].split()) & {"recorded", "waiting", "working"}

    def test_rank_may_be_waiting_if_any_group_has_blocking_waits(self):
        self.probe._activity = None
        for enqueued in (["-1"], ["1", "-1"]):
            self.read_flags(enqueued)
            self.assertEqual(self.read_flags(enqueued), {"waiting"})
            self.assertEqual(self.read_flags(enqueued, is_unfinished=True), {"waiting"})
        self.probe._guard.can_read = lambda: False
        self.assertEqual(self.read_flags([]), {"waiting"})

    def test_transfers_are_progress_beside_a_group_with_blocking_waits(self):
        self.probe._activity = None
        self.read_flags(["1", "-1"])
        self.assertEqual(self.read_flags(["2", "-1"]), {"waiting", "working"})

    def test_transfer_with_blocking_waits_does_not_end_startup(self):
        self.groups.return_value = ["0/0", "0"], True
        link = ProbeLink(Mock())
        for enqueued in ([], ["-1"]):
            self.operations.return_value = enqueued, False
            for can_read in (True, False):
                self.probe._guard = Mock(can_read=Mock(return_value=can_read))
                link.lineReceived("\t".join(self.probe._read_counters()).encode())
                self.assertEqual((link.state, link.has_recorder), (STARTING, False))

    def test_recorder_is_trusted_once_a_groups_first_operation_is_enqueued(self):
        self.probe._activity = None
        self.read_flags(["1", "-1"])
        self.read_flags(["1", "1"])
        self.assertEqual(self.read_flags(["1", "1"]), {"recorded"})

    def test_only_consecutive_polls_without_the_recorder_count_as_progress(self):
        def read_flags(can_read):
            self.probe._guard.can_read = lambda: can_read
            self.operations.reset_mock()
            flags = self.probe._read_counters()[1]
            self.assertEqual(self.operations.called, can_read)
            return flags

        for _ in range(2):
            self.assertEqual(read_flags(False), "device waiting recorded")
            self.assertEqual(read_flags(False), "device waiting recorded working")
            self.assertNotIn("waiting", read_flags(True))

    def test_rank_whose_frames_are_partly_hidden_may_be_compiling(self):
        self.replace(flodl_snapshot, "IS_FREE_THREADED", new=True)
        snapshot = Snapshot({threading.get_ident(): []}, is_complete=False)
        self.replace(flodl_snapshot, "_dump_stacks", return_value=snapshot)
        self.assertEqual(self.poll(), ("loading", 0))

    def test_rank_whose_main_thread_is_hidden_is_unmonitored(self):
        self.replace(flodl_snapshot, "IS_FREE_THREADED", new=True)
        self.replace(flodl_snapshot, "VERSION", new=(3, 13, 0))
        self.assertEqual(self.poll(), ("error", 0))
        self.groups.return_value = [], False
        self.assertEqual(self.poll(), ("error", 0))


@skipIf(flodl_snapshot.IS_FREE_THREADED, "needs a Python with a GIL")
class StackRequestTests(TestCase):
    def test_details_of_all_threads_take_one_write(self):
        probe = UnconnectedProbe()
        probe._get_thread = threading.get_ident
        probe._is_worker = False
        probe._write = Mock()
        stack = flodl_snapshot.take_snapshot().get_stack(threading.get_ident())
        with patch.object(flodl_threads, "find_active_threads", return_value=[stack] * 3):
            self.assertEqual(probe._report_stack()[0], "stack")
        self.assertEqual(probe.sent, [])
        probe._write.assert_called_once()
        kinds = [line.partition("\t")[0] for line in probe._write.call_args.args[0].splitlines()]
        self.assertEqual(kinds, ["awaited", "handled", "group", "thread", "thread", "thread"])
