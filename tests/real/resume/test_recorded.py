"""The current launcher finishes the training in each ``output_dir`` that ``tests/compat`` has recorded."""

import json

from flodl_tw.agent.rank_site.flodl_resume.record import read_record
from tests.compat import DATA, RELEASES, list_releases_since
from tests.compat.machine import copy_fixture
from tests.real.resume.cases import ResumeTestCase, list_steps


class RecordedTests(ResumeTestCase):
    def test_released_output_dir_resumes_to_the_end(self):
        for release in list_releases_since("0.9.0"):
            self.directory = copy_fixture(DATA / release / "auto-resume", self.create_temp_dir())
            training = json.loads((self.directory / "training.json").read_text())
            result = self.launch(words=training["arguments"], features=["reads-model"])
            message = f"{RELEASES[release]}: {result.console}"
            self.assertEqual((result.status, result.steps, result.warnings), (0, list_steps(11, 22), []), message)
            # Loading only copies the weights. The final model is not compared, because another CPU rounds differently.
            for rank in (0, 1):
                self.assertEqual((self.directory / f"loaded-10-{rank}").read_text(), training["digest"], message)
            self.assertTrue(read_record(str(self.directory / "out")).is_finished, message)
