"""``examples/ddp.py`` under ``train.sbatch``, with real DDP."""

import shutil

from tests.real.slurm.cases import SlurmTestCase
from tests.support.full import full_only
from tests.support.repository import ROOT


class DdpTests(SlurmTestCase):
    def setUp(self):
        super().setUp()
        shutil.copy(ROOT / "examples/ddp.py", self.home)
        self.python = self.use_torch()
        self.program = f"{self.python} paced_ddp.py --checkpoint . --workers 1 --max-step-secs 15"

    def find_steps(self, **fields):
        return [event["step"] for event in self.find_events("step", rank=0, **fields)]

    def assert_right_weights(self, steps_with_three_ranks):
        difference = float(self.shell(f"{self.python} compare_weights.py {steps_with_three_ranks}"))
        print(f"largest weight difference: {difference}")
        self.assertLess(difference, 1e-4)

    def test_no_step_is_lost_to_a_preemption_or_the_time_limit(self):
        self.submit_template("-N2", self.program)
        self.wait_for_events(2, "step", step=21)
        self.preempt()
        self.resume_after_requeue()
        self.wait_for_events(4, "step", requeues=1)
        self.shell(f"scontrol update job {self.job} timelimit=3")
        self.resume_after_requeue()
        self.touch("finish")
        self.skip_delay_of_extra_run(2)
        self.assert_completes(2)
        self.assertEqual(self.find_steps(), list(range(1, 16 * 32 + 1)))
        self.assertEqual(self.query_job()["Restarts"], "3" if self.has_extra_run() else "2")
        self.assert_right_weights(0)

    def test_survivors_resume_after_a_node_dies(self):
        self.cluster.environ["FLODL_TW_MIN_NODES"] = "2"
        self.submit_template("-N3", self.program)
        self.wait_for_events(3, "step", step=21)
        self.cluster.crash("node2")
        self.wait_for_events(2, "step", round=1)
        self.cluster.mark_down("node2")
        self.assert_completes(2)
        checkpoint = self.find_steps(round=1)[0] - 1
        self.assertGreaterEqual(checkpoint, 20)
        self.assertEqual(self.query_job()["Restarts"], "0")
        self.assert_right_weights(checkpoint)

    @full_only
    def test_scancel_saves_despite_data_loader_workers(self):
        self.submit_template("-N2", self.program)
        self.wait_for_events(2, "step", step=21)
        self.shell(f"scancel {self.job}")
        self.assert_ends("CANCELLED")
        self.assertIn(f"saved step {self.find_steps()[-1]} ", self.read("out"))
        self.assert_right_weights(0)
