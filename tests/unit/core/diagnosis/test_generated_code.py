"""Generated code is never shown as the user's line, although a ``python -c`` program has the same file name."""

from unittest import TestCase

from flodl_tw.core.diagnosis.call_paths import build_path
from flodl_tw.core.diagnosis.stderr import parse_stderr_tail, read_traceback_file
from flodl_tw.core.diagnosis.traceback_text import locate
from flodl_tw.core.frames import StackFrame, omit_infrastructure, select_frame
from tests.support.frames import format_path

LIB = "/env/lib/python3.11"
SCRIPT = StackFrame("<module>", "train.py", 7)
COMMAND = StackFrame("<module>", "<string>", 5)
COMMAND_FUNCTION = StackFrame("work", "<string>", 3)
THREAD = StackFrame("run", f"{LIB}/threading.py", 982)
TRAINER = StackFrame("fit", f"{LIB}/site-packages/acme/loop.py", 20)
TORCH = StackFrame("_call_impl", f"{LIB}/site-packages/torch/nn/modules/module.py", 1)
INIT = StackFrame("__init__", "<string>", 117)
POST_INIT = StackFrame("__post_init__", f"{LIB}/site-packages/acme/args.py", 9)
EXECUTED = StackFrame("<module>", "<string>", 1)

# All stacks here start with the outermost call.
RECOGNIZABLE = {
    "dataclass": [INIT, POST_INIT],
    "default factory": [INIT, POST_INIT._replace(function="<lambda>")],
    "frozen dataclass": [StackFrame("__setattr__", "<string>", 4)],
    "ordered dataclass": [StackFrame("__lt__", "<string>", 4)],
    "attrs": [StackFrame("__init__", "<attrs generated init acme.Args>", 4)],
    "proxy": [StackFrame("pop", "<string>", 2), StackFrame("_callmethod", f"{LIB}/multiprocessing/managers.py", 8)],
    "eval": [EXECUTED],
    "torch.fx": [TORCH, StackFrame("forward", "<eval_with_key>.0", 6)],
    "profiled torch.fx": [TORCH, StackFrame("forward", "fx_generated__c5a1.py", 6)],
}
FROM_EXEC = {"program": [EXECUTED._replace(line=9)], "function from exec": [EXECUTED, StackFrame("f", "<string>", 2)]}
GENERATED = {
    **RECOGNIZABLE,
    **FROM_EXEC,
    "namedtuple": [StackFrame("<lambda>", "<string>", 1)],
}


def select(*stack):
    return select_frame(stack[::-1])


def format_traceback(stack, error):
    lines = [f'  File "{frame.file}", line {frame.line}, in {frame.function}\n' for frame in stack]
    return f"Traceback (most recent call last):\n{''.join(lines)}{error}\n"


def read_both(text):
    return read_traceback_file(f"\n{text}".encode()), parse_stderr_tail(text.encode())


class PlaceTests(TestCase):
    def test_script_is_located_at_its_call_of_generated_code(self):
        for name, inner in GENERATED.items():
            for outer in ([SCRIPT], [SCRIPT, TRAINER], [THREAD, SCRIPT]):
                self.assertEqual(select(*outer, *inner), SCRIPT, name)

    def test_installed_program_is_located_in_its_own_files(self):
        for name, inner in GENERATED.items():
            self.assertIn("/acme/", select(TRAINER, *inner).file, name)

    def test_command_is_located_at_its_call_of_generated_code(self):
        for name, inner in RECOGNIZABLE.items():
            self.assertEqual(select(COMMAND, *inner), COMMAND, name)
            self.assertEqual(select(COMMAND, SCRIPT, *inner), SCRIPT, name)
            self.assertEqual(select(THREAD, COMMAND_FUNCTION, *inner), COMMAND_FUNCTION, name)

    def test_functions_of_a_command_keep_their_place(self):
        for own in (COMMAND_FUNCTION, StackFrame("__init__", "<string>", 2)):
            for outer in ([COMMAND], [THREAD], [COMMAND, TRAINER, TORCH], [COMMAND, SCRIPT]):
                self.assertEqual(select(*outer, own), own)
                self.assertEqual(select(*outer, own, TRAINER), own)

    def test_code_that_a_command_executes_may_be_its_program(self):
        profiler = StackFrame("run", f"{LIB}/cProfile.py", 1)
        for name, inner in FROM_EXEC.items():
            self.assertEqual(select(COMMAND, *inner), inner[-1], name)
            self.assertEqual(select(COMMAND, profiler, *inner), inner[-1], name)
            self.assertEqual(select(COMMAND, SCRIPT, COMMAND_FUNCTION, *inner), inner[-1], name)
            self.assertEqual(select(COMMAND, SCRIPT, *inner), SCRIPT, name)
            self.assertEqual(select(COMMAND, TRAINER, *inner), COMMAND, name)

    def test_torch_module_of_a_command_is_not_a_dataclass(self):
        own = StackFrame("__init__", "<string>", 4)
        self.assertEqual(select(COMMAND, own, TORCH._replace(function="__setattr__")), own)

    def test_child_of_multiprocessing_is_not_a_command(self):
        for name in ("spawn", "forkserver"):
            child = [EXECUTED, StackFrame("main", f"{LIB}/multiprocessing/{name}.py", 1)]
            self.assertEqual(select(*child, TRAINER, COMMAND_FUNCTION), TRAINER)
            self.assertEqual(format_path(build_path([*child, SCRIPT][::-1])), (str(SCRIPT),))

    def test_omitting_twice_changes_nothing(self):
        for inner in GENERATED.values():
            for outer in ([SCRIPT], [COMMAND, TRAINER, COMMAND_FUNCTION], [THREAD, COMMAND_FUNCTION], [TRAINER]):
                once = omit_infrastructure([*outer, *inner][::-1])
                self.assertEqual(omit_infrastructure(once), once)


class PathTests(TestCase):
    def test_hang_path_omits_generated_code(self):
        generated = StackFrame("wrapper", "<string>", 2)
        self.assertEqual(
            format_path(build_path([POST_INIT, generated, SCRIPT])), (str(SCRIPT), "acme/args.py:9 in __post_init__")
        )
        self.assertEqual(format_path(build_path([COMMAND_FUNCTION, COMMAND])), (str(COMMAND), str(COMMAND_FUNCTION)))

    def test_callers_omit_generated_code(self):
        own = StackFrame("__post_init__", "config.py", 4)
        self.assertEqual(format_path(locate([own, INIT, SCRIPT]).path.callers), (str(SCRIPT),))


class TracebackTests(TestCase):
    def test_error_in_a_dataclass(self):
        for error in read_both(format_traceback([SCRIPT, INIT, POST_INIT], "ValueError: bad")):
            self.assertEqual(error.line, str(SCRIPT))

    def test_cause_at_the_top_level_of_a_command_keeps_its_place(self):
        cause = format_traceback([COMMAND], "KeyError: 1")
        link = "\nThe above exception was the direct cause of the following exception:\n\n"
        for error in read_both(cause + link + format_traceback([COMMAND._replace(line=7)], "ValueError: bad")):
            self.assertEqual(error.line, str(COMMAND))

    def test_handled_exception_is_not_located_in_generated_code(self):
        link = "\nDuring handling of the above exception, another exception occurred:\n\n"
        for handled, stack, expected in (
            ([SCRIPT, INIT, POST_INIT], [SCRIPT._replace(line=9)], "KeyError from train.py:7"),
            ([EXECUTED], [SCRIPT, EXECUTED._replace(line=4)], "KeyError"),
            ([COMMAND, COMMAND_FUNCTION], [COMMAND._replace(line=7)], "KeyError from <string>:3"),
        ):
            text = format_traceback(handled, "KeyError: 1") + link + format_traceback(stack, "ValueError: bad")
            for error in read_both(text):
                self.assertEqual(format_path(error.path.handled), (expected,))
