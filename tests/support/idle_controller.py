"""A shared controller whose world never forms, for tests that look for leaks."""

from __future__ import annotations

from tests.loopback.process import (
    NO_TIMEOUT_SCALE,
    ProcessTestCase,
    Twistd,
    until,
)

NEVER_FORMS = ("--target-ranks", "1000000", "--min-rank-start", "1000000")


def log_lines(controller: Twistd) -> list[str]:
    return controller.log.splitlines()


class IdleControllerTestCase(ProcessTestCase):
    def setUp(self) -> None:
        self.controller = self.share(*NEVER_FORMS, scale=NO_TIMEOUT_SCALE)
        self.controller.warm_up()
        self.idle_descriptors = self.wait_until_idle()

    def start_own_controller(self) -> None:
        """Replace the shared controller, whose log may still receive the lines of earlier tests."""
        self.controller = self.start(*NEVER_FORMS, scale=NO_TIMEOUT_SCALE)
        self.idle_descriptors = self.wait_until_idle()

    def wait_until_idle(self) -> int:
        """Wait for the hosts of earlier tests to leave, and return the descriptor count."""
        self.controller.wait_for_state(joined_hosts=0)
        # Logging is asynchronous, and tests compare the log before and after.
        until(lambda: ": 0 ranks" in self.last_status_line(), "the log line of the last member")
        # The status request's connection may still be open.
        return min(self.controller.descriptors() for _ in range(50))

    def last_status_line(self) -> str:
        """Return the last log line that reports the rank count."""
        return next((line for line in reversed(self.controller.log.splitlines()) if "(quorum" in line), "")

    def assert_descriptors_released(self) -> None:
        until(lambda: self.controller.descriptors() <= self.idle_descriptors, "the descriptors to close")
