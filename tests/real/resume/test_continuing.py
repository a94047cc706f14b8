"""A script that chooses its own checkpoint ends with the weights of an undisturbed run."""

import json

from tests.real.resume.cases import OwnChoiceTestCase, kill_after, list_steps
from tests.support.full import full_only
from tools.trainer_env import OLD_RELEASE, UNRECOGNIZED_RELEASE

EPOCHS = {"max_steps": -1, "num_train_epochs": 3}
SCORED = {"metric_for_best_model": "score", "greater_is_better": True}
BEST = SCORED | {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True}
# The score is best at step 4, and would be better still from step 11 on.
EARLY = {"arguments": BEST, "scores": [0, 0, 1, 1, 2, 1, 1, 1, 1, 1, 1, 9], "patience": 3}
PLATEAU = SCORED | {"eval_strategy": "epoch", "lr_scheduler_type": "reduce_lr_on_plateau"}
PLATEAU |= {"lr_scheduler_kwargs": {"patience": 0, "factor": 0.5}}


def change(case, **arguments):
    return case | {"arguments": case["arguments"] | arguments}


class ContinuingTests(OwnChoiceTestCase):
    def test_samplers_of_other_libraries_keep_their_order(self):
        self.assert_exact(7, 13, features=["repeat-sampler"])
        self.start_afresh()
        self.assert_exact(7, ranks=2, features=["batch-sampler"])

    def test_patience_continues_and_finished_training_takes_no_step(self):
        result = self.assert_exact(9, faults=[["trained", 0, 0, "exit"]], **change(EARLY, eval_on_start=True))
        self.assertEqual(result.steps, [*list_steps(1, 9), 9, 10], result.console)
        self.assertRegex("\n".join(result.corrections), "(?s)without improvement to 2.*no step after step 10,")

    def test_training_that_reached_max_steps_takes_no_step_in_a_requeue(self):
        self.requeue(0)
        self.launch(faults=[["trained", 0, 0, "exit"]])
        self.requeue(1)
        result = self.launch()
        self.assertEqual((result.steps, self.list_saved()), ([], [12, 14]), result.console)
        self.assert_undisturbed(result)

    def test_new_job_may_continue_after_an_early_stop(self):
        self.launch(**EARLY)
        result = self.restart(11, **EARLY)
        self.assertEqual(result.steps, [11, 11, 12, 13, 14], result.console)

    def test_omitted_evaluation_reaches_the_schedule(self):
        result = self.assert_exact(6, 11, arguments=PLATEAU | {"save_steps": 5})
        self.assertEqual(result.evaluations, [5, 5, 10, 10, 14])
        self.assertEqual([line[:18] for line in result.corrections], ["evaluating step 5,", "evaluating step 10"])

    def test_grouped_rows_keep_the_order_that_they_have_without_flodl_tw(self):
        # The checkpoints are within the first two epochs, and at the end of the third.
        arguments = {"max_steps": 17, "eval_strategy": "steps", "eval_steps": 3}
        case = {"features": ["grouped"], "ranks": 2, "arguments": arguments}
        reference = self.launch("--no-probe", directory=self.create_temp_dir(), **case)
        result = self.restart(4, 7, 10, 16, **case)
        self.assertEqual((result.status, result.models), (0, reference.models), result.console)
        self.assertIn("group_by_length", result.corrections[-1])

    def test_patience_continues_in_a_new_job(self):
        self.launch(faults=kill_after(9), **EARLY)
        self.assert_undisturbed(self.launch(**EARLY), **EARLY)


class DataTests(OwnChoiceTestCase):
    """Most of these faults are those of old releases."""

    release = OwnChoiceTestCase.release or OLD_RELEASE

    def test_later_epoch_keeps_its_order(self):
        self.assert_exact(7, 13, ranks=2, features=["copies"])

    def test_order_is_reported_only_if_it_has_changed(self):
        for ranks in (1, 2):
            self.start_afresh()
            case = {"ranks": ranks, "faults": kill_after(7), "arguments": {"max_steps": 8}}
            result = self.launch("--max-restarts 1", **case)
            plain = self.launch("--max-restarts 1 --no-probe", directory=self.create_temp_dir(), **case)
            expected = ["restored the order of the rows in this epoch"] * (result.models != plain.models)
            self.assertEqual((result.status, result.corrections), (0, expected), result.console)

    def test_later_epoch_keeps_its_order_in_a_new_job(self):
        self.launch(faults=kill_after(7))
        self.assert_undisturbed(self.launch())

    def test_short_last_step_of_an_epoch_repeats_no_row(self):
        # An epoch has 11 batches, in five whole steps and a short one.
        case = {"rows": 22, "arguments": EPOCHS | {"gradient_accumulation_steps": 2, "save_steps": 1}}
        result = self.restart(3, 9, **case)
        self.assertEqual(result.status, 0, result.console)
        if not self.is_before(4, 57):
            self.assert_undisturbed(result, **case)

        if self.is_before(4, 47):
            # This version lets a step span two epochs, so a resume can repeat a part of one.
            return
        lines = [line.split() for line in (self.directory / "rows").read_text().splitlines()]
        interrupted = [[row for step, row in lines if step == str(index)] for index in (2, 8)]
        for rows in interrupted:
            self.assertEqual(rows[-8:-4], rows[-4:], "a resume must begin with the rows of the interrupted step")

    def test_end_of_a_resumed_training_is_saved(self):
        arguments = {"max_steps": -1, "num_train_epochs": 1, "gradient_accumulation_steps": 2}
        for choice in ({}, {"checkpoint": None, "has_option": True}):
            self.start_afresh()
            case = {"rows": 22, "arguments": arguments, **choice}
            result = self.restart(4, **case)
            self.assertEqual((result.status, self.list_saved()[-1]), (0, result.steps[-1]), result.console)
        self.assert_refused("has finished", **case)

    def test_stream_resumes_in_its_first_pass_and_at_the_end_of_any(self):
        result = self.assert_exact(2, 6, 11, 16, features=["stream"], arguments={"save_steps": 1, "max_steps": 17})
        self.assertEqual(result.steps[-1], 17)


class InnocentTests(OwnChoiceTestCase):
    """These programs only look as if their training had ended, or had omitted an evaluation."""

    def test_evaluation_at_the_programs_own_stop_does_not_count(self):
        arguments = BEST | {"eval_strategy": "epoch", "save_strategy": "epoch", "max_steps": 20}
        case = {"arguments": arguments, "patience": 2, "scores": [1] * 15 + [2]}
        result = self.launch("--max-restarts 1", stop_step=12, **case)
        # That evaluation has drawn random numbers, so the weights differ.
        self.assertEqual((result.status, result.steps), (0, list_steps(1, 20)), result.console)

    def test_new_job_with_more_data_continues_a_finished_epoch_with_new_patience(self):
        # The score is best at step 2, so the first job ends with a count of 1.
        case = change(EARLY, max_steps=-1, num_train_epochs=1) | {"scores": [0, 0, 1, 0]}
        self.assertEqual(self.launch(**case).steps, list_steps(1, 5))
        result = self.launch(rows=40, **case)
        self.assertEqual(result.steps, list_steps(6, 10), result.console)

    def test_option_refuses_a_callback_that_resets_the_step(self):
        case = {"has_option": True, "checkpoint": None, "features": ["resets-step"]}
        self.launch(faults=kill_after(4), **case)
        self.assert_refused("a callback has changed global_step", **case)

    def test_subclass_that_overrules_early_stopping(self):
        result = self.assert_exact(11, features=["minimum-steps"], **EARLY)
        self.assertEqual(result.steps[-1], 14)

    def test_stage_that_continues_an_early_stop_in_its_own_directory(self):
        case = EARLY | {"trainings": [{}, {"output_dir": "second"}], "features": ["skips-finished"]}
        result = self.assert_exact(111, **case)
        self.assertEqual(result.steps, [*list_steps(1, 10), 111, 111, 112, 113, 114])

    def test_callback_that_chooses_the_epochs_to_evaluate(self):
        arguments = PLATEAU | {"save_steps": 5, "max_steps": 20}
        result = self.assert_exact(16, features=["evaluates-even-epochs"], arguments=arguments)
        self.assertEqual(result.evaluations, [10, 20])

    def test_ranks_agree_although_only_one_has_early_stopping(self):
        result = self.assert_exact(faults=[["trained", 0, 0, "exit"]], ranks=2, features=["stops-on-rank-0"], **EARLY)
        self.assertEqual(result.steps, list_steps(1, 10))


@full_only
class VariantTests(OwnChoiceTestCase):
    def test_programs_own_save_before_the_end_of_an_epoch(self):
        case = {"arguments": PLATEAU | {"save_strategy": "epoch"}, "features": ["exits-after-save"]}
        self.assert_undisturbed(self.launch("--max-restarts 1", stop_step=5, **case), **case)

    def test_longer_stage_after_an_early_stop_may_change_the_batch(self):
        stages = [{}, {"max_steps": 20, "gradient_accumulation_steps": 2}]
        result = self.restart(111, trainings=stages, features=["skips-finished"], **EARLY)
        self.assertEqual((result.status, result.steps[10:13]), (0, [111, 111, 112]), result.console)

    def test_option_trains_without_a_model_as_after_a_search(self):
        case = {"has_option": True, "checkpoint": None, "features": ["no-model"]}
        self.assertEqual(self.restart(7, **case).steps, [*list_steps(1, 7), *list_steps(7, 14)])

    def test_callback_that_writes_the_state_again(self):
        self.assert_exact(9, features=["rewrites-state"], **EARLY)

    def test_resume_after_every_step(self):
        for has_option in (False, True):
            self.start_afresh()
            case = {"arguments": PLATEAU | EPOCHS | {"save_steps": 1}, "has_option": has_option}
            if not self.is_before(4, 49):
                case["patience"] = 2
            self.assert_exact(*list_steps(2, 15), **case)

    def test_omitted_evaluation_may_end_the_training(self):
        case = {"arguments": PLATEAU | {"save_steps": 5}, "patience": 1}
        if self.is_before(4, 49):
            self.skipTest("this EarlyStoppingCallback needs load_best_model_at_end")
        result = self.assert_exact(faults=[["save", 10, 0, "SIGKILL"]], **case)
        self.assertEqual(result.steps, list_steps(1, 10))

    def test_patience_with_trainers_own_restore(self):
        result = self.assert_exact(9, **change(EARLY, restore_callback_states_from_checkpoint=True))
        self.assertNotIn("flodl_tw", result.console)

    def test_stream_is_not_evaluated_twice_at_the_end_of_a_pass(self):
        self.assert_exact(6, 11, features=["stream"], arguments=PLATEAU | {"save_strategy": "epoch"})

    def test_second_stage_continues_an_early_stop_after_a_restart(self):
        case = EARLY | {"trainings": [{}, {}]}
        result = self.assert_exact(111, **case)
        self.assertEqual(result.steps, [*list_steps(1, 10), 111, 111, 112, 113, 114])

    def test_first_stage_takes_no_step_from_the_checkpoint_of_the_second(self):
        case = {"trainings": [{"max_steps": 4}, {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}]}
        result = self.restart(111, rows=8, **case)
        self.assertEqual(
            result.steps, [*list_steps(1, 4), *list_steps(105, 111), *list_steps(110, 114)], result.console
        )

    def test_option_continues_in_a_new_job(self):
        case = EARLY | {"checkpoint": None, "has_option": True}
        self.launch(faults=kill_after(9), **case)
        self.assert_undisturbed(self.launch(**case), **case)


class FootprintTests(OwnChoiceTestCase):
    def test_unusual_settings_can_be_stamped(self):
        self.assert_exact(4, features=["unusual-values"], arguments=EPOCHS)

    def read_output(self, directory):
        return {path.relative_to(directory): path for path in directory.glob("out/**/*") if path.is_file()}

    def test_only_the_stamp_differs_from_a_job_without_the_probe(self):
        plain = self.create_temp_dir()
        self.assertEqual(self.launch("--no-probe", directory=plain).models, self.launch().models)
        self.assertEqual((plain / "wrapped-0").read_text(), "False")

        files, plain_files = self.read_output(self.directory), self.read_output(plain)
        self.assertEqual(files.keys(), plain_files.keys())
        for name in (name for name in files if name.name == "trainer_state.json"):
            state = json.loads(files[name].read_text())
            del state["stateful_callbacks"]["flodl_tw"]
            self.assertEqual(state, json.loads(plain_files[name].read_text()))


class UnrecognizedTests(OwnChoiceTestCase):
    def setUp(self):
        if self.release != UNRECOGNIZED_RELEASE:
            self.skipTest("run `make trainer-versions`")
        super().setUp()

    def test_trainer_is_left_alone(self):
        result = self.restart(4)
        self.assertEqual((result.status, result.steps), (0, [1, 2, 3, 4, *list_steps(4, 14)]), result.console)
        self.assertEqual((self.directory / "wrapped-0").read_text(), "False")

    def test_option_still_resumes(self):
        self.assert_exact(4, has_option=True, checkpoint=None, arguments={"max_steps": 5})
