"""A job whose own checkpoint would give another model ends at once, and loses nothing."""

from tests.real.resume.cases import OwnChoiceTestCase, kill_after, list_steps
from tests.support.full import full_only
from tests.support.ports import free_port

ONE_EPOCH = {"rows": 48, "arguments": {"max_steps": -1, "num_train_epochs": 1}}
BATCH_CHANGE = "the global batch size was 4, and is now 2"


class BatchTests(OwnChoiceTestCase):
    def crash_and_requeue(self, **case):
        self.requeue(0)
        self.launch(ranks=2, faults=kill_after(7), **case)
        self.requeue(1)

    def test_requeued_job_is_refused_unless_it_is_elastic(self):
        self.crash_and_requeue(**ONE_EPOCH)
        for feature in ("discards-after-error", "starts-over-after-error"):
            cause = self.assert_refused(BATCH_CHANGE, "--max-restarts 3", features=[feature], **ONE_EPOCH)
            self.assertIn("not restarting", cause)

        elastic = f"--nnodes 1:2 --rdzv-endpoint 127.0.0.1:{free_port()} --rdzv-conf last_call_timeout=0"
        result = self.launch(elastic, **ONE_EPOCH)
        self.assertEqual((result.status, result.steps), (0, list_steps(7, 24)), result.console)
        self.assertEqual(result.warnings, [f"{BATCH_CHANGE}, so rows may be repeated or omitted"])

    def test_stream_is_refused_with_the_option_but_a_new_job_and_its_restart_are_not(self):
        case = {"rows": 60, "features": ["stream"], "has_option": True}
        self.crash_and_requeue(**case)
        record = (self.directory / "out/_flodl_tw_resume.json").read_text()
        self.assert_refused(BATCH_CHANGE, **case)
        self.assertEqual((self.directory / "out/_flodl_tw_resume.json").read_text(), record)

        self.requeue(1, job="8")
        result = self.restart(8, 10, **case)
        self.assertEqual((result.status, result.steps), (0, [7, 8, *list_steps(7, 10), *list_steps(10, 14)]))

    def test_program_that_keeps_its_global_batch_trains_each_row_once(self):
        for feature in ("keeps-batch", "own-loader"):
            self.start_afresh()
            self.crash_and_requeue(features=[feature], **ONE_EPOCH)
            result = self.launch(features=[feature], **ONE_EPOCH)
            self.assertEqual((result.status, result.steps, result.warnings), (0, list_steps(7, 12), []), result.console)
            self.assertEqual(len({line.split()[1] for line in (self.directory / "rows").read_text().splitlines()}), 48)

    @full_only
    def test_finished_training_is_not_refused(self):
        self.requeue(0)
        self.launch(ranks=2, faults=[["trained", 0, 0, "exit"]], **ONE_EPOCH)
        self.requeue(1)
        result = self.launch(**ONE_EPOCH)
        self.assertEqual((result.status, result.steps), (0, []), result.console)


class StreamTests(OwnChoiceTestCase):
    def test_later_pass_ends_the_job_at_once_and_the_remedy_holds(self):
        for has_option in (False, True):
            self.start_afresh()
            case = {"features": ["stream"], "has_option": has_option, **({"checkpoint": None} if has_option else {})}
            refused = self.launch("--max-restarts 5", faults=kill_after(7), **case)
            self.assertEqual((refused.status, refused.steps), (1, list_steps(1, 7)), refused.console)
            self.assertRegex(refused.cause, r"(?s)checkpoint-6: .* set ignore_data_skip.*not restarting")
            self.assertEqual(refused.console.count("FatalCannotResumeError: cannot"), 2, refused.console)

            report = self.command("report", environ={"HOME": str(self.directory)})
            report.wait()
            self.assertRegex(" ".join(report.out.decode().split()), r"checkpoint-6: .* set ignore_data_skip")

            result = self.restart(13, arguments={"ignore_data_skip": True}, **case)
            self.assertEqual((result.status, result.steps), (0, [*list_steps(7, 13), 13, 14]), result.console)

    @full_only
    def test_programs_own_loader_or_seek_is_not_refused(self):
        self.assert_exact(11, features=["stream", "plain-loader"], arguments={"save_strategy": "epoch"})
        if not self.is_before(5, 25):
            self.start_afresh()
            self.assertEqual(self.restart(7, features=["stream", "seeks"]).status, 0)


class SideWeightTests(OwnChoiceTestCase):
    def test_weights_of_a_loss_are_refused_unless_the_program_restores_them(self):
        refused = self.launch("--max-restarts 5", ranks=2, faults=kill_after(7), features=["loss-weights"])
        self.assertEqual(refused.steps, list_steps(1, 7), refused.console)
        # Only rank 0 can see this cause.
        self.assertRegex(refused.cause, "(?s)^rank 0 .*does not save the weights of the loss.*not restarting")
        self.assertIn("and 1 restart.", refused.console)

        self.start_afresh()
        self.assert_exact(7, ranks=2, features=["loss-weights", "restores-side-weights"])

    @full_only
    def test_synced_reference_is_no_reason_after_the_training_or_if_the_program_restores_it(self):
        self.assert_exact(faults=[["trained", 0, 0, "exit"]], features=["synced-reference"])
        self.start_afresh()
        self.assert_exact(7, ranks=2, features=["synced-reference", "restores-side-weights"])
