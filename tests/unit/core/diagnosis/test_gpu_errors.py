"""The errors of CUDA and NCCL. torch 2.11 wrote these texts on the simulated device, around NCCL 2.28's own."""

from unittest import TestCase

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.failure_text import format_cause
from flodl_tw.core.diagnosis.host_faults import is_script_error
from flodl_tw.core.diagnosis.kernel_faults import LATE_HINT, explain_kernel_fault
from flodl_tw.core.diagnosis.root_cause import find_culprit, is_consequence, is_unexplained_abort
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.diagnosis.stderr import explain_aborted_communicator, parse_stderr_tail
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import RankError

LOG = "[rank0]:[E109 22:12:12.708086492 ProcessGroupNCCL.cpp:2119] [PG ID 0 PG GUID 0(default_pg) Rank 0] "
TERMINATED = "Process group watchdog thread terminated with exception: "
CPP_STACK = """\
Exception raised from checkForNCCLErrorsInternal at ProcessGroupNCCL.cpp:2770 (most recent call first):
frame #0: c10::Error::Error(c10::SourceLocation, std::string) + 0x9d (0x7fed02b7305d in libc10.so)

"""
ABORT = """\
Fatal Python error: Aborted

Thread 0x00007fed057a4280 (most recent call first):
  File "/job/train.py", line 11 in <module>
"""
INVALID_USAGE = """\
invalid usage (run with NCCL_DEBUG=WARN for details), NCCL version 2.28.9
ncclInvalidUsage: This usually reflects invalid usage of NCCL library.
Last error:
"""
REMOTE_ERROR = """\
remote process exited or there was a network error, NCCL version 2.28.9
ncclRemoteError: A call failed possibly due to a network error or a remote process exiting prematurely.
Last error:
"""
CUDA_ERROR = """\
unhandled cuda error (run with NCCL_DEBUG=INFO for details), NCCL version 2.28.9
ncclUnhandledCudaError: Call to CUDA function failed.
Last error:
"""
SIZES = (
    "NET/Socket : peer 10.77.0.12<40312> message truncated : receiving 16384 bytes instead of 4. If you believe your "
    "socket network is in a healthy state, there may be a mismatch in collective sizes or environment settings "
    "(e.g. NCCL_PROTO, NCCL_ALGO) between ranks"
)
ADAPTER = (
    "NET/IB: Got completion from peer 10.77.0.12<40312> with status=IBV_WC_RETRY_EXC_ERR(12) opcode=IBV_WC_SEND(0) "
    "reqSize=0 vendor_err=129 req_type=Recv localGid ::ffff:10.77.0.11 remoteGids::ffff:10.77.0.12 hca mlx5_3"
)
STUCK = (
    "ProcessGroupNCCL's watchdog got stuck for 480 seconds without making progress in monitoring enqueued collectives. "
    "This typically indicates a NCCL/CUDA API (e.g., CudaEventDestroy) hang blocking the watchdog, and could be "
    "triggered by another thread holding the GIL inside a CUDA api (for example, CudaEventDestroy), or other "
    "deadlock-prone behaviors."
)
ASSERTION = (
    "/pytorch/aten/src/ATen/native/cuda/Loss.cu:245: nll_loss_forward_reduce_cuda_kernel_2d: "
    "block: [0,0,0], thread: [31,0,0] Assertion `t >= 0 && t < n_classes` failed.\n"
)
ADVICE = """
CUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be incorrect.
For debugging consider passing CUDA_LAUNCH_BLOCKING=1"""
TRIGGERED = "torch.AcceleratorError: CUDA error: device-side assert triggered"


def format_abort(message):
    error = f"{TERMINATED}{message}\n{CPP_STACK}"
    return f"{LOG}{error}terminate called after throwing an instance of 'c10::Error'\n  what():  {error}{ABORT}"


def format_traceback(exception):
    lines = ["Traceback (most recent call last):", '  File "/job/train.py", line 11, in <module>', "    loss.item()"]
    return "".join(f"[rank0]: {line}\n" for line in lines + exception.splitlines())


def fail(stderr, code=-6):
    error = parse_stderr_tail(stderr.encode(), has_crashed=code < 0)
    return RunFailure(FailureKind.RANK_EXIT, "", "a", 0, code).with_error(error)


def explain(stderr, **environ):
    error = parse_stderr_tail(stderr.encode(), has_crashed=ABORT in stderr)
    return explain_kernel_fault(error, stderr.encode(), environ)


class NcclReasonTests(TestCase):
    def test_summary_of_an_asynchronous_error_has_the_reason_on_its_own_line(self):
        for error, reason in ((INVALID_USAGE, SIZES), (REMOTE_ERROR, ADAPTER)):
            lines = format_cause(fail(format_abort(f"NCCL error: {error}{reason}")))
            self.assertEqual(lines[-2:], ["  Last error:", f"  {reason}"])

    def test_printed_exception_keeps_the_reason(self):
        for exception in (
            f"torch.distributed.DistBackendError: NCCL error in: NCCLUtils.cpp:93, {REMOTE_ERROR}{ADAPTER}",
            f"RuntimeError: NCCL AllReduce failed: remote process exited\nNCCL Last Error: {ADAPTER}",
        ):
            failure = fail(format_traceback(exception) + "closing the tracker\n", 1)
            self.assertTrue(failure.raised.message.endswith(ADAPTER), failure.raised)

    def test_warning_is_not_taken_for_a_missing_reason(self):
        stderr = format_traceback(f"DistBackendError: {REMOTE_ERROR}") + "[rank0]:[W109 22:12:32 A.cpp:1] not destroyed"
        self.assertTrue(fail(stderr, 1).raised.message.endswith("Last error:"))

    def test_aborted_communicator_gets_the_reason(self):
        aborted = RankError("RuntimeError", "NCCL communicator was aborted on rank 0.")
        stderr = format_abort(f"NCCL error: {REMOTE_ERROR}{ADAPTER}").encode()
        self.assertEqual(explain_aborted_communicator(aborted, stderr).list_message_lines()[-1], ADAPTER)

    def test_failed_operation_of_a_newer_torch_gets_the_logged_reason(self):
        exception = format_traceback("torch.distributed.DistBackendError: NCCL operation failed")
        abort = f"{LOG}Aborting process on rank 1 due to error - timeout watchdog detected operation error\n"
        for logged, reason in (
            ("CUDA error during start event query: CUDA error: device-side assert triggered", "assert triggered"),
            ("nccl hit async error on rank 0: unhandled cuda error", "unhandled cuda error"),
        ):
            for ending in (exception, exception + abort):
                stderr = f"{LOG}{logged}\n{ending}"
                error = explain_aborted_communicator(fail(stderr).raised, stderr.encode())
                self.assertTrue(error.message.endswith(reason), error)
                self.assertIn(Symptom.DEVICE, classify(error))

        error = fail(abort).raised
        self.assertEqual(explain_aborted_communicator(error, abort.encode()), error)

    def test_programs_own_output_does_not_continue_a_native_error(self):
        timeout = "Watchdog caught collective operation timeout"
        for later in ("step 7\n", f"step 7\n{LOG}{TERMINATED}other\n{CPP_STACK}"):
            self.assertEqual(fail(f"{LOG}{timeout}\n{later}").raised.message, timeout)

    def test_different_sizes_blame_no_host(self):
        for reason in (SIZES, "Message truncated : received 8 bytes instead of 4", "collective mismatch error, local"):
            self.assertIn(Symptom.MISMATCH, fail(format_abort(f"NCCL error: {INVALID_USAGE}{reason}")).symptoms)

    def test_different_sizes_are_recognized_without_the_reason(self):
        stderr = f"{LOG}Aborting process on rank 0 due to error - nccl hit async error: invalid usage (run with"
        self.assertIn(Symptom.MISMATCH, fail(stderr).symptoms)

    def test_old_warning_does_not_make_a_lost_peer_a_fault_of_the_device(self):
        self.assertTrue(is_consequence(fail(format_abort(f"NCCL error: {REMOTE_ERROR}Cuda failure 1 'invalid'"))))

    def test_failed_call_of_cuda_is_a_fault_of_the_device(self):
        for stderr in (
            format_abort(f"NCCL error: {CUDA_ERROR}Cuda failure 999 'unknown error'"),
            f"{LOG}Aborting process on rank 0 due to error - nccl hit async error: unhandled cuda error\n",
        ):
            self.assertIn(Symptom.DEVICE, fail(stderr).symptoms)


class StuckWatchdogTests(TestCase):
    def setUp(self):
        advice = (
            "If you suspect the watchdog is not actually stuck and a longer timeout would help, you can increase it"
        )
        last = "Terminating the process after attempting to dump debug info, due to ProcessGroupNCCL watchdog hang."
        dump = "Future for Flight recorder dump in heartbeatMonitor timed out after 500 ms"
        self.failure = fail(f"{LOG}{STUCK}{advice}\n{LOG}{dump}\n{LOG.replace('[E', '[F')}{last}\n{ABORT}")

    def test_summary_has_the_explanation(self):
        self.assertEqual(format_cause(self.failure)[-1], f"  NCCL watchdog: {STUCK}")

    def test_rank_may_have_waited_for_a_peer_or_for_its_own_driver(self):
        self.assertTrue(is_unexplained_abort(self.failure))
        self.assertIsNone(find_culprit(self.failure))
        self.assertFalse(is_consequence(self.failure))
        self.assertFalse(is_script_error(self.failure))


class OutOfMemoryTests(TestCase):
    def test_every_allocator_runs_out_of_memory_without_a_fault_of_the_machine(self):
        for exception in (
            "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 20.00 MiB.",
            "torch.OutOfMemoryError: Allocation on device",
            "torch.cuda.OutOfMemoryError: Allocation on device 0 would exceed allowed memory. (out of memory)",
            "torch.OutOfMemoryError: HIP out of memory.",
            "cupy.cuda.memory.OutOfMemoryError: Out of memory allocating 512 bytes",
            "torch.AcceleratorError: CUDA error: out of memory",
            "RuntimeError: CUDA driver error: out of memory",
            "RuntimeError: Triton Error [CUDA]: out of memory",
            "RuntimeError: CUDA_ERROR_OUT_OF_MEMORY",
            "RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
            "RuntimeError: cuDNN error: CUDNN_STATUS_ALLOC_FAILED",
            "RuntimeError: cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
            "RuntimeError: cuFFT error: CUFFT_ALLOC_FAILED",
            f"DistBackendError: NCCL error in: NCCLUtils.cpp:93, {CUDA_ERROR}Cuda failure 2 'out of memory'",
            f"DistBackendError: NCCL error in: NCCLUtils.cpp:93, {CUDA_ERROR}Cuda failure 'out of memory'",
            f"DistBackendError: NCCL error in: NCCLUtils.cpp:93, {CUDA_ERROR}Failed to CUDA calloc 10485760 bytes",
            f"DistBackendError: NCCL error in: NCCLUtils.cpp:93, {CUDA_ERROR}Failed to CUDA host alloc 4096 bytes",
            "RuntimeError: Failed to initialize NCCL communicator: unhandled cuda error\n"
            "NCCL Last Error: Failed to CUDA calloc async 608 bytes",
        ):
            failure = fail(format_traceback(exception), 1)
            self.assertEqual(failure.symptoms, {Symptom.OUT_OF_MEMORY}, exception)
            self.assertTrue(is_script_error(failure))

    def test_other_memory_is_not_the_gpus(self):
        for kind, message in (("MemoryError", ""), ("java.lang.OutOfMemoryError", "Java heap space")):
            self.assertEqual(classify(RankError(kind, message)), set())

    def test_fault_of_the_device_stands_while_the_program_handles_a_lack_of_memory(self):
        for fault in ("uncorrectable ECC error encountered", "unknown error", "misaligned address"):
            message = f"CUDA error: {fault} (while handling torch.OutOfMemoryError: CUDA out of memory)"
            self.assertIn(Symptom.DEVICE, classify(RankError("RuntimeError", message)))

    def test_handled_lack_of_memory_is_no_fault_of_the_device(self):
        for handled in ("CUDA error: out of memory", "CUDA error: CUBLAS_STATUS_ALLOC_FAILED"):
            message = f"no batch size fits (while handling RuntimeError: {handled})"
            self.assertEqual(classify(RankError("ValueError", message)), {Symptom.OUT_OF_MEMORY})


class KernelFaultTests(TestCase):
    quote = "(the device-side assert `t >= 0 && t < n_classes` failed at Loss.cu:245)"

    def test_assert_is_quoted_once_whichever_thread_meets_it(self):
        for ending in (
            format_traceback(TRIGGERED + ADVICE),
            format_abort("CUDA error: device-side assert triggered" + ADVICE),
        ):
            message = explain(32 * ASSERTION + ending).message
            self.assertTrue(message.endswith(f"device-side assert triggered {self.quote} ({LATE_HINT})"), message)

    def test_allocation_that_fails_after_an_assert_is_no_lack_of_memory(self):
        error = explain(ASSERTION + format_traceback("RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED"))
        self.assertIn(self.quote, error.message)
        self.assertIn(LATE_HINT, error.message)
        self.assertEqual(classify(error), {Symptom.DEVICE, Symptom.KERNEL_FAULT})

    def test_assert_also_explains_an_allocation_that_fails_in_an_exception_handler(self):
        for handled in ("KeyError: 'cache'", TRIGGERED):
            message = f"CUDA error: CUBLAS_STATUS_ALLOC_FAILED (while handling {handled})"
            error = explain_kernel_fault(RankError("RuntimeError", message), ASSERTION.encode(), {})
            self.assertIn(self.quote, error.message)
            self.assertEqual(classify(error), {Symptom.DEVICE, Symptom.KERNEL_FAULT})

    def test_other_faults_of_kernels_are_late_too(self):
        for exception in (
            "torch.AcceleratorError: CUDA error: an illegal memory access was encountered" + ADVICE,
            "torch.AcceleratorError: CUDA error: misaligned address" + ADVICE,
            "RuntimeError: Triton Error [CUDA]: an illegal memory access was encountered",
            "RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasGemmEx`",
        ):
            self.assertIn(LATE_HINT, explain(format_traceback(exception)).message)

    def test_error_that_is_raised_at_its_own_line_gets_no_hint(self):
        for exception in (
            "torch.AcceleratorError: CUDA error: invalid device ordinal" + ADVICE,
            "torch.AcceleratorError: CUDA error: out of memory" + ADVICE,
            "RuntimeError: HIP error: an illegal memory access was encountered",
        ):
            self.assertNotIn("BLOCKING", explain(format_traceback(exception)).message)

    def test_hint_is_omitted_if_launches_already_block(self):
        triton = format_traceback("RuntimeError: Triton Error [CUDA]: device-side assert triggered")
        for error in (
            explain(ASSERTION + triton, CUDA_LAUNCH_BLOCKING="1"),
            explain(ASSERTION + format_traceback(TRIGGERED)),
        ):
            self.assertTrue(error.message.endswith(self.quote), error)

    def test_assert_is_quoted_after_the_error_of_any_library(self):
        for message in ("cuFFT error: CUFFT_INTERNAL_ERROR", "GET was unable to find an engine to execute this"):
            self.assertIn(self.quote, explain(ASSERTION + format_traceback(f"RuntimeError: {message}")).message)
            self.assertEqual(explain(format_traceback(f"RuntimeError: {message}")).message, message)

    def test_source_line_does_not_make_an_error_hips(self):
        stderr = format_traceback(TRIGGERED + ADVICE).replace("loss.item()", "crop(CHIP_SIZE, HIP)")
        self.assertIn(LATE_HINT, explain(stderr).message)

    def test_assert_of_another_process_explains_neither_an_ordinary_exception_nor_a_full_gpu(self):
        for kind, message in (("ValueError", "bad batch"), ("torch.OutOfMemoryError", "CUDA out of memory.")):
            error = RankError(kind, message, StackFrame.parse("train.py:1 in f"))
            self.assertEqual(explain_kernel_fault(error, ASSERTION.encode(), {}), error)
