"""The verdicts on the changes that hosts report."""

from dataclasses import replace

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.diagnosis.failure import FailureKind, Pause, RankPlace, RunFailure
from flodl_tw.core.diagnosis.failure_text import format_cause
from flodl_tw.core.diagnosis.host_faults import MAX_FAULTS, VERDICTS, apply_faults, judge_changes
from flodl_tw.core.diagnosis.root_cause import find_culprit
from flodl_tw.core.diagnosis.xid import is_host_fault
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.json_fields import Fields, ShapeError, decode_object, encode_json
from flodl_tw.core.wire.host_changes import LIMIT_NOT_REACHED, PARENT_LIMIT, Change, ChangeKind, HostChanges
from flodl_tw.core.wire.rank_errors import RankError
from tests.support.restarts import BUG, TIMEOUT

RESET = Change(ChangeKind.GPU_RESET, "3", uuid="GPU-d")
DOWN = Change(ChangeKind.LINK_DOWN, "data0")
PORT = Change(ChangeKind.PORT_DOWN, "mlx5_0:1")
FULL = Change(ChangeKind.DISK_FULL, "/ckpt")
CUDA = RankError("RuntimeError", "CUDA error: unspecified launch failure", StackFrame.parse("train.py:9 in step"))
HANG = RunFailure(
    FailureKind.HANG,
    "hang: no progress",
    notes=("a hint about the program",),
    locations=(RankPlace((0, 1), "train.py:5 in step", is_waiting=True),),
    pause=Pause(40, option="--hang-timeout"),
)


def crash(error, host="a", code=1):
    return RunFailure(FailureKind.RANK_EXIT, "", host, "abcd".index(host), code).with_error(error)


def diagnose(failure, hosts="ab", **changes):
    faults = judge_changes({host: changes.get(host, ()) for host in hosts}, failure)
    cause = apply_faults(failure, faults)
    assert apply_faults(cause, faults) is cause
    return cause


def xid(code):
    return Change(ChangeKind.XID, "3", code)


def unrelated(change):
    return replace(change, may_be_unrelated=True)


class CauseTests(SynchronousTestCase):
    def test_fault_replaces_a_hang(self):
        cause = diagnose(HANG, b=[RESET])
        self.assertEqual((cause.kind, find_culprit(cause), cause.needs_repair), (FailureKind.HOST_FAULT, "b", True))
        self.assertEqual(
            format_cause(cause),
            [
                "GPU 3 on b needs a reset:",
                "  as a result, the job hung: no progress for 40 s (--hang-timeout)",
                "  ranks 0-1 wait at   train.py:5 in step",
                "  run nvidia-smi --gpu-reset -i GPU-d",
            ],
        )

    def test_fault_keeps_the_error_of_its_own_rank(self):
        cause = diagnose(crash(CUDA, "b"), b=[RESET])
        self.assertEqual((cause.host, cause.rank, cause.raised), ("b", 1, CUDA))
        self.assertIn("needs a reset; as a result, rank 1 on b raised an exception (exit code 1) (Runtime", str(cause))

    def test_fault_clears_the_host_that_noticed_it(self):
        internal = RankError(
            "DistBackendError", "ncclInternalError: Internal check failed", StackFrame.parse("train.py:3 in main")
        )
        for failure in (crash(TIMEOUT), crash(internal), crash(None, code=-6)):
            cause = diagnose(failure, b=[DOWN])
            self.assertEqual((cause.headline, cause.host, cause.rank), ("interface data0 on b went down", "b", None))
        self.assertEqual(diagnose(crash(CUDA, "a"), b=[RESET]).host, "b")

    def test_note_becomes_the_cause_once_the_suspect_is_in_doubt(self):
        failure = crash(None, code=3)
        faults = judge_changes({"a": (), "b": [DOWN]}, failure)
        cause = apply_faults(replace(apply_faults(failure, faults), is_certain=False), faults)
        self.assertEqual((cause.host, str(cause).count("went down")), ("b", 1))

    def test_script_error_stays_the_cause(self):
        for failure in (crash(BUG, "a"), replace(crash(BUG, "b"), is_certain=False)):
            cause = diagnose(failure, b=[DOWN])
            self.assertEqual(replace(cause, notes=()), failure)
            self.assertEqual(cause.notes, ("interface data0 on b went down; check its cable and switch port",))
        own = diagnose(crash(BUG, "b"), b=[RESET])
        self.assertEqual((own.kind, own.effect, own.needs_repair), (FailureKind.RANK_EXIT, "", True))
        self.assertEqual(own.notes, ("GPU 3 on b needs a reset; run nvidia-smi --gpu-reset -i GPU-d",))

    def test_fix_precedes_the_other_notes(self):
        self.assertEqual(diagnose(crash(CUDA), a=[FULL, RESET]).notes[0], "run nvidia-smi --gpu-reset -i GPU-d")

    def test_advice_never_selects_a_gpu_by_index(self):
        self.assertEqual(diagnose(HANG, a=[Change(ChangeKind.GPU_RESET, "3")]).notes, ("reset the GPU",))
        lost = Change(ChangeKind.GPU_LOST, "3", uuid="GPU-d")
        self.assertEqual(diagnose(HANG, a=[lost]).notes, ("reboot the host; the GPU's UUID is GPU-d",))

    def test_slow_driver_is_not_noted_after_a_script_error(self):
        slow, failure = (
            Change(ChangeKind.GPU_QUERY_TIMEOUT),
            crash(RankError("ValueError", "bad batch", StackFrame.parse("train.py:5"))),
        )
        self.assertEqual(diagnose(failure, a=[slow]).notes, ())
        self.assertIn("did not answer", str(diagnose(HANG, a=[slow])))

    def test_any_form_of_a_cuda_error_is_explained_by_a_gpu(self):
        for text in (
            "Triton Error [CUDA]: unspecified launch failure",
            "Triton Error [HIP]:  Code: 719",
            "cudaErrorLaunchFailure",
            "kernel failed: an illegal memory access was encountered",
            "Failed: Cuda error all_reduce.cuh:364 'uncorrectable ECC error encountered'",
            "No CUDA GPUs are available",
        ):
            failure = diagnose(crash(RankError("RuntimeError", text, StackFrame.parse("train.py:5"))), a=[RESET])
            self.assertIs(failure.kind, FailureKind.HOST_FAULT, text)

    def test_shared_gpu_fault_keeps_its_fix(self):
        self.assertRegex(str(diagnose(HANG, a=[RESET], b=[RESET])), "; reset the GPUs; .* are GPU-d, GPU-d$")
        self.assertIn("such as a switch", str(diagnose(HANG, a=[DOWN], b=[DOWN])))

    def test_fault_of_most_hosts_blames_none(self):
        suspected = replace(HANG, host="a", rank=0, is_certain=False)
        other = Change(ChangeKind.LINK_DOWN, "eth7")
        for cause in (diagnose(suspected, a=[DOWN], b=[DOWN]), diagnose(suspected, "abc", a=[DOWN], c=[other])):
            self.assertEqual((find_culprit(cause), cause.rank, cause.needs_repair), (None, None, False))
            self.assertIn("none is blamed", str(cause))

    def test_half_of_the_hosts_or_the_only_host_can_be_blamed(self):
        self.assertEqual(diagnose(crash(CUDA, "d"), "abcd", b=[RESET], d=[RESET]).host, "d")
        self.assertTrue(diagnose(HANG, "a", a=[RESET]).needs_repair)

    def test_broken_nvlink_blames_only_the_gpu_that_needs_a_reset(self):
        noise = [xid(145), xid(45)]
        cause = diagnose(replace(crash(CUDA), is_certain=False), a=noise, b=[*noise, xid(149), RESET])
        self.assertEqual((cause.headline, find_culprit(cause)), ("GPU 3 on b needs a reset", "b"))
        self.assertNotIn("Xid 45", str(cause))

    def test_xid_says_who_is_at_fault(self):
        cause = diagnose(crash(CUDA), a=[Change(ChangeKind.GPU_LOST, "3"), xid(79)])
        self.assertEqual((cause.headline, cause.needs_repair), ("GPU 3 on a logged Xid 79 (fell off the bus)", True))
        self.assertIn("the host is at fault", str(cause))
        for code, text in ((31, "the program is usually at fault"), (109, "does not show"), (9999, "catalog")):
            cause = diagnose(crash(CUDA), a=[xid(code)])
            self.assertEqual((cause.kind, is_host_fault(code)), (FailureKind.RANK_EXIT, False))
            self.assertIn(text, cause.notes[0])

    def test_lost_host_is_not_explained(self):
        lost = RunFailure(FailureKind.HOST_LOST, "was lost", "a")
        self.assertIs(diagnose(lost, b=[DOWN]), lost)


class NoteTests(SynchronousTestCase):
    def test_memory_has_the_peak_and_limit_if_known(self):
        killed = Change(ChangeKind.OOM_KILL, value=1, peak_bytes=900 << 20, limit_bytes=3 << 29)
        cause = diagnose(crash(None, code=-9), a=[killed], b=[Change(ChangeKind.OOM_KILL, value=2)])
        self.assertEqual(
            cause.notes,
            (
                "host memory ran out on a: the OOM killer ended a process (peak 900 MiB, limit 1.5 GiB); "
                "this may count other jobs too",
                "host memory ran out on b: the OOM killer ended 2 processes; this may count other jobs too",
            ),
        )

    def test_memory_limit_of_the_job_is_not_the_hosts(self):
        killed = Change(ChangeKind.OOM_KILL, value=1, peak_bytes=299 << 20, limit_bytes=300 << 20)
        for change, pattern in (
            (killed, r"^the job reached its memory limit on a: .*limit 300 MiB\); raise the limit [^;]*$"),
            (replace(killed, subject=LIMIT_NOT_REACHED), "^host memory ran out on a"),
            (replace(killed, subject=PARENT_LIMIT), "^the job's parent cgroup reached its memory limit on a"),
            (replace(killed, peak_bytes=0), "^the OOM killer ended a process on a .*may count other jobs"),
            (replace(killed, may_be_unrelated=True), "^the OOM killer ended a process on a .*counts other jobs"),
        ):
            self.assertRegex(diagnose(crash(None, code=-9), a=[change]).notes[0], pattern)

    def test_note_has_its_age_once(self):
        for kind, age in ((ChangeKind.NFS_TIMEOUT, "logged 25 s ago"), (ChangeKind.OOM_KILL, "within the last 40 s")):
            recent = Change(kind, "filer", age_secs=25)
            older = replace(recent, age_secs=40)
            cause = diagnose(crash(None), a=[older], b=[recent])
            self.assertEqual([note.rpartition(" (")[2] for note in cause.notes], [f"{age})"])
            self.assertIs(diagnose(cause, a=[older], b=[replace(recent, age_secs=50)]), cause)

    def test_age_is_optional_on_the_wire(self):
        [sent] = HostChanges((replace(FULL, age_secs=25),)).to_json()["changes"]
        self.assertEqual(Change.from_json(Fields(sent)).age_secs, 25)
        self.assertRaises(ShapeError, Change.from_json, Fields(sent | {"age_secs": -1}))
        del sent["age_secs"]
        self.assertIsNone(Change.from_json(Fields(sent)).age_secs)

    def test_note_says_if_it_may_concern_another_program(self):
        for kind, failure, doubt in (
            (ChangeKind.OOM_KILL, crash(BUG), "other jobs"),
            (ChangeKind.DISK_FULL, crash(BUG), "if the job uses it"),
            (ChangeKind.NFS_TIMEOUT, HANG, "whether the job uses it"),
            (ChangeKind.IO_ERROR, HANG, "whether the job uses it"),
        ):
            self.assertIn(doubt, diagnose(failure, a=[Change(kind)]).notes[-1])
        write = RankError("OSError", "No space left on device", StackFrame.parse("train.py:3 in save"))
        self.assertIn("is full; free some space", diagnose(crash(write), a=[FULL]).notes[0])

    def test_shared_disk_is_named_once(self):
        [note] = diagnose(crash(BUG), a=[FULL, FULL], b=[FULL]).notes
        self.assertIn("the file system /ckpt on a, b is full", note)

    def test_change_that_may_be_unrelated_needs_a_failure_that_it_explains(self):
        write = RankError("RuntimeError", "unexpected pos 704 vs 598", StackFrame.parse("train.py:3 in save"))
        worker = RankError(
            "RuntimeError",
            "DataLoader worker (pid 7) is killed by signal: Killed.",
            StackFrame.parse("train.py:4 in f"),
        )
        memory = Change(ChangeKind.OOM_KILL, value=1)
        for change, shown, hidden in (
            (FULL, crash(write), HANG),
            (memory, crash(worker), HANG),
            (memory, crash(None, code=-9), crash(CUDA)),
            (RESET, HANG, crash(BUG)),
        ):
            cause = diagnose(shown, a=[unrelated(change)])
            self.assertEqual((cause.kind, len(cause.notes)), (shown.kind, len(shown.notes) + 1))
            self.assertIs(diagnose(hidden, a=[unrelated(change)]), hidden)
            self.assertEqual(judge_changes({"a": [unrelated(change)]}, None), [])

    def test_new_fault_is_blamed_before_an_old_one(self):
        old = Change(ChangeKind.LINK_DOWN, "data1", is_old=True)
        self.assertEqual(diagnose(HANG, "abcd", a=[old], c=[DOWN]).host, "c")

    def test_old_fault_does_not_explain_a_plain_exit(self):
        old = replace(unrelated(RESET), is_old=True)
        self.assertEqual(diagnose(crash(None, code=3), a=[old]).notes, ())
        self.assertIn("not known whether the job uses", diagnose(crash(None, code=3), a=[unrelated(RESET)]).notes[0])
        for failure in (crash(CUDA), crash(None, code=-6)):
            self.assertIn("older than the round", diagnose(failure, a=[old]).notes[0])

    def test_fault_is_called_old_only_if_it_is_old_on_every_host(self):
        new = unrelated(RESET)
        old = replace(new, is_old=True)
        for first, second, is_called_old in ((old, new, False), (new, old, False), (old, old, True)):
            [note] = diagnose(crash(CUDA), a=[first], b=[second]).notes
            self.assertEqual("older than the round" in note, is_called_old, note)

    def test_disk_that_has_just_filled_hides_those_that_were_full(self):
        failure = crash(RankError("OSError", "No space left on device", StackFrame.parse("train.py:3 in save")))
        [note] = diagnose(failure, a=[unrelated(replace(FULL, subject="/old")), FULL]).notes
        self.assertIn("/ckpt", note)

    def test_notes_are_bounded(self):
        cause = diagnose(crash(BUG), a=[replace(FULL, subject=f"/{n}") for n in range(30)])
        self.assertEqual(cause.notes[4:], (f"the run's events list {MAX_FAULTS - 4} more changes",))

    def test_every_kind_has_a_text_that_keeps_its_subject_literal(self):
        for kind in ChangeKind:
            [fault] = judge_changes({"{a}": [Change(kind, "{x}", 1)]}, None)
            self.assertIn("{a}", fault.text)
        self.assertEqual(set(VERDICTS), set(ChangeKind))


class InnocentHostTests(SynchronousTestCase):
    """The evidence of a fault is present, but it is old, unused, another job's or a consequence."""

    def assert_note(self, failure, text, **changes):
        cause = diagnose(failure, **changes)
        self.assertEqual(replace(cause, notes=failure.notes), failure)
        self.assertIn(text, cause.notes[-1])

    def test_port_does_not_explain_a_busy_rank_on_another_host(self):
        self.assert_note(replace(HANG, host="a", rank=0), "mlx5_0:1 on b went down", b=[PORT])

    def test_port_does_not_explain_a_busy_rank_on_its_own_host(self):
        self.assert_note(replace(HANG, host="b", rank=1), "mlx5_0:1 on b went down", b=[PORT])

    def test_switch_does_not_explain_a_busy_rank(self):
        self.assert_note(replace(HANG, host="a", rank=0), "such as a switch", a=[PORT], b=[PORT])

    def test_link_does_not_explain_a_killed_rank(self):
        for host in "ab":
            self.assert_note(crash(None, host, code=-9), "data0 on b went down", b=[DOWN])

    def test_link_does_not_explain_a_cuda_error(self):
        for failure in (crash(CUDA), replace(crash(CUDA), is_certain=False)):
            self.assert_note(failure, "data0 on b went down", b=[DOWN])

    def test_link_does_not_make_the_host_of_a_script_error_need_a_repair(self):
        self.assert_note(crash(BUG, "b"), "data0 on b went down", b=[DOWN])

    def test_link_does_not_hide_a_broken_gpu(self):
        self.assertEqual(diagnose(crash(CUDA), "abc", b=[DOWN], c=[RESET]).host, "c")

    def test_link_that_came_back_is_a_note(self):
        self.assert_note(HANG, "came back", b=[Change(ChangeKind.LINK_FLAPPED, "data0", 1)])

    def test_gpu_does_not_explain_a_busy_rank_on_another_host(self):
        self.assert_note(replace(HANG, host="a", rank=0), "GPU 3 on b needs a reset", b=[RESET])

    def test_gpu_does_not_explain_a_segmentation_fault_on_another_host(self):
        self.assert_note(crash(None, code=-11), "GPU 3 on b needs a reset", b=[RESET])

    def test_xid_94_can_follow_an_error_of_the_program(self):
        self.assert_note(crash(CUDA), "Xid 94 (contained memory error); this does not show", a=[xid(137), xid(94)])

    def test_memory_errors_of_a_peer_do_not_clear_the_failed_rank(self):
        self.assert_note(crash(CUDA), "uncorrected memory errors", b=[Change(ChangeKind.GPU_ECC, "3", 1)])

    def test_oom_kill_that_a_host_survived_does_not_clear_the_failed_rank(self):
        for failure in (crash(BUG), crash(None, code=-9), HANG):
            self.assert_note(failure, "host memory ran out on b", b=[Change(ChangeKind.OOM_KILL, value=1)])

    def test_disk_that_another_job_filled_does_not_clear_the_failed_rank(self):
        for failure in (crash(BUG), crash(TIMEOUT), HANG):
            self.assert_note(failure, "/ckpt on b is full", b=[FULL])

    def test_storage_error_in_the_kernel_log_needs_an_exception_that_it_explains(self):
        unreadable = crash(RankError("OSError", "[Errno 5] Input/output error", StackFrame.parse("data.py:3 in load")))
        for change in (Change(ChangeKind.IO_ERROR, "loop3"), Change(ChangeKind.NFS_TIMEOUT, "archive")):
            self.assertEqual(diagnose(crash(BUG), a=[change]), crash(BUG))
            for failure in (unreadable, HANG):
                self.assert_note(failure, change.subject, a=[change])


class ReplyTests(SynchronousTestCase):
    def read(self, reply):
        return HostChanges.from_json(Fields(decode_object(encode_json(reply), "the reply")))

    def test_round_trip_and_unknown_kind(self):
        changes = HostChanges((RESET, unrelated(FULL)), ("kernel log",))
        reply = changes.to_json()
        self.assertEqual(self.read(reply), changes)
        reply["changes"][0]["kind"] = "flood"
        self.assertRaisesRegex(ShapeError, "kind 'flood'", self.read, reply)

    def test_input_is_checked(self):
        [change] = self.read(HostChanges((replace(FULL, subject="\x1b[2J" * 99),)).to_json()).changes
        self.assertTrue(change.subject.isprintable() and len(change.subject) < 130)
        self.assertRaises(ShapeError, self.read, HostChanges((replace(FULL, value=-1),)).to_json())
