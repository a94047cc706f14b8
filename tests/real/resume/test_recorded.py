"""The current launcher finishes the training in each ``output_dir`` that ``tests/compat`` has recorded."""

import json

from flodl_tw.agent.rank_site.flodl_resume.record import read_record
from tests.compat import DATA, RELEASES, list_releases_since
from tests.compat.machine import copy_fixture
from tests.real.resume.cases import OwnChoiceTestCase, ResumeTestCase, list_steps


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


class RecordedStampTests(OwnChoiceTestCase):
    release = None

    def test_stopped_epoch_continues_in_its_grouped_order(self):
        for release in list_releases_since("0.13.0"):
            for has_option in (True, False):
                self.directory = copy_fixture(DATA / release / "stopped-training", self.create_temp_dir())
                training = json.loads((self.directory / "training.json").read_text())
                self.requeue(2)
                result = self.launch(has_option=has_option, words=training["arguments"], **training["case"])
                message = f"{RELEASES[release]}: {result.console}"
                self.assertEqual((result.status, result.steps, result.warnings), (0, list_steps(8, 14), []), message)

                # The release wrote the epoch's first four rows. Another order would repeat some of them.
                rows = [int(line.split()[1]) for line in (self.directory / "rows").read_text().splitlines()]
                self.assertCountEqual(rows[10:20], range(10), message)
