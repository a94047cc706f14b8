"""DeepSpeed's ZeRO-2 trains as it does under torchrun and under its own launcher. See docs/frameworks.md."""

import re
import shlex

from tests.real.frameworks.cases import PROGRAMS, ExtendedTestCase
from tests.support.full import full_only
from tests.support.ports import free_port
from tests.support.repository import ROOT


class DeepSpeedTests(ExtendedTestCase):
    def test_crashed_job_resumes_and_reaches_torchruns_weights(self):
        expected = [report | {"first_step": 3, "is_warm": True} for report in self.run_torchrun("zero.py")]
        self.assertEqual(self.restart_warm("deepspeed", "zero.py", "--fault=crash"), expected)

    @full_only
    def test_documented_translation_matches_the_deepspeed_command(self):
        # DeepSpeed puts --local_rank right after the program, so the forked rank needs a wrapper.
        rank = self.directory / "rank"
        rank.write_text(f'#!/bin/sh\nexec {shlex.join(self.program("zero.py"))} "$@"\n')
        rank.chmod(0o700)
        options = f"--num_gpus 2 --master_port {free_port()} --no_python {rank}"
        expected = self.run_original(self.environment / "bin" / "deepspeed", *options.split())
        self.assertEqual([report["local_rank"] for report in expected], [0, 1])

        snippet = re.search(r"```python\n([^`]*CROSS_RANK[^`]*)```", (ROOT / "docs/frameworks.md").read_text())[1]
        script = self.directory / "train.py"
        script.write_text(f"import os\n{snippet}{(PROGRAMS / 'zero.py').read_text()}")
        job = self.launch("--nproc-per-node 2 --no-python", *self.program(script, "--local_rank=${local_rank}"))
        self.assertEqual(self.wait_for_reports(job), expected)

    @full_only
    def test_last_lines_show_the_crash_or_the_hang(self):
        crashed, hung = (
            self.launch(f"--nproc-per-node 2 {option} --no-python", *self.program("zero.py", f"--fault={fault}"))
            for fault, option in (("crash", ""), ("hang", "--hang-timeout 10"))
        )
        self.assertRegex(self.read_last_lines(crashed), r"(?s)rank 1 .*RuntimeError: injected fault")
        self.assertRegex(self.read_last_lines(hung), r"(?s)^rank 1 .*load_batch")
