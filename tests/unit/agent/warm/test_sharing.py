"""Which module names and variables pass between hosts."""

from unittest import TestCase

from flodl_tw.agent.warm.sharing import format_imports, parse_imports
from flodl_tw.core.wire.imports import MAX_IMPORTS_CHARS

REQUESTED = ("torch", "torch._dynamo", "scipy")


class SharingTests(TestCase):
    def test_frameworks_and_known_settings_arrive_in_order(self):
        changes = {"torch": {"OMP_NUM_THREADS": "4"}, "transformers": {}, "transformers.trainer": {}, "scipy": {}}
        received = parse_imports(format_imports(changes, REQUESTED), REQUESTED)
        self.assertEqual(list(received.items()), list(changes.items()))

    def test_other_variables_and_values_are_not_sent(self):
        variables = {"HF_TOKEN": "1", "OMP_NUM_THREADS": "123456", "TOKENIZERS_PARALLELISM": None}
        self.assertEqual(format_imports({"timm": variables}, REQUESTED), "timm")

    def test_only_frameworks_and_requested_modules_are_accepted(self):
        names = "os,antigravity,,.timm,timm.,timm..x,timmy,torch.hub,scipy.io,timm.é,timm.a:b,scipy,peft"
        self.assertEqual(list(parse_imports(names, REQUESTED)), ["scipy", "peft"])

    def test_programs_inside_a_framework_are_not_accepted(self):
        names = "trl.__main__,accelerate.commands.launch,accelerate.test_utils.x,transformers.models.t5.convert_t5"
        self.assertEqual(parse_imports(f"{names},trl.scripts.sft,trl.trainer", REQUESTED), {"trl.trainer": {}})

    def test_list_ends_at_a_variable_that_is_not_allowed(self):
        for assignment in ("LD_PRELOAD=x.so", "PYTHONPATH=.", "OMP_NUM_THREADS=x", "OMP_NUM_THREADS", "="):
            self.assertEqual(parse_imports(f"timm,peft {assignment},trl", REQUESTED), {"timm": {}}, assignment)

    def test_list_of_only_the_requested_modules_adds_nothing(self):
        self.assertEqual(parse_imports("torch,torch._dynamo", REQUESTED), {})

    def test_long_list_is_cut_between_modules(self):
        changes = {f"transformers.models.m{number}": {} for number in range(200)}
        text = format_imports(changes, REQUESTED)
        self.assertIn(len(text), range(MAX_IMPORTS_CHARS - 30, MAX_IMPORTS_CHARS + 1))
        self.assertEqual(text.split(","), list(changes)[: text.count(",") + 1])
