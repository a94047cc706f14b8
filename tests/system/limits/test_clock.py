"""Wall-clock jumps do not affect the controller's deadlines."""

from __future__ import annotations

import signal
import time
from pathlib import Path
from sys import executable

from flodl_tw.core.wire.messages import WorldFormed
from tests.loopback.process import NO_TIMEOUT_SCALE, WAIT, ProcessTestCase, Twistd, is_closed_by_peer, until

# Runs twistd with a wall clock that jumps one hour forward on SIGUSR1 and one hour back on SIGUSR2.
STEPPED = """
import signal, sys, time
real, offset = time.time, 0.0
time.time = lambda: real() + offset
def step(hours):
    def on_signal(number, frame):
        global offset
        offset += 3600.0 * hours
        open("stepped", "w").close()
    return on_signal
signal.signal(signal.SIGUSR1, step(1))
signal.signal(signal.SIGUSR2, step(-1))
from twisted.scripts.twistd import run
sys.argv[0] = "twistd"
run()
"""
FORWARD, BACK = signal.SIGUSR1, signal.SIGUSR2


class ClockJumpTests(ProcessTestCase):
    def start_steppable(self, *options: str, scale: float) -> Twistd:
        return self.start(*options, scale=scale, command=(executable, "-c", STEPPED))

    def step(self, controller: Twistd, number: int) -> None:
        """Trigger a clock jump and wait until it has taken effect."""
        controller.send_signal(number)
        until(Path(controller.directory / "stepped").exists, "the clock jump")

    def test_forward_jump_does_not_expire_window_or_pending_connection(self) -> None:
        # The scaled window is shorter than the jump but much longer than the test.
        controller = self.start_steppable("--join-timeout", "25", "--min-rank-start", "2", scale=NO_TIMEOUT_SCALE)
        self.admit_host(controller, "gpu-a")
        silent = self.connect(controller)
        self.step(controller, FORWARD)
        state = controller.state()
        self.assertEqual((state["phase"], state["joined_hosts"]), ("waiting", 1))
        self.assertGreaterEqual(state["window_remaining_secs"], 2500 - 10 * WAIT)
        self.assertFalse(is_closed_by_peer(silent, 0.3))

    def test_backward_jump_does_not_delay_window_or_connection_timeout(self) -> None:
        controller = self.start_steppable("--join-timeout", "20", "--min-rank-start", "1", scale=0.1)
        host = self.admit_host(controller, "gpu-a")
        silent = self.connect(controller)
        self.step(controller, BACK)
        # A wall-clock deadline would now be an hour away.
        self.assertTrue(is_closed_by_peer(silent))
        self.assertIsInstance(host.next(), WorldFormed)
        self.assertGreaterEqual(time.monotonic() - controller.started_at, 2.0)
        host.exit_all(0)
        host.close()
        self.assertEqual(controller.wait(), 0)
