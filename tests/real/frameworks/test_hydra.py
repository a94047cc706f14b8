"""A Hydra application gets the same configuration as under torchrun, and restarts. See docs/frameworks.md."""

from tests.real.frameworks.cases import ExtendedTestCase
from tests.support.full import full_only

OVERRIDES = ("optimizer.lr=0.1", "+tags.name=lr-${optimizer.lr}", "hydra.job.chdir=true", "hydra.run.dir=runs/first")


class HydraTests(ExtendedTestCase):
    def test_overrides_have_the_same_values_as_under_torchrun(self):
        tags = ("+tags.rank=${oc.env:RANK}", "+tags.gpu=${local_rank}", "+tags.sizes=[1, 2]", "+tags.price='$$5'")
        arguments = ("--config-name", "configured", *OVERRIDES, *tags)
        expected = self.run_torchrun("configured.py", *arguments)
        self.assertEqual(expected[1]["tags"], {"name": "lr-0.1", "rank": "1", "gpu": 1, "sizes": [1, 2], "price": "$5"})
        job = self.launch("--nproc-per-node 2 --no-python", *self.program("configured.py", *arguments))
        self.assertEqual(self.wait_for_reports(job), expected)

    @full_only
    def test_crashed_job_restarts_warm_in_the_same_directory(self):
        expected = self.run_torchrun("configured.py", *OVERRIDES)
        self.assertEqual([report["directory"] for report in expected], ["runs/first"] * 2)
        resumed = [report | {"first_step": 3, "is_warm": True} for report in expected]
        self.assertEqual(self.restart_warm("torch", "configured.py", *OVERRIDES, "fault=crash"), resumed)

    @full_only
    def test_hung_job_is_restarted(self):
        options = "--nproc-per-node 2 --max-restarts 1 --hang-timeout 6 --no-python"
        job = self.launch(options, *self.program("configured.py", *OVERRIDES, "fault=hang"))
        self.assertEqual([report["first_step"] for report in self.wait_for_reports(job)], [3, 3])
        self.assertRegex(job.err, r"rank 1 .*load_batch")

    def test_last_lines_show_the_exception_that_hydra_catches(self):
        job = self.launch("--nproc-per-node 2 --no-python", *self.program("configured.py", *OVERRIDES, "fault=crash"))
        last_lines = self.read_last_lines(job)
        self.assertRegex(last_lines, r"(?s)rank 1 .*RuntimeError: injected fault")
        self.assertIn("load_batch", last_lines)
