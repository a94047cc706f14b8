"""The coordinator's timeout. The script must set its trap before the timeout expires."""

from tests.support.coordinator_scripts import CoordinatorTestCase


class StartFailureTests(CoordinatorTestCase):
    def test_program_that_never_listens_is_killed(self):
        self.start_with("trap '' TERM; echo loading >&2; sleep 60", "--coordinator-timeout", "2")
        self.assertRegex(self.failure(), "--coordinator-timeout.*SIGKILL.*loading")
