"""Hang detection with torch's nccl-lazy backend, which has no collective counter."""

from tests.real.nccl import cases
from tests.real.torch.cases import LONG


class LazyGroupTests(cases.NcclTestCase):
    def test_transfers_are_progress_and_a_later_hang_is_located(self):
        program = self.program("pipeline.py", "nccl-lazy", "hang")
        command = self.run_world("-n", "2", "--hang-timeout=4", program=program)
        self.assertNotEqual(command.wait(LONG), 0)
        self.assertEqual(command.out.count(b"transferred"), 2, command.err)
        self.assertRegex(command.err, r"(?s)rank 1 (on \S+ )?hung.*wait_for_data")

    def test_rank_without_a_recorder_is_exempt(self):
        program = ("env", "TORCH_FR_BUFFER_SIZE=0", *self.program("pipeline.py", "nccl-lazy"))
        command = self.run_world("-n", "2", "--hang-timeout=4", program=program)
        self.assertEqual(command.wait(LONG), 0, command.err)
