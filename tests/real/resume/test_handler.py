"""The option leaves Trainer's callback handler as the program expects it."""

from tests.real.resume.cases import ResumeTestCase, kill_after


class HandlerTests(ResumeTestCase):
    def test_handler_is_freed_without_a_collection(self):
        self.assert_undisturbed(self.launch(features=["checks-handler"]))

    def test_resuming_moves_no_callback(self):
        self.crash(features=["checks-handler"])
        self.assert_undisturbed(self.launch(features=["checks-handler"]))

    def test_handler_is_freed_after_a_rewind(self):
        self.crash(features=["checks-handler"])
        case = {"checkpoint": "out/checkpoint-5", "arguments": {"save_total_limit": 9}, "faults": kill_after(16)}
        result = self.launch("--max-restarts 1", features=["checks-handler"], **case)
        self.assertIn("is kept until", result.console)
        self.assert_undisturbed(result)
