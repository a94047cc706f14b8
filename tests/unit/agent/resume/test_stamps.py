"""The stored format of a stamp, and whose checkpoint it shows."""

from unittest import TestCase

from flodl_tw.agent.rank_site.flodl_resume.job import Job
from flodl_tw.agent.rank_site.flodl_resume.stamps import Stamp, read_stamp
from tests.unit.agent.resume.cases import STAMP_1, create_stamp


def read(**changes):
    return read_stamp({"global_step": 5, "stateful_callbacks": create_stamp(**changes)})


class StampTests(TestCase):
    def test_format_1_ignores_other_keys(self):
        self.assertEqual(read(later_key=1), Stamp("job", 0, "7", 0, 0, 5, 8, False, False, False, 0, None, False))

    def test_generator_state_is_optional(self):
        self.assertEqual((read().generator_state, read(generator_state="AQ==").generator_state), (None, "AQ=="))

    def test_damaged_or_newer_stamp_is_none(self):
        for changes in ({"format": 2}, {"round": "0"}, {"training_index": None}, {"settings": [1]}, {"weights": 1}):
            self.assertIsNone(read(**changes), changes)
        for callbacks in (None, [], {}, {"flodl_tw": []}, {"flodl_tw": {"attributes": {"format": 1}}}):
            self.assertIsNone(read_stamp({"global_step": 5, "stateful_callbacks": callbacks}), callbacks)
        self.assertIsNone(read_stamp({}))

    def test_stamp_that_trainer_has_copied_from_an_earlier_checkpoint_is_none(self):
        self.assertIsNone(read(step=STAMP_1["step"] - 1))

    def test_only_a_later_round_or_requeue_owns_the_checkpoint(self):
        for job, is_own in (
            (Job("job", 0, "7"), False),
            (Job("job", 2, "7"), True),
            (Job("next launch", 1, "7"), False),
            (Job("requeued", 0, "7", 1), True),
            (Job("other job", 1, "8", 1), False),
        ):
            self.assertEqual(Job.decode(job.encode()).follows(read()), is_own, job)
