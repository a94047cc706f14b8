"""A job whose program names a checkpoint loads it in every round, until Trainer has deleted it."""

import shutil

from tests.real.resume.cases import ResumeTestCase, list_steps
from tests.support.full import full_only
from tools.tuning_env import LLAMA_FACTORY

KEEP_ALL = {"save_total_limit": None}


class NamedCheckpointTests(ResumeTestCase):
    def test_restart_continues_after_rotation_has_deleted_it(self):
        self.crash()
        result = self.launch("--max-restarts 1", checkpoint="out/checkpoint-10", faults=[["step", 21, 0, "SIGKILL"]])
        self.assertEqual((result.steps, result.warnings), ([*list_steps(11, 21), 21, 22], []), result.console)
        self.assert_undisturbed(result)

    def test_rewind_abandons_the_checkpoints_of_a_launch_with_the_same_id(self):
        self.crash()
        case = {"checkpoint": "out/checkpoint-5", "arguments": KEEP_ALL}
        self.launch("--rdzv-id same", faults=[["step", 21, 0, "SIGKILL"]], **case)
        # The first round fails before it can record anything.
        faults = [["start", 0, 0, "exit"], ["step", 11, 0, "delete-named"], ["step", 12, 0, "SIGKILL"]]
        result = self.launch("--rdzv-id same --max-restarts 2", faults=faults, **case)
        self.assertEqual(result.steps, list_steps(6, 12) + list_steps(11, 22), result.console)
        self.assertIn("up to checkpoint-20, may be deleted", *result.warnings)
        self.assert_undisturbed(result)

    def test_restart_loads_it_again_while_it_exists(self):
        self.crash()
        shutil.move(self.directory / "out", self.directory / "earlier")
        faults = [["step", 12, 0, "SIGKILL"], ["step", 16, 0, "SIGKILL"]]
        result = self.launch("--max-restarts 1", checkpoint="earlier/checkpoint-5", faults=faults)
        self.assertEqual(result.steps, list_steps(6, 12) + list_steps(6, 16), result.console)
        self.assertIn("remove resume_from_checkpoint", *result.warnings)
        result = self.launch()
        self.assertEqual(result.steps, list_steps(16, 22), result.console)
        self.assert_undisturbed(result)

    def test_requeued_job_continues_after_rotation_has_deleted_it(self):
        self.crash()
        self.variables = {"SLURM_JOB_ID": "7"}
        self.launch(checkpoint="out/checkpoint-10", faults=[["step", 16, 0, "SIGTERM"]])
        self.variables["SLURM_RESTART_COUNT"] = "1"
        result = self.launch(checkpoint="out/checkpoint-10")
        self.assertEqual(result.steps, list_steps(17, 22), result.console)
        self.assert_undisturbed(result)

    def test_program_that_resets_a_state_at_each_load_gets_no_other_checkpoint(self):
        for feature, optimizer, later_steps in (
            ("new-optimizer", "adamw_torch", []),
            ("new-optimizer", "sgd", [21, 22]),
            ("new-schedule", "sgd", []),
        ):
            self.directory = self.create_temp_dir()
            case = {"features": [feature], "arguments": {"optim": optimizer}}
            self.crash(**case)
            faults = [["step", 21, 0, "SIGKILL"]]
            result = self.launch("--max-restarts 1", checkpoint="out/checkpoint-10", faults=faults, **case)
            self.assertEqual(result.steps, list_steps(11, 21) + later_steps, result.console)

    def test_changes_are_named_but_not_refused(self):
        self.crash()
        result = self.launch(features=["searches"], arguments={"learning_rate": 0.02, "gradient_accumulation_steps": 2})
        self.assertEqual((result.status, result.steps), (0, list_steps(11, 22)), result.console)
        self.assertIn(
            "learning_rate was 0.01, and is now 0.02; global batch size was 8, and is now 16", *result.warnings
        )

    def test_mistyped_path_leaves_the_record_alone(self):
        self.crash()
        for path in ("uot/checkpoint-5", "out"):
            self.assertEqual(self.launch(checkpoint=path, arguments={"seed": 1}).status, 1)
        self.assert_undisturbed(self.launch())

    def test_launch_without_the_name_undoes_a_rewind_and_says_so(self):
        self.crash()
        self.launch(checkpoint="out/checkpoint-5", faults=[["step", 7, 0, "SIGTERM"]])
        result = self.launch()
        self.assertEqual(result.steps, list_steps(11, 22), result.console)
        self.assertIn("checkpoint-7 was written later", *result.warnings)

    def test_stop_outlasts_abandoned_checkpoints(self):
        self.crash()
        shutil.copytree(self.directory / "out/checkpoint-5", self.directory / "copy")
        self.launch()
        self.launch(checkpoint="copy", features=["bucket"], faults=[["step", 7, 0, "SIGTERM"]])
        self.assertEqual(self.list_saved(), [7, 20, 22])


@full_only
class OlderNamedCheckpointTests(NamedCheckpointTests):
    environment = LLAMA_FACTORY.directory
