"""A job's last message names a GPU that has broken, with a stand-in for nvidia-smi."""

from tests.support.gpu_driver import NEEDS_RESET
from tests.support.gpu_faults import RESET, GpuFaultTestCase


class HostFaultTests(GpuFaultTestCase):
    def test_gpu_that_needs_a_reset_is_the_cause(self):
        node = self.start_node("birch", "--nproc-per-node=1")
        self.break_gpu(NEEDS_RESET, node)
        self.assertEqual(node.wait(), 1, node.err)
        self.assertRegex(node.cause.splitlines()[0], RESET)
        self.assertIn("unspecified launch failure", node.cause)

    def test_broken_gpu_is_only_a_warning_for_a_job_that_may_not_use_it(self):
        self.job.drivers["birch"].update(NEEDS_RESET)
        node = self.start_node("birch", "--nproc-per-node=1")
        node.wait_for_log("needs a reset")
        self.job.proceed("succeed")
        self.assertEqual((node.wait(), node.out), (0, b"round 0\n"), node.err)
