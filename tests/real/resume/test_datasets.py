"""The rows of a ``datasets.Dataset`` are compared, although its transform cannot be copied."""

from tests.real.frameworks.cases import PRELOADED
from tests.real.resume.cases import ResumeTestCase
from tools.tuning_env import TRL


def create_case(*features):
    return {"features": ["datasets", *features], "arguments": {"remove_unused_columns": False}}


class DatasetTests(ResumeTestCase):
    environment = TRL.directory
    preloaded = (*PRELOADED, "peft")

    def test_seeded_rows_resume(self):
        case = create_case()
        self.assertEqual(self.crash(**case).warnings, [])
        self.assert_undisturbed(self.launch(**case), **case)

    def test_unseeded_shuffle(self):
        case = create_case("unseeded")
        self.assertIn("a seed", *self.crash(**case).warnings)
        self.assert_refused("has no seed", **case)
        named = self.launch(checkpoint=True, **case)
        self.assertEqual(named.status, 0, named.console)
        self.assertIn("rows have changed", named.warnings[0])

    def test_subclass_is_sampled_without_its_own_code(self):
        case = create_case("own-reads")
        self.assertEqual(self.crash(**case).warnings, [])
        self.assertIn('"dataset checksum": ', (self.directory / "out/_flodl_tw_resume.json").read_text())
        self.assert_undisturbed(self.launch(**case), **case)
