"""The messages with which NCCL's watchdog ends a rank."""

from tests.real.nccl import cases
from tests.real.torch.cases import LONG
from tools.torch_env import OLDEST

SIZES = "NET/Socket : peer 127.0.0.1<40312> message truncated : receiving 16384 bytes instead of 4."


class WatchdogTestCase(cases.NcclTestCase):
    def fail_job(self, variable, *arguments):
        variables = ("TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC=200", variable)
        command = self.run_world("-n", "2", program=("env", *variables, *self.program("watchdog.py", *arguments)))
        self.assertNotEqual(command.wait(LONG), 0)
        return command.cause


class WatchdogTests(WatchdogTestCase):
    def test_different_sizes_are_a_mismatch_although_torch_omits_the_reason(self):
        self.assertRegex(self.fail_job("TORCH_NCCL_DUMP_ON_TIMEOUT=0", SIZES), "^the ranks issued mismatched")


class OldestWatchdogTests(WatchdogTestCase):
    version = OLDEST

    def test_different_sizes_are_a_mismatch_with_the_reason(self):
        cause = self.fail_job("TORCH_NCCL_DUMP_ON_TIMEOUT=0", SIZES)
        self.assertRegex(cause, "^the ranks issued mismatched collectives")
        self.assertIn(SIZES, cause)

    def test_stuck_watchdog_is_explained(self):
        self.assertIn("watchdog got stuck for 2 seconds", self.fail_job("TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC=2"))
