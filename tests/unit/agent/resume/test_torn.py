"""The remedy for a half-written checkpoint that the program has chosen."""

import shlex
import shutil

from flodl_tw.agent.rank_site.flodl_resume.checkpoints import read_state_time
from flodl_tw.agent.rank_site.flodl_resume.record import Save
from flodl_tw.agent.rank_site.flodl_resume.torn import describe_torn
from tests.unit.agent.resume.cases import ChoiceTestCase


class RemedyTests(ChoiceTestCase):
    def setUp(self):
        super().setUp()
        self.earlier = self.save(5)
        self.path = self.save(10)

    def describe(self, named):
        return describe_torn(self.survey(), str(named))

    def assert_remedy(self, named, target="_incomplete-10"):
        command = shlex.split(self.describe(named).partition(" run: ")[2])
        self.assertEqual(command, ["mv", str(self.path), str(self.directory / target)])

    def test_missing_state_under_any_name(self):
        (self.path / "trainer_state.json").unlink()
        (self.directory / "latest").symlink_to(self.path)
        for named in (self.path, f"{self.path}/", self.directory / "latest"):
            self.assert_remedy(named)

    def test_truncated_state(self):
        (self.path / "trainer_state.json").write_text('{"global')
        self.assert_remedy(self.path)

    def test_truncated_file_of_another_rank(self):
        (self.path / "rng_state_1.pth").write_text("PK")
        self.assert_remedy(self.path)

    def test_remedy_says_if_the_job_would_start_over(self):
        (self.path / "rng_state_1.pth").write_text("PK")
        self.assertNotIn("start over", self.describe(self.path))
        (self.earlier / "trainer_state.json").write_text("")
        self.assertIn("start over", self.describe(self.path))
        shutil.rmtree(self.earlier)
        self.assertIn("start over", self.describe(self.path))
        self.assert_remedy(self.path)

    def test_interrupted_overwrite(self):
        self.record.saves[10] = Save(2, replaces=read_state_time(str(self.directory), 10))
        self.assert_remedy(self.path)

    def test_target_does_not_exist(self):
        (self.path / "trainer_state.json").unlink()
        (self.directory / "_incomplete-10").mkdir()
        (self.directory / "_incomplete-10-2").symlink_to("missing")
        self.assert_remedy(self.path, "_incomplete-10-3")

    def test_other_choices_get_no_remedy(self):
        (self.path / "trainer_state.json").unlink()
        for named in (self.earlier, self.directory, self.directory / "checkpoint-11", self.create_directory()):
            self.assertIsNone(self.describe(named))

    def test_checkpoint_with_only_the_model_is_not_half_written(self):
        for file in self.path.glob("*.pt*"):
            file.unlink()
        self.assertIsNone(self.describe(self.path))
