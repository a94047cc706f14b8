"""Which checkpoint is loaded if the program names one. Step 0 stands for that one."""

import shutil
from dataclasses import replace

from flodl_tw.agent.rank_site.flodl_resume.named import describe_rewind, follow_program
from flodl_tw.agent.rank_site.flodl_resume.record import Origin
from tests.unit.agent.resume.cases import SETTINGS, ChoiceTestCase


class NamedTests(ChoiceTestCase):
    def setUp(self):
        super().setUp()
        self.origin = Origin(str(self.save(5)), "first", 0, "7", 0)
        self.save(20)
        self.assertEqual(self.follow(), 0)
        self.save(10)
        shutil.rmtree(self.origin.path)

    def follow(self, settings=SETTINGS, **changes):
        step, self.record = follow_program(self.survey(settings, origin=replace(self.origin, **changes)))
        return step

    def test_checkpoint_that_still_exists_is_never_replaced(self):
        self.save(5)
        self.assertEqual([self.follow(round=1), self.follow(job="second", requeues=1)], [0, 0])

    def test_path_that_trainer_does_not_rotate_is_never_replaced(self):
        for step, name in enumerate(("best", "best-5", "checkpoint-05", "earlier/checkpoint-5"), 11):
            path = str(self.directory / name)
            self.follow(path=path)
            self.save(step)
            self.assertEqual(self.follow(path=path, round=1), 0, name)

    def test_later_rounds_skip_abandoned_incomplete_and_final_checkpoints(self):
        self.save(15, ranks=[0])
        self.save(22)
        self.assertEqual([self.follow(round=1), self.follow(round=3)], [10, 10])

    def test_requeued_job_and_its_rounds_continue_but_another_launch_in_it_does_not(self):
        self.assertEqual(self.follow(job="second", requeues=1), 10)
        self.assertEqual(self.follow(job="second", requeues=1, round=1), 10)
        self.assertEqual(self.follow(job="third", requeues=1), 0)

    def test_anything_else_rewinds_for_good(self):
        for changes in (
            {"job": "second"},
            {"job": "second", "slurm_job": "8", "requeues": 1},
            {"path": str(self.directory / "checkpoint-20")},
            {"settings": {"learning_rate": 0.2}},
            {"settings": SETTINGS | {"ignore_data_skip": True}},
            {"settings": SETTINGS | {"resume_only_model": True}},
            {"settings": SETTINGS | {"jagged_restart_steps": 10}},
        ):
            self.setUp()
            self.assertEqual([self.follow(round=1, **changes), self.follow(round=2, **changes)], [0, 0], changes)

    def test_true_is_left_to_trainer(self):
        step, record = follow_program(self.survey(round_number=1))
        self.assertEqual((step, record.origin, sorted(record.saves)), (0, None, [5, 10, 20]))

    def test_reused_directory_is_never_resumed(self):
        self.record.is_reused = True
        self.assertEqual(self.follow(round=1), 0)

    def test_skipping_a_torn_checkpoint_is_no_rewind(self):
        self.save(21, ranks=[1])
        self.assertIn("up to checkpoint-20", describe_rewind(str(self.directory), {"global_step": 5}))
        for state in ({"global_step": 20}, {}):
            self.assertIsNone(describe_rewind(str(self.directory), state))
