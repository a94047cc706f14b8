"""The command lines in the list of jobs."""

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.cli.job_labels import label_commands, label_differences

LONG = "--model meta-llama/Llama-3.1-70B --data /datasets/fineweb/sample --batch-size 32"


def label(*lines):
    return label_commands([("t.py", ["flodl-tw", "launch", *line.split()]) for line in lines])


class LabelTests(SynchronousTestCase):
    def test_short_arguments_are_whole(self):
        self.assertEqual(label("--nnodes 2 src/t.py --lr 1", "t.py"), ["t.py --lr 1", "t.py"])

    def test_difference_at_the_end_is_shown_with_its_option(self):
        head = "t.py --model meta-llama/Llama-3.1-70B…"
        self.assertEqual(label(f"t.py {LONG}", f"t.py {LONG}"), [head, head])
        self.assertEqual(
            label(f"t.py {LONG} --seed 10", f"t.py {LONG} --seed 11", "t.py --help"),
            [f"{head} --seed 10", f"{head} --seed 11", "t.py --help"],
        )

    def test_short_label_has_the_launchers_options_in_parentheses(self):
        lines = ("--nnodes 2 --no-probe t.py --lr 1 --fast", "t.py --nnodes 2 --fast")
        self.assertEqual(
            label_differences([("t.py", ["flodl-tw", "launch", *line.split()]) for line in lines]),
            ["t.py --lr 1 (--nnodes 2 --no-probe) …", "t.py --nnodes 2 …"],
        )

    def test_options_are_shown_if_nothing_else_differs(self):
        self.assertEqual(
            label("--nnodes 2 t.py a", "t.py a", "old/t.py a"), ["t.py a (--nnodes 2)", "t.py a", "t.py a (old/t.py)"]
        )

    def test_runs_of_a_sweep_have_distinct_short_labels(self):
        ends = ("", "1", "2", " --resume")
        lines = [f"t.py {LONG} --lr {rate} {LONG} --out {'x' * 500}{end}" for rate in range(20) for end in ends]
        labels = label(*lines)
        self.assertEqual(len(set(labels)), len(lines))
        self.assertLess(max(map(len, labels)), 110)

    def test_arguments_are_escaped(self):
        self.assertEqual(label("t.py \x1b[2J"), [r"t.py '\x1b[2J'"])

    def test_missing_command(self):
        self.assertEqual(label_commands([(None, ()), ("t.py", ())]), ["-", "t.py"])
