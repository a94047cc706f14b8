"""``save_total_limit`` deletes no checkpoint that the job still needs."""

import shutil

from tests.real.resume.cases import OwnChoiceTestCase, kill_after, list_steps
from tests.support.full import full_only
from tools.trainer_env import OLD_RELEASE

IN_ORDER = {"features": ["faults-in-order"]}
FROM_SCRATCH = {"checkpoint": None, "arguments": {"max_steps": 22}}


class RotationTests(OwnChoiceTestCase):
    def test_restart_that_starts_over_keeps_the_furthest_checkpoint_until_it_passes_it(self):
        self.requeue(0)
        failed = self.launch("--max-restarts 2", faults=kill_after(13, 7, 10), **IN_ORDER, **FROM_SCRATCH)
        self.assertEqual(self.list_saved(), [6, 9, 12], failed.console)
        (warning,) = failed.warnings
        self.assertRegex(warning, "starting over from step 0, although it had saved .*/out/checkpoint-12,")

        self.requeue(1)
        result = self.launch(**FROM_SCRATCH)
        self.assertEqual((self.list_saved(), result.warnings), ([21, 22], []))
        self.assertRegex(*result.corrections, "/checkpoint-12 is kept until")
        self.assert_undisturbed(result, **FROM_SCRATCH)

    def test_restart_with_other_rows_says_that_it_keeps_nothing(self):
        self.requeue(0)
        self.launch(faults=kill_after(13), **FROM_SCRATCH)
        self.requeue(1)
        result = self.launch(faults=kill_after(2), rows=11, **FROM_SCRATCH)
        self.assertRegex(*result.warnings, "checkpoint-12, which may be deleted")

    def test_earlier_warning_does_not_hide_that_a_checkpoint_may_be_deleted(self):
        self.requeue(0)
        self.launch("--max-restarts 1", faults=kill_after(13, 7), **IN_ORDER, **FROM_SCRATCH)
        self.requeue(1)
        result = self.launch(faults=kill_after(2), rows=11, **FROM_SCRATCH)
        self.assertRegex(*result.corrections, "checkpoint-12 may be deleted")

    def test_earlier_experiment_is_left_to_trainer(self):
        self.launch(checkpoint=None, arguments={"max_steps": 20})
        plain = shutil.copytree(self.directory, self.create_temp_dir() / "plain")
        case = {"faults": kill_after(2, 10), **FROM_SCRATCH}
        result = self.launch("--max-restarts 1", **case)
        self.launch("--max-restarts 1 --no-probe", directory=plain, **case)
        self.assertEqual(self.list_saved(), sorted(int(path.name[11:]) for path in plain.glob("out/checkpoint-*")))
        self.assertEqual(result.warnings, [])

    def test_stop_does_not_displace_a_regular_checkpoint(self):
        arguments = {"max_steps": -1, "num_train_epochs": 3, "save_strategy": "epoch", "save_total_limit": 3}
        case = {"checkpoint": None, "has_option": True, "arguments": arguments}
        for step in (11, 13):
            self.launch(faults=[["step", step, 0, "SIGTERM"]], **case)
            self.assertEqual(self.list_saved(), [5, 10, step])
        self.assertEqual((self.launch(**case).steps, self.list_saved()), ([14, 15], [5, 10, 15]))

    def test_only_other_checkpoint_is_deleted_after_every_rank_has_synced(self):
        arguments = {"max_steps": 6, "save_total_limit": 1}
        faults = [["rng_state_1.pth", 6, 1, "pause"]]
        self.launch(ranks=2, has_option=True, features=["traces-disk"], arguments=arguments, faults=faults)
        events = (self.directory / "disk").read_text().splitlines()
        before = set(events[: events.index("remove 0 out/checkpoint-3")])

        paths = [path.relative_to(self.directory) for path in self.directory.glob("out/checkpoint-6/*")]
        expected = {f"sync {int(path.name == 'rng_state_1.pth')} {path}" for path in paths}
        self.assertEqual(expected - before, set())
        self.assertEqual((self.list_saved(), len(paths) > 5), ([6], True))

    def test_without_the_option_the_deleting_rank_syncs_first(self):
        self.launch(features=["traces-disk"], arguments={"max_steps": 6, "save_total_limit": 1})
        events = (self.directory / "disk").read_text().splitlines()
        before = set(events[: events.index("remove 0 out/checkpoint-3")])

        expected = {f"sync 0 {path.relative_to(self.directory)}" for path in self.directory.glob("out/checkpoint-6/*")}
        self.assertEqual((expected - before, len(expected) > 5), (set(), True))


class RewindTests(OwnChoiceTestCase):
    # Before 5.2, Trainer rotates with other code.
    release = OwnChoiceTestCase.release or OLD_RELEASE

    def test_named_checkpoint_of_another_directory(self):
        self.launch(arguments={"max_steps": 3})
        shutil.move(self.directory / "out", self.directory / "earlier")
        case = {"checkpoint": "earlier/checkpoint-3", "has_option": True, "arguments": {"max_steps": 22}}
        result = self.launch("--max-restarts 1", faults=kill_after(16, 10), **IN_ORDER, **case)
        self.assertEqual(result.steps, list_steps(4, 16) + list_steps(4, 10))
        self.assertIn(15, self.list_saved())
        self.assertEqual(result.console.count("checkpoint-15"), 1, result.console)

    def test_stops_checkpoint_does_not_become_the_best_model(self):
        if self.is_before(4, 50):
            self.skipTest("this Trainer names a best checkpoint even if it has not saved it")
        arguments = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 4, "load_best_model_at_end": True}
        arguments |= {"metric_for_best_model": "score", "greater_is_better": True}
        case = {"checkpoint": None, "has_option": True, "arguments": arguments, "scores": [0, 0, 1, 1, 2, 2, 3, 0]}
        self.launch(faults=[["step", 6, 0, "SIGTERM"]], **case)
        self.assert_undisturbed(self.launch(**case), **case)
        self.assertEqual(self.list_saved(), [4, 14])

    def test_cleanup_after_the_programs_own_stop_spares_it(self):
        arguments = {"save_total_limit": 1, "eval_strategy": "steps", "eval_steps": 3, "metric_for_best_model": "score"}
        case = {"checkpoint": None, "arguments": arguments}
        self.requeue(0)
        self.launch(faults=kill_after(13), **case)
        self.requeue(1)
        self.launch(stop_step=4, **case)
        self.assertEqual(self.list_saved(), [3, 12])

    @full_only
    def test_warm_up_in_the_same_directory(self):
        for has_option in (False, True):
            self.start_afresh()
            case = {"checkpoint": None, "trainings": [{"max_steps": 4, "save_strategy": "no"}, {"max_steps": 22}]}
            self.launch("--max-restarts 1", faults=kill_after(113, 107), has_option=has_option, **IN_ORDER, **case)
            self.assertIn(12, self.list_saved())

    def test_training_that_stops_early_between_two_saves_releases_it(self):
        arguments = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": self.is_before(4, 49)}
        arguments |= {"metric_for_best_model": "score", "greater_is_better": True, "save_steps": 4}
        case = {"checkpoint": None, "patience": 1, "arguments": arguments}
        self.requeue(0)
        self.launch(faults=kill_after(13), scores=list_steps(0, 14), **case)
        self.requeue(1)
        result = self.launch(scores=list_steps(0, 8), **case)
        self.assertEqual((result.steps, self.list_saved()), (list_steps(1, 10), [4, 8]), result.console)

    @full_only
    def test_save_that_replaces_it_cannot_pass_for_complete(self):
        self.requeue(0)
        self.launch(faults=kill_after(13), **FROM_SCRATCH)
        self.requeue(1)
        self.launch(faults=[["optimizer.pt", 12, 0, "SIGKILL"]], **FROM_SCRATCH)
        self.requeue(2)
        self.launch(faults=kill_after(7), **FROM_SCRATCH)
        self.assertIn(9, self.list_saved())

    @full_only
    def test_stop_leaves_the_best_checkpoints(self):
        arguments = {"save_strategy": "best", "eval_strategy": "steps", "eval_steps": 2}
        arguments |= {"metric_for_best_model": "score", "greater_is_better": True}
        if self.is_before(4, 48):
            self.skipTest("this Trainer has no such strategy")
        case = {"checkpoint": None, "has_option": True, "arguments": arguments, "scores": [0, 1, 2, 3, 4, 0]}
        self.launch(faults=[["step", 7, 0, "SIGTERM"]], **case)
        self.assertEqual(self.list_saved(), [2, 4, 7])
