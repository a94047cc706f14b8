"""Which changes between two launches ``--auto-resume`` notices."""

import json
from collections import UserDict
from enum import Enum
from types import SimpleNamespace
from unittest import TestCase

from flodl_tw.agent.rank_site.flodl_resume.rows import sample_rows
from flodl_tw.agent.rank_site.flodl_resume.settings import (
    describe_changes,
    describe_for_record,
    upgrade_settings,
)

Optimizer = Enum("Optimizer", {"ADAM": "adam", "SGD": "sgd"})
ARGUMENTS = {
    "train_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "world_size": 2,
}
VALUES = {
    "learning_rate": 0.1,
    "optim": Optimizer.ADAM,
    "loss_type": "nll",
    "bf16": False,
    "max_length": None,
    "lora_rank": 8,
    "dataloader_drop_last": False,
    "beta": float("nan"),
}
FREE = ("logging_steps", "save_steps", "eval_steps", "local_rank", "dataloader_num_workers", "run_name", "hub_token")


def describe(command="", data=(1, 2), batch=ARGUMENTS, model="base", callbacks=(), **values):
    # TrainingArguments computes the batch's values in properties.
    args = type("Arguments", (), dict(batch))()
    vars(args).update(VALUES | dict.fromkeys(FREE, 1) | values)
    config = SimpleNamespace(name_or_path=model)
    trainer = SimpleNamespace(
        args=args, model=SimpleNamespace(config=config, named_parameters=list), train_dataset=data
    )
    trainer.callback_handler = SimpleNamespace(callbacks=callbacks)
    return json.loads(json.dumps(describe_for_record(trainer, command.split())))


class SettingsTests(TestCase):
    def test_changed_argument_is_named(self):
        changes = {"learning_rate": 1.0, "optim": Optimizer.SGD, "loss_type": "dft", "bf16": True, "max_length": 9}
        for name, value in (changes | {"lora_rank": 4, "dataloader_drop_last": True}).items():
            self.assertRegex(describe_changes(describe(), describe(**{name: value})), f"^{name} was")

    def test_every_change_is_named_once(self):
        new = describe("--learning_rate 1 --dataset b", learning_rate=1, bf16=True)
        self.assertEqual(
            describe_changes(describe("--learning_rate 0.1 --dataset a"), new),
            "learning_rate was 0.1, and is now 1; bf16 was False, and is now True; "
            "the program's argument dataset has changed",
        )

    def test_harmless_changes(self):
        self.assertIsNone(describe_changes(describe(), describe(**dict.fromkeys(FREE, 2), new_in_this_version=1)))
        self.assertIsNone(describe_changes(describe(learning_rate=1), describe(learning_rate=1.0)))

    def test_only_the_global_batch_counts(self):
        halved = ARGUMENTS | {"world_size": 1}
        self.assertEqual(describe_changes(describe(), describe(batch=halved)), "global batch size was 16, and is now 8")
        self.assertIsNone(describe_changes(describe(), describe(batch=halved | {"train_batch_size": 8})))

    def test_dataset_size(self):
        self.assertEqual(describe_changes(describe(), describe(data=[1])), "dataset size was 2, and is now 1")
        self.assertIsNone(describe_changes(describe(data=iter([])), describe(data=iter([]))))

    def test_rows_of_a_list(self):
        def compare(old, new):
            return describe_changes(describe(data=old), describe(data=new))

        for old, new in (("a", "b"), (1, 2), (0.5, 0.6), ([1, 2], [1, 3]), ({"x": (1,)}, {"x": (2,)})):
            self.assertIn("rows have changed", compare([old], [new]), old)
        self.assertIn("rows have changed", compare([UserDict(x=1)], [UserDict(x=2)]))
        for old, new in ((0.5, 0.500001), (object(), object()), ({"x": 1, "y": 2}, {"y": 2, "x": 1})):
            self.assertIsNone(compare([old], [new]), old)

    def test_folds_of_a_long_list_differ(self):
        rows = list(range(10_000))
        checksums = {sample_rows(rows[:start] + rows[start + 1000 :]) for start in range(0, 10_000, 1000)}
        self.assertEqual(len(checksums), 10)

    def test_programs_own_reads_are_never_called(self):
        calls = []
        reads = dict.fromkeys(("__getitem__", "__iter__", "items", "keys"), lambda *args: calls.append(args))
        for base in (list, dict, UserDict, object):
            value = type("Own", (base,), reads)()
            self.assertIsNone(sample_rows(value))
            self.assertIsNotNone(sample_rows([value]))
        self.assertEqual(calls, [])

    def test_list_that_cannot_be_read_counts_as_equal(self):
        rows = []
        rows.append(rows)
        self.assertIsNone(describe_changes(describe(data=[1]), describe(data=rows)))

    def test_callbacks_count_unless_they_only_report(self):
        def create(name, module="__main__", base=object, **values):
            callback = type(name, (base,), {"__module__": module})()
            vars(callback).update(values)
            return callback

        progress = create("ProgressCallback", "transformers.trainer_callback")
        reporters = [progress, create("Bar", base=type(progress)), create("Wandb", "transformers.integrations.utils")]
        old = describe(callbacks=[create("Timer", start=1), create("Stop", early_stopping_patience=1)])
        same = [create("Stop", early_stopping_patience=1), create("Timer", start=2), *reporters]
        self.assertIsNone(describe_changes(old, describe(callbacks=same)))
        for callbacks in (same[:1], [*same, create("Reset")], [create("Stop", early_stopping_patience=2), same[1]]):
            self.assertRegex(describe_changes(old, describe(callbacks=callbacks)), "^the set of callbacks was Stop")

    def test_dictionary_of_datasets_is_not_sliced(self):
        data = type("DatasetDict", (dict,), {"cache_files": {}})(first=[], second=[])
        self.assertEqual(describe(data=data)["dataset size"], 2)
        self.assertIsNone(sample_rows(data))

    def test_command_line(self):
        old = describe("a.yaml --dataset x y --packing lr=1 --run_name monday --save-steps=5")
        self.assertIsNone(describe_changes(old, describe("a.yaml --packing lr=1 --run-name tuesday --dataset=x y")))
        for command, name in (
            ("a.yaml --dataset x z --packing lr=1", "argument dataset has"),
            ("a.yaml --dataset x y lr=1", "argument packing has"),
            ("a.yaml --dataset x y --packing lr=2", "argument lr has"),
            ("b.yaml --dataset x y --packing lr=1", "arguments have"),
        ):
            self.assertIn(name, describe_changes(old, describe(command)))

    def test_word_that_only_resembles_or_follows_a_harmless_option(self):
        for start in ("--model_checkpoint", "--do_lower_case", "--log_target", "--run_name a", "--run_name a -m"):
            self.assertIsNotNone(describe_changes(describe(f"{start} x"), describe(f"{start} y")), start)

    def test_exactly_three_arguments_may_hold_the_job_id(self):
        for name in ("job_id", "wandb-run-name", "cache_dir"):
            self.assertIsNone(describe_changes(describe(f"--{name} 1", job_id=1), describe(f"--{name} 2", job_id=2)))
            self.assertIsNotNone(describe_changes(describe(f"--{name} 1 a.yaml"), describe(f"--{name} 1 b.yaml")))
        for name in ("data_cache_dir", "job_ids", "base_job_id"):
            self.assertIsNotNone(describe_changes(describe(f"--{name} 1"), describe(f"--{name} 2")), name)

    def test_commands_that_0_9_0_has_recorded(self):
        before = {"argument ": 147625989, "argument job_id": 1588760267, "argument model.cache_dir": 569981060}
        after = {"argument job_id": 4030203618}
        for old, command, is_changed in (
            (before, "a.yaml --job_id 1 model.cache_dir=x", False),
            (before, "a.yaml --job_id 2", False),
            (before, "b.yaml --job_id 1 model.cache_dir=x", True),
            (after, "--job_id 1 a.yaml", False),
            (after, "--job_id 1 b.yaml", True),
        ):
            change = describe_changes(upgrade_settings(old, command.split()), describe(command))
            self.assertEqual(bool(change), is_changed, command)

    def test_only_vllm_settings_that_change_the_loss_are_compared(self):
        old = describe(vllm_server_timeout=1, vllm_importance_sampling_mode="a")
        new = describe(vllm_server_timeout=2, vllm_importance_sampling_mode="b")
        self.assertEqual(describe_changes(old, new), "vllm_importance_sampling_mode was a, and is now b")

    def test_remedy_for_a_stream_is_no_change(self):
        new = describe("--ignore_data_skip true", ignore_data_skip=True)
        self.assertIsNone(describe_changes(describe(ignore_data_skip=False), new))

    def test_models_with_the_same_last_name_differ(self):
        change = describe_changes(describe(model="a/final/"), describe(model="b/final"))
        self.assertEqual(change, "model was a/final, and is now b/final")

    def test_record_holds_no_secret(self):
        command = "--token hunter2 key=hunter2 hunter2 --key hunter2= hunter2=="
        self.assertNotIn("hunter2", json.dumps(describe(command, password="hunter2")))
