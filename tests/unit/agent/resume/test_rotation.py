"""The value of ``save_total_limit`` during a save."""

from types import SimpleNamespace

from flodl_tw.agent.rank_site.flodl_resume.rotation import SaveLimit
from tests.unit.agent.resume.cases import ChoiceTestCase


class SaveLimitTests(ChoiceTestCase):
    def setUp(self):
        super().setUp()
        for step in (3, 5, 8, 9, 20):
            self.save(step)

    def find_limit(self, step, original, *, metric=None, is_stopping=False):
        args = SimpleNamespace(save_total_limit=original, metric_for_best_model=metric)
        limit = SaveLimit(args, str(self.directory), complete=[5, 20])
        # An evaluation announces the same save again.
        for _ in range(2):
            limit.raise_for(step, is_stopping=is_stopping)
        raised = args.save_total_limit
        limit.restore()
        self.assertEqual(args.save_total_limit, original)
        return raised

    def test_only_later_incomplete_checkpoints_count(self):
        self.assertEqual([self.find_limit(step, 1) for step in (7, 8, 9, 21)], [3, 2, 1, 1])

    def test_no_limit_stays_no_limit(self):
        self.assertEqual([self.find_limit(7, limit) for limit in (None, 0, -1)], [None, 0, -1])

    def test_best_checkpoint_needs_a_place(self):
        self.assertEqual([self.find_limit(8, limit, metric="loss") for limit in (1, 2)], [3, 3])

    def test_stop_needs_a_place_beside_all_later_checkpoints(self):
        self.assertEqual([self.find_limit(10, limit, is_stopping=True) for limit in (1, 2)], [2, 2])
