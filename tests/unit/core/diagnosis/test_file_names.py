"""Files with the same name are shown with the directories that tell them apart."""

import json
from dataclasses import asdict

from flodl_tw.agent.round.rank_location import build_location, omit_sent_path
from flodl_tw.core.diagnosis.attribution import describe_error
from flodl_tw.core.diagnosis.child_errors import explain_broken_pipe
from flodl_tw.core.diagnosis.failure_text import format_cause
from flodl_tw.core.diagnosis.stderr import parse_stderr_tail
from flodl_tw.core.frames import Origin, StackFrame
from flodl_tw.core.wire.rank_errors import RankError, decode_report, encode_report
from flodl_tw.core.wire.stacks import RankStack
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld

BARRIER = StackFrame("barrier", "/site-packages/torch/distributed/distributed_c10d.py", 1)
SCRIPT = StackFrame("main", "/job/scripts/train.py", 5, "fit()")
FIT = StackFrame("fit", "/job/olmo/train.py", 20, "save()")
SAVE = StackFrame("save", "/job/olmo/train.py", 30, "sync()")
SYNC = StackFrame("sync", "/job/olmo/util.py", 9, "dist.barrier()")


def make_stack(*frames, **fields):
    return RankStack(0, "probe", (BARRIER, *reversed(frames)), **fields)


def format_traceback(*frames, error="ValueError: bad"):
    lines = [f'  File "{frame.file}", line {frame.line}, in {frame.function}\n    {frame.code}\n' for frame in frames]
    return f"Traceback (most recent call last):\n{''.join(lines)}{error}\n".encode()


def collapse(lines):
    return [" ".join(line.split()) for line in lines]


class StallTests(InMemoryTestCase):
    def describe(self, *stacks):
        sent = set()
        locations = [build_location(0, stack._replace(rank=rank)) for rank, stack in enumerate(stacks)]
        world = ReportingWorld()
        world.details = {each.rank: asdict(omit_sent_path(each, sent)) for each in locations}
        return collapse(world.train().report(3, 3, 3, secs=63).fetch()["progress"]["stall"]["lines"][1:])

    def test_file_has_one_name_although_only_one_rank_is_in_its_namesake(self):
        waiting = make_stack(SCRIPT._replace(line=6, code="sync()"), SYNC)
        expected = [
            "rank 0 on h0 waits at util.py:9 in sync: dist.barrier()",
            "called from olmo/train.py:30 in save: sync()",
            "called from olmo/train.py:20 in fit: save()",
            "called from scripts/train.py:5 in main: fit()",
            "ranks 1-2 on h1, h2 wait at util.py:9 in sync: dist.barrier()",
            "called from scripts/train.py:6 in main: sync()",
        ]
        self.assertEqual(self.describe(make_stack(SCRIPT, FIT, SAVE, SYNC), waiting, waiting)[:6], expected)

    def test_files_of_different_ranks_get_the_shortest_suffix(self):
        files = ("/job/a/io/util.py", "/job/b/io/util.py", "/job/olmo/util.py")
        lines = self.describe(*(make_stack(SCRIPT, SYNC._replace(file=file)) for file in files))
        places = [line.split(" at ")[1].split(":")[0] for line in lines if " at " in line]
        self.assertEqual(places, ["a/io/util.py", "b/io/util.py", "olmo/util.py"])

    def test_copies_on_different_hosts_do_not_collide(self):
        stacks = [make_stack(*(each._replace(file=f"/{host}{each.file}") for each in (SCRIPT, SYNC))) for host in "abc"]
        self.assertEqual(self.describe(*stacks)[0], "ranks 0-2 wait at util.py:9 in sync: dist.barrier()")

    def test_name_never_includes_the_directory_of_a_hosts_copy(self):
        stacks = [
            make_stack(SCRIPT._replace(file=f"/{host}/train.py"), SAVE._replace(file=f"/{host}/olmo/train.py"))
            for host in "abc"
        ]
        lines = self.describe(*stacks)
        self.assertEqual(lines[0], "ranks 0-2 wait at olmo/train.py:30 in save: sync()")
        self.assertNotRegex("\n".join(lines), "[abc]/train.py")

    def test_awaited_thread_and_handled_exception_count_too(self):
        origin = Origin("OSError", "train.py", 2)
        stack = make_stack(SCRIPT, awaited="thread", awaited_frames=(FIT,), handled=origin, handled_file="/x/train.py")
        place, handled = self.describe(stack, stack, stack)
        self.assertRegex(place, r" at scripts/train.py:5 .* at olmo/train.py:20 ")
        self.assertEqual(handled, "while handling OSError from x/train.py:2")
        self.assertEqual(
            str(RankStack.from_json(json.loads(json.dumps(stack.to_json()))).handled), "OSError from x/train.py:2"
        )


class CrashTests(InMemoryTestCase):
    def describe(self, stderr):
        _, error = decode_report(encode_report(0, parse_stderr_tail(stderr)))
        return collapse(format_cause(describe_error("a", 0, error))[2:])

    def test_callers_keep_their_own_lines(self):
        expected = [
            "called from util.py:9 in sync: dist.barrier()",
            "called from olmo/train.py:30 in save: sync()",
            "called from olmo/train.py:20 in fit: save()",
            "called from scripts/train.py:5 in main: fit()",
            "ValueError: bad",
        ]
        self.assertEqual(self.describe(format_traceback(SCRIPT, FIT, SAVE, SYNC, SYNC._replace(line=3))), expected)

    def test_origin_of_a_handled_exception(self):
        context = b"During handling of the above exception, another exception occurred:\n"
        stderr = format_traceback(SCRIPT, FIT, error="OSError: full") + context + format_traceback(SCRIPT)
        self.assertIn("OSError from olmo/train.py:20", self.describe(stderr)[-1])

    def test_line_of_a_child_process(self):
        stderr = b"Process Process-1:\n" + format_traceback(FIT)
        error = explain_broken_pipe(RankError("EOFError", "", SCRIPT), stderr, len(stderr))
        self.assertIn("at olmo/train.py:20 ", error.message)
