"""Call paths, and the frames that are chosen from them."""

import unittest

from flodl_tw.core.diagnosis.call_paths import MAX_PATH_BYTES, build_path, describe_path, identify_path
from flodl_tw.core.frames import GAP, StackFrame, cut_at_quote, fit_frame, limit_frames, select_frame
from flodl_tw.core.json_fields import encode_json
from tests.support.frames import format_path, parse_path

PACKAGES = "/env/lib/python3.11/site-packages"


def make_path(names):
    return tuple(StackFrame("f", f"{name}.py", 1, "f()") for name in names.split())


def describe(names, location, *others, max_frames=3, **options):
    path = make_path(names)
    details = describe_path(path, *make_path(location), [path, *map(make_path, others)], max_frames, **options)
    return [f"{detail.label} {detail.text.partition('.py')[0]}" for detail in details]


class FrameTests(unittest.TestCase):
    def test_deep_stack_keeps_both_ends(self):
        frames = [StackFrame("f", f"{PACKAGES}/a.py", line) for line in range(500)] + [StackFrame("main", "a.py", 1)]
        kept = limit_frames(frames)
        self.assertEqual(kept, (*frames[:64], GAP, *frames[-32:]))
        self.assertEqual(limit_frames(kept), kept)
        self.assertEqual(select_frame(kept), frames[-1])
        self.assertEqual(str(GAP), "<frames omitted>")

    def test_long_frame_is_shortened_to_its_limit(self):
        for frame in (
            StackFrame("", "x" * 200, 0),
            StackFrame("f", "a.py", 1, "x" * 200, is_changed=True),
            StackFrame("f" * 200, "a" * 200, 1, "g()"),
        ):
            self.assertEqual(len(str(fit_frame(frame, 100))), 100)

    def test_line_of_changed_file_is_marked(self):
        frame = StackFrame("f", "a.py", 1, "g()", is_changed=True)
        self.assertEqual(str(frame), "a.py:1 in f: g() [file has changed]")
        self.assertIs(frame.to_json()["is_changed"], True)
        self.assertNotIn("is_changed", StackFrame("f", "a.py", 1).to_json())

    def test_only_simple_subscripts_do_not_end_a_line(self):
        for code, expected in {
            'metrics["loss"] = dist.barrier()': "metrics[…] = dist.barrier()",
            "a['x']['val/y'] = login('hunter2', 3)": "a[…][…] = login(…",
            """login('a["b"] hunter2')""": "login(…",
            'a["] hunter2 b["]': "a[…",
            'a["x\\"] hunter2"]': "a[…",
        }.items():
            self.assertEqual(cut_at_quote(code), expected)
            self.assertEqual(cut_at_quote(expected), expected)


class BuildPathTests(unittest.TestCase):
    def test_path_omits_torch_directories_and_literals(self):
        frames = [
            StackFrame("barrier", f"{PACKAGES}/torch/distributed/distributed_c10d.py", 9),
            StackFrame("train", f"{PACKAGES}/transformers/trainer.py", 5, "sync()"),
            StackFrame("main", "/home/ann/cli.py", 2, "train('hunter2')", is_changed=True),
        ]
        expected = ("cli.py:2 in main: train(… [file has changed]", "transformers/trainer.py:5 in train: sync()")
        self.assertEqual(format_path(build_path(frames)), expected)
        self.assertEqual(build_path(frames[:1]), ())

    def test_long_path_loses_source_lines_before_frames(self):
        path = build_path([StackFrame("f", "a.py", line, "x" * 200) for line in range(60)])
        self.assertEqual(len(path), 60)
        self.assertEqual([bool(path[index].code) for index in (0, 30, -1)], [True, False, True])

    def test_longest_path_keeps_its_ends_and_location(self):
        frames = [StackFrame("é" * 200, f"{PACKAGES}/a.py", line) for line in range(97)]
        frames[48] = StackFrame("step", "train.py", 1)
        path = build_path(frames)
        self.assertLessEqual(len(encode_json(path).encode()), MAX_PATH_BYTES)
        self.assertLessEqual({"a.py:0", "train.py:1", "a.py:96"}, {f"{frame.file}:{frame.line}" for frame in path})

    def test_long_path_of_own_frames_keeps_the_innermost_line_of_a_library(self):
        own = [StackFrame("f" * 60, "a.py", line) for line in range(90)]
        path = build_path([StackFrame("acquire", f"{PACKAGES}/filelock/_api.py", 5), *own])
        self.assertEqual(str(path[-1]), "filelock/_api.py:5 in acquire")


class DescribePathTests(unittest.TestCase):
    def test_paths_that_part_at_their_locations_need_no_callers(self):
        self.assertEqual(describe("main fit a", "a", "main fit b"), [])

    def test_fork_and_nearest_callers_are_shown(self):
        found = describe("main train a b c reduce", "reduce", "main validate reduce")
        self.assertEqual(found, ["called from c", "called from b", "called from … train"])

    def test_repeated_frame_is_shown_once(self):
        found = describe("a b layer layer layer reduce", "reduce", "x reduce")
        self.assertEqual(found, ["called from layer", "called from b", "called from a"])

    def test_innermost_fork_is_preferred(self):
        found = describe("main a b c reduce", "reduce", "main x reduce", "main a y c reduce", max_frames=1)
        self.assertEqual(found, ["called from … b"])

    def test_fork_in_installed_package_is_shown(self):
        found = describe("main p/loop p/evaluate p/a p/b p/gather", "main", "main p/loop p/step")
        self.assertEqual(found, ["inside … p/evaluate", "inside a.f > b.f", "inside p/gather"])

    def test_rank_that_is_stuck_in_a_library_shows_its_innermost_line(self):
        for others in ((), ("main load",), ("main barrier",), ("other load",), ("a", "main b", "main fit c")):
            for max_frames in (1, 2, 3):
                found = describe("main fit load p/load p/build q/lock", "load", *others, max_frames=max_frames)
                self.assertRegex("\n".join(found), "inside (… )?q/lock", (others, max_frames))
                self.assertLessEqual(len(found), max_frames)

    def test_innermost_line_precedes_all_but_one_fork_in_the_library(self):
        others = ("main p/x", "main p/a p/x", "main p/a p/b p/x")
        found = describe("main p/a p/b p/c q/lock", "main", *others, max_frames=2)
        self.assertEqual(found, ["inside … p/c", "inside q/lock"])

    def test_rank_that_waits_in_a_collective_omits_the_library_if_paths_part_outside_it(self):
        found = describe("main fit sync p/gather", "sync", "main load", is_waiting=True)
        self.assertEqual(found, ["called from fit"])

    def test_location_may_be_installed(self):
        self.assertEqual(describe("p/a p/reduce", "reduce", "p/b p/reduce"), ["called from p/a"])

    def test_path_may_extend_another(self):
        self.assertEqual(describe("main a b", "b", "main"), ["called from a"])
        self.assertEqual(describe("main", "main", "main a b"), [])

    def test_unknown_paths_and_source_lines_make_no_fork(self):
        path = make_path("main step")
        self.assertEqual(describe_path(path, path[1], [(), parse_path("main.py:1 in f", "step.py:1 in f")], 3), [])
        self.assertEqual(describe("", "step", "main step"), [])

    def test_shared_path_has_context_only_in_a_helper_or_package(self):
        self.assertEqual(describe("main step", "step"), [])
        self.assertEqual(describe("main main", "main", is_collective=True), [])
        self.assertEqual(describe("main step utils utils", "utils", is_collective=True), ["called from step"])
        self.assertEqual(describe("main p/loop p/step", "main"), ["inside … p/step"])

    def test_recursion_does_not_repeat_the_location(self):
        self.assertEqual(describe("a deep deep deep", "deep", "b"), ["called from a"])

    def test_gap_in_a_deep_stack_is_marked(self):
        path = build_path([StackFrame("f", "utils.py", 1), GAP, StackFrame("main", "train.py", 2)])
        (detail,) = describe_path(path, path[-1], [], 3, is_collective=True)
        self.assertEqual((detail.label, detail.text), ("called from …", "train.py:2 in main"))

    def test_own_frame_at_the_fork_of_long_paths_is_shown(self):
        trainer = [StackFrame("f" * 80, f"{PACKAGES}/a.py", line) for line in range(60)]
        paths = [
            build_path([StackFrame("f", "utils.py", 1), *trainer[:30], StackFrame(name, "model.py", 1), *trainer[30:]])
            for name in ("step", "validate" * 30)
        ]
        for path in paths:
            (detail,) = describe_path(path, path[-1], paths, 1)
            self.assertRegex(f"{detail.label} {detail.text}", "^called from … model.py:1")

    def test_files_of_one_name_differ_by_their_code_and_not_by_their_root(self):
        train, moved, evaluate = (
            build_path([StackFrame("f", "utils.py", 1), StackFrame("step", f"{directory}/loop.py", 7, code)])
            for directory, code in (("/a/train", "f(loss)"), ("/b/train", "f(loss)"), ("/a/eval", "f(score)"))
        )
        self.assertEqual(identify_path(train), identify_path(moved))
        self.assertNotEqual(identify_path(train), identify_path(evaluate))
        (detail,) = describe_path(evaluate, evaluate[-1], [train], 3)
        self.assertEqual(detail.text, "loop.py:7 in step: f(score)")
