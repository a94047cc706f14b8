"""When a half-written checkpoint is set aside. Two threads stand in for the ranks."""

import errno
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Barrier
from types import SimpleNamespace
from unittest.mock import patch

from flodl_tw.agent.rank_site.flodl_resume.record import PermanentCannotResumeError
from flodl_tw.agent.rank_site.flodl_resume.releases import PROTOCOL_0_10
from flodl_tw.agent.rank_site.flodl_resume.torn import set_aside_if_torn
from tests.unit.agent.resume.cases import ChoiceTestCase


class TornTests(ChoiceTestCase):
    def setUp(self):
        super().setUp()
        self.complete = self.save(5)
        self.torn = self.tear(10)

    def tear(self, step):
        path = self.save(step)
        (path / "trainer_state.json").write_text("{")
        return path

    def run_ranks(self, choices=(True, True), writers=(0,), **fields):
        """Return the error that both ranks raise, or None."""
        survey = self.survey(**fields)
        barrier = Barrier(2, timeout=60)
        values = [None, None]

        def gather(rank, value):
            values[rank] = value
            barrier.wait()
            gathered = list(values)
            barrier.wait()
            return gathered

        def run(rank):
            peers = SimpleNamespace(gather=partial(gather, rank))
            set_aside_if_torn(survey, choices[rank], peers, is_writer=rank in writers)

        with ThreadPoolExecutor(2) as pool:
            futures = [pool.submit(run, rank) for rank in (0, 1)]
        first, second = (future.exception() for future in futures)
        self.assertEqual(repr(first), repr(second))
        return first

    def assert_left_alone(self, **options):
        self.assertIsNone(self.run_ranks(**options))
        self.assertTrue(self.torn.exists())

    def test_each_kind_of_choice_keeps_the_files_under_a_new_name(self):
        link = self.directory / "last"
        link.symlink_to(self.torn)
        for count, choices in enumerate(((True, True), (self.torn, f"{self.torn}/"), (link, None), (None, True)), 1):
            self.assertIn("renamed to _incomplete-10-", str(self.run_ranks(choices, writers=(0, 1))))
            self.assertEqual(len(list(self.directory.glob("_incomplete-10-*/model.safetensors"))), count)
            self.assertEqual(list(self.directory.glob("*checkpoint*")), [self.complete])
            self.tear(10)

    def test_error_can_be_caught_like_those_of_trainer_and_allows_a_restart(self):
        error = self.run_ranks()
        self.assertIsInstance(error, ValueError)
        self.assertIsInstance(error, FileNotFoundError)
        self.assertNotIsInstance(error, PermanentCannotResumeError)

    def test_failed_rename_is_raised_on_all_ranks(self):
        with patch("os.rename", side_effect=OSError(errno.EACCES, "Permission denied")):
            self.assertRegex(str(self.run_ranks()), r"checkpoint-10, .*\(Permission denied\). Move it")

    def test_other_choices(self):
        for choice in (None, False, self.complete, self.directory / "elsewhere/checkpoint-10"):
            self.assert_left_alone(choices=(choice, choice))
        self.save(15)
        self.assert_left_alone(choices=(self.torn, self.torn))

    def test_save_that_is_not_in_the_record(self):
        del self.record.saves[10]
        self.assert_left_alone()
        self.record = None
        self.assert_left_alone()

    def test_state_that_one_rank_can_read(self):
        with patch(f"{set_aside_if_torn.__module__}.read_state", side_effect=[{}, {"global_step": 10}]):
            self.assert_left_alone()

    def test_only_checkpoint_stays_unless_it_is_the_first(self):
        shutil.rmtree(self.complete)
        self.assert_left_alone()
        self.record.saves[10].is_first = True
        self.assertIn("renamed", str(self.run_ranks()))

    def test_world_with_an_older_rank_makes_no_collective(self):
        set_aside_if_torn(self.survey(protocol=PROTOCOL_0_10), True, peers=None, is_writer=True)
        self.assertTrue(self.torn.exists())
