"""The option leaves Trainer's callback handler as the program expects it."""

from tests.real.resume.cases import ResumeTestCase


class HandlerTests(ResumeTestCase):
    def test_handler_is_freed_without_a_collection(self):
        self.assert_undisturbed(self.launch(features=["checks-handler"]))

    def test_resuming_moves_no_callback(self):
        self.crash()
        self.assert_undisturbed(self.launch(features=["checks-handler"]))
