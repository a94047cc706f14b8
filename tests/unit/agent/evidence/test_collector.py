"""The collector and its GPU sources, with a model of nvidia-smi and without threads."""

import os
from collections import Counter
from dataclasses import replace

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.evidence import collector, gpus
from flodl_tw.agent.evidence.disks import Disks
from flodl_tw.agent.evidence.infiniband import InfiniBand, PortBaseline
from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.agent.evidence.kernel_log import KernelEvent, KernelLog
from flodl_tw.agent.evidence.links import LinkState
from flodl_tw.agent.evidence.memory import Memory, MemoryState
from flodl_tw.agent.gpu.devices import Device, select_cpu_devices
from flodl_tw.agent.gpu.visibility import GpuView, find_rank_gpus
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.host_changes import COLLECT_SECS, Change, HostChanges
from flodl_tw.core.wire.host_changes import ChangeKind as Kind
from flodl_tw.core.wire.rank_errors import RankError

CUDA_ERROR = RankError("RuntimeError", "CUDA error: unspecified launch failure")
RANK_PID = 1 << 22  # No process has this PID.
ASSIGNED = LocalJob(find_rank_gpus([Device(1, "GPU-1", "H100")], GpuView.ALL, {}), pids={RANK_PID})
LOST = "Unable to determine the device handle for GPU1: 0000:9B:00.0: Unknown Error"


def numbered(**environ):
    """Return a job with ``--nproc-per-node 2``."""
    return LocalJob(find_rank_gpus(select_cpu_devices(2).devices, GpuView.INHERITED, environ), pids={RANK_PID})


class CollectorTestCase(SynchronousTestCase):
    def setUp(self):
        self.clock, self.log, self.queries = Clock(), Counter(), 0
        self.rows = [{"index": str(n), "uuid": f"GPU-{n}", "pci.bus_id": f"00000000:9{'AB'[n]}:00.0"} for n in (0, 1)]
        self.processes, self.unknown, self.status, self.message = "", (), 0, ""
        self.patch(collector, "defer_to_daemon_thread", lambda reactor, name, work: maybeDeferred(work))
        self.patch(gpus, "run_tools", self.run_tools)
        self.patch(KernelLog, "read", lambda *args: self.log.copy())
        self.patch(Memory, "read", lambda *args: MemoryState(0))
        self.patch(Disks, "read", lambda *args: [])
        self.collector = collector.Collector(self.clock, {})

    def run_tools(self, commands, environ, secs):
        self.queries += 1
        names = commands[0][-1].partition("=")[2].split(",")
        if unknown := [name for name in names if name in self.unknown]:
            return [(2, f'Field "{unknown[0]}" is not a valid field to query.')]
        lines = [", ".join(row.get(name, "[N/A]") for name in names) for row in self.rows]
        return [(self.status, "\r\n".join([self.message, *lines])), (0, self.processes)][: len(commands)]

    def start(self, job):
        self.job = job
        self.collector.start_round(lambda: self.job)

    def fail_rank(self, index, error=CUDA_ERROR):
        self.job = replace(self.job, errors={index: error})

    def collect(self):
        return self.successResultOf(self.collector.collect())

    def assert_changes(self, *expected):
        found = [(change.kind, change.subject, not change.may_be_unrelated) for change in self.collect().changes]
        self.assertEqual(found, list(expected))

    def find_fault(self):
        return self.successResultOf(self.collector.find_gpu_fault())


class AgeTests(CollectorTestCase):
    def test_age_is_the_latest_and_at_most_that_of_the_round(self):
        self.clock.advance(1000)
        self.start(ASSIGNED)
        self.clock.advance(60)
        events = [KernelEvent(Kind.XID, "0000:9b:00", 13, pid, age) for pid, age in ((0, 40), (RANK_PID, 7))]
        events += [KernelEvent(Kind.NFS_TIMEOUT, "filer", age_secs=25), KernelEvent(Kind.IO_ERROR, "sda", age_secs=900)]
        self.patch(KernelLog, "find_changes", lambda *args: events)
        self.patch(Memory, "read", lambda *args: MemoryState(1))
        ages = {change.kind: change.age_secs for change in self.collect().changes}
        self.assertEqual(ages, {Kind.XID: 7, Kind.NFS_TIMEOUT: 25, Kind.IO_ERROR: 60, Kind.OOM_KILL: 60})


class GpuTests(CollectorTestCase):
    def test_advice_has_the_uuid(self):
        self.start(ASSIGNED)
        self.rows[1][gpus.REMAP_FAILURE] = "Yes"
        self.assertEqual([change.uuid for change in self.collect().changes], ["GPU-1"])
        self.assertIn("UUID is GPU-1", self.find_fault())

    def test_missing_sources_are_listed_only_on_a_gpu_host(self):
        def read(*args):
            raise FileNotFoundError

        self.patch(KernelLog, "read", read)
        rows, self.rows, self.status = self.rows, [], None
        self.start(numbered())
        self.assertEqual(self.collect().unread, ())
        self.fail_rank(0)
        self.assertEqual(self.collect().unread, ("nvidia-smi", "kernel log"))
        self.rows, self.status = rows, 0
        self.start(numbered())
        self.assertEqual(self.collect().unread, ("kernel log",))

    def test_gpus_are_suspect_after_a_cuda_error_but_not_after_a_script_error(self):
        self.start(ASSIGNED)
        self.assertTrue(self.collector.suspects_gpus())
        self.fail_rank(0, RankError("ValueError", "bad batch", StackFrame.parse("train.py:5")))
        self.assertFalse(self.collector.suspects_gpus())
        self.fail_rank(0)
        self.successResultOf(self.collector.handle_request(None))
        self.assertTrue(self.collector.suspects_gpus())

    def test_host_without_an_error_suspects_gpus_unless_they_answered_well_or_nobody_waited(self):
        self.start(ASSIGNED)
        self.successResultOf(self.collector.handle_request(None))
        self.assertFalse(self.collector.suspects_gpus())
        self.rows[1][gpus.RECOVERY] = "Reset"
        self.successResultOf(self.collector.handle_request(None))
        self.assertTrue(self.collector.suspects_gpus())
        self.patch(collector, "defer_to_daemon_thread", lambda *args: Deferred())
        reply = Deferred.fromCoroutine(self.collector.handle_request(None))
        self.assertFalse(self.collector.suspects_gpus())
        self.clock.advance(COLLECT_SECS)
        self.successResultOf(reply)
        self.assertTrue(self.collector.suspects_gpus())

    def test_fix_is_left_out_once_the_controller_has_the_fault(self):
        self.start(ASSIGNED)
        self.rows[1][gpus.RECOVERY] = "Reset"
        self.assertIn("--gpu-reset", self.find_fault())
        self.successResultOf(self.collector.handle_request(None))
        self.assertEqual(self.find_fault(), "the driver reports that GPU 1 needs a reset")

    def test_each_field_of_an_assigned_gpu(self):
        for name, old, new, expected in (
            (gpus.RECOVERY, "None", "Reset", Change(Kind.GPU_RESET, "1")),
            (gpus.RECOVERY, "None", "Drain and Reset", Change(Kind.GPU_DRAIN, "1")),
            (gpus.RECOVERY, "None", "Reboot", Change(Kind.GPU_REBOOT, "1")),
            (gpus.RECOVERY, "None", "Drain P2P", None),
            (gpus.RECOVERY, "None", "Bus Reset", Change(Kind.GPU_RESET, "1")),
            (gpus.RECOVERY, "None", "System Reboot", Change(Kind.GPU_REBOOT, "1")),
            (gpus.RECOVERY, "None", "Reset When Idle", None),
            (gpus.REMAP_FAILURE, "No", "Yes", Change(Kind.GPU_REMAP_FAILED, "1")),
            (gpus.SLOWDOWN, "Not Active", "Active", Change(Kind.GPU_SLOWDOWN, "1")),
            (gpus.SLOWDOWN, "Active", "Active", None),
            (gpus.ECC, "3", "5", Change(Kind.GPU_ECC, "1", 2)),
            (gpus.ECC, "3", "0", None),
            (gpus.ECC, "[N/A]", "5", None),
            (gpus.ECC, "0", "[GPU requires reset]", Change(Kind.GPU_RESET, "1")),
            ("uuid", "GPU-1", "[GPU is lost]", Change(Kind.GPU_LOST, "1")),
        ):
            healthy = self.rows
            self.rows = [healthy[0], healthy[1] | {name: old}]
            self.start(ASSIGNED)
            self.rows = [healthy[0] | {gpus.RECOVERY: "Reset"}, healthy[1] | {name: new}]
            self.assertEqual(self.collect(), HostChanges((expected,) if expected else ()), new)
            self.rows = healthy

    def test_older_driver_is_asked_for_the_fields_that_it_knows(self):
        self.unknown = (gpus.REMAP_FAILURE, gpus.SLOWDOWN)
        self.start(ASSIGNED)
        self.rows[1][gpus.RECOVERY] = "Reset"
        self.assert_changes((Kind.GPU_RESET, "1", True))

    def test_lost_gpu_is_named_by_its_address_or_its_absence(self):
        self.start(ASSIGNED)
        self.status = 15
        del self.rows[1]
        self.assert_changes((Kind.GPU_LOST, "1", True))
        self.rows, self.message = [], LOST
        self.assert_changes((Kind.GPU_LOST, "1", True))

    def test_gpu_lost_before_the_job_has_only_an_address(self):
        self.rows, self.status, self.message = self.rows[:1], 15, LOST
        self.start(numbered())
        for rank in (0, 1):
            self.fail_rank(rank)
            self.assert_changes((Kind.GPU_LOST, "0000:9b:00", False))

    def test_unlisted_gpu_that_is_lost_belongs_to_the_rank_without_a_listed_one(self):
        self.rows = self.rows[:1]
        self.start(numbered())
        self.status, self.message = 15, LOST
        for rank in (0, 1):
            self.fail_rank(rank)
            self.assert_changes((Kind.GPU_LOST, "0000:9b:00", rank == 1))

    def test_numbered_ranks_use_a_gpu_only_on_evidence(self):
        self.start(numbered())
        self.rows[1][gpus.RECOVERY] = "Reset"
        self.assert_changes((Kind.GPU_RESET, "1", False))
        self.fail_rank(0)
        self.assert_changes((Kind.GPU_RESET, "1", False))
        self.assertIsNone(self.find_fault())
        self.processes = f"{os.getpid()}, GPU-1"
        self.assert_changes()
        for self.processes in (f"{RANK_PID}, GPU-1", ""):
            self.assert_changes((Kind.GPU_RESET, "1", True))
        self.assertIn("GPU 1 needs a reset", self.find_fault())

    def test_nccl_rank_uses_its_gpu_unless_the_process_list_shows_otherwise(self):
        self.start(replace(numbered(), nccl_ranks=[0, 1]))
        self.rows[1][gpus.RECOVERY] = "Reset"
        for self.processes in ("", f"{RANK_PID}, GPU-0"):
            self.assert_changes((Kind.GPU_RESET, "1", True))
        self.processes = f"{RANK_PID}, GPU-7"
        self.assert_changes((Kind.GPU_RESET, "1", False))

    def test_new_fault_counts_after_a_cuda_error_on_that_gpu(self):
        self.start(numbered(CUDA_VISIBLE_DEVICES="1,0"))
        self.rows[1][gpus.REMAP_FAILURE] = "1"
        self.assert_changes((Kind.GPU_REMAP_FAILED, "1", False))
        self.fail_rank(0)
        self.assert_changes((Kind.GPU_REMAP_FAILED, "1", True))

    def test_old_fault_is_a_note_whatever_the_error(self):
        self.rows[1][gpus.REMAP_FAILURE] = "1"
        for job, rank in ((numbered(), 1), (ASSIGNED, 0)):
            self.start(job)
            self.fail_rank(rank)
            self.assert_changes((Kind.GPU_REMAP_FAILED, "1", False))
            self.assertIsNone(self.find_fault())

    def test_fault_of_unknown_age_is_a_note(self):
        self.patch(gpus, "run_tools", lambda *args: 1 / 0)
        self.start(numbered())
        self.patch(gpus, "run_tools", self.run_tools)
        self.rows[0][gpus.RECOVERY] = "Reset"
        self.fail_rank(0)
        self.assert_changes((Kind.GPU_RESET, "0", False))

    def test_fault_of_an_assigned_gpu_is_new_even_without_a_baseline(self):
        self.patch(gpus, "run_tools", lambda *args: 1 / 0)
        self.start(ASSIGNED)
        self.patch(gpus, "run_tools", self.run_tools)
        self.rows[1] |= {gpus.RECOVERY: "Reset", gpus.REMAP_FAILURE: "Yes"}
        self.assert_changes((Kind.GPU_RESET, "1", True), (Kind.GPU_REMAP_FAILED, "1", False))

    def test_new_xid_of_a_gpu_that_was_already_broken_needs_a_rank_that_holds_it(self):
        self.rows[0][gpus.RECOVERY] = "Reset"
        self.start(replace(numbered(), nccl_ranks=[0]))
        self.log[KernelEvent(Kind.XID, "0000:9a:00", 119)] += 1
        self.fail_rank(0)
        self.assertIsNone(self.find_fault())
        self.processes = f"{RANK_PID}, GPU-0"
        self.assertIn("Xid 119", self.find_fault())

    def test_gpu_that_asks_to_be_drained_only_gets_a_warning(self):
        self.start(ASSIGNED)
        self.rows[1][gpus.RECOVERY] = "Drain and Reset"
        self.assertIsNone(self.find_fault())
        self.assertIn("GPU 1 once it is idle", self.successResultOf(self.collector.find_bad_gpu(ASSIGNED)))

    def test_masked_gpu_is_omitted(self):
        self.rows[1][gpus.RECOVERY] = "Reset"
        for mask, is_visible in (("0", False), ("0,-1,1", False), ("", False), ("GPU-1", True)):
            warning = self.successResultOf(self.collector.find_bad_gpu(numbered(CUDA_VISIBLE_DEVICES=mask)))
            self.assertEqual(warning is not None, is_visible, mask)

    def test_script_error_does_not_wait_for_the_driver(self):
        self.start(numbered())
        self.fail_rank(0, RankError("ValueError", "boom"))
        self.assertEqual((self.find_fault(), self.queries), (None, 1))

    def test_only_new_xids_of_the_jobs_gpus_are_reported(self):
        self.log[KernelEvent(Kind.XID, "0000:9b:00", 48)] += 1
        self.start(ASSIGNED)
        for address, code, pid in (("9a", 79, 0), ("ff", 79, 0), ("9b", 31, os.getpid()), ("9b", 13, RANK_PID)):
            self.log[KernelEvent(Kind.XID, f"0000:{address}:00", code, pid)] += 1
        self.log[KernelEvent(Kind.IO_ERROR, "sda")] += 1
        self.assertEqual(self.collect().changes, (Change(Kind.XID, "1", 13), Change(Kind.IO_ERROR, "sda")))
        self.assertIsNone(self.find_fault())
        self.log[KernelEvent(Kind.XID, "0000:9b:00", 48)] += 1
        self.assertIn("Xid 48 for GPU 1", self.find_fault())

    def test_xid_without_nvidia_smi_needs_a_ranks_pid(self):
        self.rows, self.status = [], None
        self.start(numbered())
        self.log[KernelEvent(Kind.XID, "0000:9a:00", 79)] += 1
        self.log[KernelEvent(Kind.XID, "0000:9b:00", 79, RANK_PID)] += 1
        self.assert_changes((Kind.XID, "0000:9b:00", True), (Kind.XID, "0000:9a:00", False))

    def test_action_from_both_sources_is_reported_once(self):
        self.start(ASSIGNED)
        self.rows[1][gpus.RECOVERY] = "Reset"
        self.log[KernelEvent(Kind.GPU_RESET, "0000:9b:00")] += 1
        self.assert_changes((Kind.GPU_RESET, "1", True))


class PortTests(CollectorTestCase):
    def setUp(self):
        super().setUp()
        self.is_up = True
        self.patch(InfiniBand, "read", lambda *args: PortBaseline({("mlx5_0", "1"): LinkState(True, 0)}, is_used=True))
        self.patch(InfiniBand, "_is_up", lambda *args: self.is_up)
        self.start(ASSIGNED)

    def train(self, secs):
        for _ in range(secs):
            self.collector.record_progress()

    def test_port_is_unused_if_training_continues_without_it(self):
        self.is_up = False
        self.train(2 * collector.PORT_CHECK_REPORTS)
        self.assert_changes((Kind.PORT_DOWN, "mlx5_0:1", False))
        self.fail_rank(0, RankError("DistBackendError", "ncclRemoteError: remote process exited"))
        self.assert_changes((Kind.PORT_DOWN, "mlx5_0:1", False))
        self.fail_rank(0, RankError("DistBackendError", "ncclSystemError"))
        self.assert_changes((Kind.PORT_DOWN, "mlx5_0:1", True))

    def test_collectives_that_were_already_queued_do_not_clear_a_port(self):
        self.train(4 * collector.PORT_CHECK_REPORTS - 1)
        self.is_up = False
        self.train(collector.PORT_CHECK_REPORTS)
        self.assert_changes((Kind.PORT_DOWN, "mlx5_0:1", True))


class FailureTests(CollectorTestCase):
    def test_source_that_raises_is_unread(self):
        self.patch(KernelLog, "read", lambda *args: 1 / 0)
        self.patch(Disks, "read", lambda *args: 1 / 0)
        self.start(ASSIGNED)
        self.rows[1][gpus.RECOVERY] = "Reset"
        self.assertEqual(self.collect(), HostChanges((Change(Kind.GPU_RESET, "1"),), ("kernel log", "disks")))

    def test_hung_source_holds_one_thread_and_delays_one_reply(self):
        threads = []

        def start_thread(reactor, name, work):
            result = maybeDeferred(work)
            if self.queries == len(threads):
                return result
            threads.append(Deferred())
            return threads[-1]

        self.patch(collector, "defer_to_daemon_thread", start_thread)
        self.start(ASSIGNED)
        self.patch(Memory, "read", lambda *args: MemoryState(1, is_shared=False))
        reply = Deferred.fromCoroutine(self.collector.collect())
        self.assertNoResult(reply)
        self.clock.advance(COLLECT_SECS)
        timeout = Change(Kind.GPU_QUERY_TIMEOUT)
        self.assertEqual(
            self.successResultOf(reply), HostChanges((timeout, Change(Kind.OOM_KILL, "", 1)), ("nvidia-smi",))
        )
        for _ in range(20):
            self.start(ASSIGNED)
            self.assertEqual(self.collect().changes, (timeout,))
            self.clock.advance(1)
        threads[0].callback(None)
        self.assertEqual((len(threads), self.clock.getDelayedCalls()), (1, []))
