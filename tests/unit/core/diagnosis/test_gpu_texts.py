"""The stderr of ranks that failed on an NVIDIA H200, with driver 580, torch 2.11 and NCCL 2.28.

The files are from the logs of ``make gpu``, and from a program that filled the GPU before it used cuBLAS or NCCL. Their
paths are shortened, and only the first frame of each C++ stack is left.
"""

from pathlib import Path
from unittest import TestCase

from flodl_tw.core.diagnosis.kernel_faults import LATE_HINT, explain_kernel_fault
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.diagnosis.stderr import parse_stderr_tail

TEXTS = Path(__file__).with_name("gpu_texts")
KERNEL_FAULT = {Symptom.DEVICE, Symptom.KERNEL_FAULT}
EXPECTED = {
    "device-assert": (KERNEL_FAULT, f"`srcIndex < srcSelectDimSize` failed at Indexing.cu:1515) ({LATE_HINT})"),
    "illegal-access": (KERNEL_FAULT, f"an illegal memory access was encountered ({LATE_HINT})"),
    "invalid-device": ({Symptom.DEVICE, Symptom.INVALID_DEVICE}, "invalid device ordinal"),
    "duplicate-gpu": ({Symptom.INVALID_DEVICE}, "Duplicate GPU detected : rank 1 and rank 0 both on CUDA device"),
    "different-sizes": ({Symptom.MISMATCH}, "<35022> message truncated : receiving 1048576 bytes instead of 65536."),
    "nccl-timeout": ({Symptom.LOST_PEER, Symptom.TIMEOUT}, "OpType=ALLREDUCE, NumelIn=1024"),
    "out-of-memory": ({Symptom.OUT_OF_MEMORY}, "Tried to allocate 16384.00 GiB"),
    "async-out-of-memory": ({Symptom.OUT_OF_MEMORY}, "would exceed allowed memory"),
    "cublas-out-of-memory": ({Symptom.OUT_OF_MEMORY}, "CUBLAS_STATUS_ALLOC_FAILED"),
    "nccl-out-of-memory": ({Symptom.OUT_OF_MEMORY}, "Last error: Cuda failure 'out of memory'"),
}


class RecordedTextTests(TestCase):
    def test_each_text_has_its_symptoms_and_its_reason(self):
        self.assertEqual({path.stem for path in TEXTS.iterdir()}, EXPECTED.keys())
        for name, (symptoms, reason) in EXPECTED.items():
            with self.subTest(name):
                stderr = (TEXTS / f"{name}.txt").read_bytes()
                error = parse_stderr_tail(stderr, has_crashed=b"Fatal Python error" in stderr)
                error = explain_kernel_fault(error, stderr, {})
                self.assertEqual(classify(error) - {Symptom.EXITED}, symptoms)
                self.assertIn(reason, error.message)
