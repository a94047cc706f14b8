"""The advice for an NCCL collective that every rank has enqueued."""

from tests.real.nccl import cases
from tests.real.torch.cases import LONG


class StuckCollectiveTests(cases.NcclTestCase):
    def hang(self, *arguments):
        options = ("-n", "2", "--hang-timeout=4", "--hang-startup-timeout=60")
        command = self.run_world(*options, program=self.program("stuck_collective.py", *arguments))
        self.assertNotEqual(command.wait(LONG), 0)
        self.assertIn("the job hung", command.err)
        return command.err

    def test_ranks_that_agree_get_the_advice_once_at_any_line(self):
        text = self.hang()
        self.assertEqual(text.count("NCCL_P2P_DISABLE=1"), 1, text)

    def test_mismatch_gets_only_its_verdict(self):
        text = self.hang("mismatch")
        self.assertIn("different collectives", text)
        self.assertNotIn("NCCL_P2P_DISABLE", text)
