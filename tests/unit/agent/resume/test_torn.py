"""When a half-written checkpoint is set aside. Two threads stand in for the ranks."""

import errno
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Barrier
from types import SimpleNamespace
from unittest.mock import Mock, patch

from flodl_tw.agent.rank_site.flodl_resume import directory as directories
from flodl_tw.agent.rank_site.flodl_resume.deletion import DeletionGuard
from flodl_tw.agent.rank_site.flodl_resume.record import CannotResumeError, PermanentCannotResumeError
from flodl_tw.agent.rank_site.flodl_resume.releases import PROTOCOL_0_10
from flodl_tw.agent.rank_site.flodl_resume.torn import set_aside_if_torn
from tests.unit.agent.resume.cases import ChoiceTestCase


class TornTests(ChoiceTestCase):
    def setUp(self):
        super().setUp()
        self.guard = DeletionGuard()
        self.addCleanup(self.guard.stop)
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
            path = fields.get("directories", [self.directory] * 2)[rank]
            guard = Mock() if rank else self.guard
            directory = SimpleNamespace(path=str(path), is_writer=rank in writers, deletion_guard=guard)
            set_aside_if_torn(survey, choices[rank], peers, directory)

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
        shutil.rmtree(self.torn)
        self.assertFalse(self.torn.exists())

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
        other = self.create_directory()
        for step in (5, 10):
            self.save(step, directory=other)
        self.assert_left_alone(directories=[self.directory, other])

    def test_program_that_then_deletes_its_newest_checkpoint_loses_nothing(self):
        original = shutil.rmtree
        self.run_ranks()
        unrelated = self.save(1)
        shutil.rmtree(unrelated)
        shutil.rmtree(self.torn)
        for _ in range(2):
            with self.assertRaisesRegex(CannotResumeError, "checkpoint-5, which is complete"):
                shutil.rmtree(self.complete, ignore_errors=True)
        self.assertEqual((self.complete.exists(), unrelated.exists()), (True, False))

        self.guard.stop()
        self.assertIs(shutil.rmtree, original)

    def test_guard_passes_on_the_result_of_an_empty_search(self):
        with patch("shutil.rmtree") as rmtree:
            self.run_ranks()
            shutil.rmtree(None, ignore_errors=True)
            self.guard.stop()
        rmtree.assert_called_once_with(None, ignore_errors=True)

    @patch.dict(directories._directories, clear=True)
    def test_guards_of_all_directories_stop_together(self):
        args = SimpleNamespace(output_dir=str(self.directory), process_index=0, world_size=1, should_save=True)
        directories.get_directory(args).deletion_guard = self.guard
        args.output_dir = str(self.directory / "other")
        directories.get_directory(args)
        self.run_ranks()

        directories.stop_deletion_guards()
        shutil.rmtree(self.complete)
        self.assertFalse(self.complete.exists())

    def test_only_checkpoint_stays_unless_it_is_the_first(self):
        shutil.rmtree(self.complete)
        self.assert_left_alone()
        self.record.saves[10].is_first = True
        self.assertIn("renamed", str(self.run_ranks()))

    def test_world_with_an_older_rank_makes_no_collective(self):
        set_aside_if_torn(self.survey(protocol=PROTOCOL_0_10), True, peers=None, directory=None)
        self.assertTrue(self.torn.exists())
