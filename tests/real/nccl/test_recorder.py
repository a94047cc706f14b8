"""Hang detection that depends on the flight recorder. ``make torch-versions`` runs it on the affected releases."""

from tests.real.nccl import cases
from tests.real.torch.cases import LONG

OPTIONS = ("-n", "2", "--hang-timeout=4", "--hang-startup-timeout=60")


class PipelineTests(cases.NcclTestCase):
    def test_transfers_are_progress_and_a_later_hang_is_located(self):
        program = ("env", "TORCH_CPP_LOG_LEVEL=WARNING", *self.program("pipeline.py", "nccl", "hang"))
        command = self.run_world(*OPTIONS, program=program)
        self.assertEqual(command.wait(LONG), 1, command.err)
        self.assertEqual(command.out.count(b"transferred"), 2, command.err)
        self.assertRegex(command.cause, r"(?s)^rank 1 on \S+ hung.*wait_for_data")
        # torch 2.8 and later warn about the variable's older name.
        self.assertNotIn("BUFFER_SIZE", command.err)

    def test_transfers_are_progress_beside_a_group_with_blocking_waits(self):
        command = self.run_world(*OPTIONS, program=self.program("pipeline.py", "nccl", "blocking"))
        self.assertEqual(command.wait(LONG), 0, command.err)


class BlockingWaitTests(cases.NcclTestCase):
    def assert_hang_has_no_suspect(self, program):
        command = self.run_world(*OPTIONS, program=program)
        self.assertEqual(command.wait(LONG), 1, command.err)
        self.assertIn(b"the GPU hangs", command.out, command.err)
        self.assertRegex(command.cause, r"^the job hung: .*\(--hang-timeout\)")

    def test_rank_is_not_blamed_for_its_peers_gpu(self):
        self.assert_hang_has_no_suspect(("env", "TORCH_NCCL_BLOCKING_WAIT=1", *self.program("hung_gpu.py")))

    def test_rank_is_not_blamed_if_only_one_group_has_blocking_waits(self):
        self.assert_hang_has_no_suspect(self.program("hung_gpu.py", "subgroup"))
