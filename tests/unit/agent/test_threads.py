"""The probe's detection of compilers, with stand-ins. ``tests/real/frameworks`` builds a real extension."""

import sys
import threading
from types import SimpleNamespace, TracebackType
from unittest import TestCase
from unittest.mock import patch

from flodl_tw.agent.rank_site.flodl_threads import ActivityMeter, find_awaited_thread, is_compiling, read_handled


def call_from(frames, callback):
    """Call ``callback`` inside stand-ins for library functions. Each is ``FILE:FUNCTION``, outermost first."""
    if not frames:
        return callback()
    file, function = frames[0].split(":")
    namespace = {"inner": lambda: call_from(frames[1:], callback)}
    exec(compile(f"def {function}(): return inner()", f"/site-packages/{file}", "exec"), namespace)
    return namespace[function]()


class CompilerTests(TestCase):
    def test_compilers_are_recognized(self):
        for frame in (
            "torch/_inductor/compile_fx.py:compile_fx",
            "torch/utils/cpp_extension.py:load_inline",
            "torch/utils/file_baton.py:wait",
            "deepspeed/ops/op_builder/builder.py:jit_load",
            "triton/compiler/compiler.py:compile",
            "triton/runtime/autotuner.py:_bench",
            "numba/core/compiler_lock.py:_acquire_compile_lock",
            "jax/_src/compiler.py:compile_or_get_cached",
            "torch/distributed/checkpoint/_async_process_executor.py:create_checkpoint_daemon_process",
        ):
            self.assertTrue(call_from([frame, "subprocess.py:run"], is_compiling), frame)

    def test_kernel_launches_and_other_locks_are_not_compilation(self):
        for frame in (
            "triton/compiler/compiler.py:runner",
            "triton/runtime/autotuner.py:run",
            "filelock/_api.py:acquire",
            "keras/trainer.py:compile",
        ):
            self.assertFalse(call_from([frame], is_compiling), frame)

    def test_compiler_in_another_thread_is_found(self):
        results = []
        thread = threading.Thread(target=lambda: results.append(is_compiling()))
        call_from(["triton/compiler/compiler.py:compile"], lambda: thread.start() or thread.join())
        self.assertEqual(results, [True])

    def test_polling_the_lock_of_a_build_is_not_activity(self):
        build = "torch/utils/cpp_extension.py:_jit_compile"
        for frames, is_active in (
            ([build, "filelock/_api.py:acquire"], False),
            ([build, "torch/utils/file_baton.py:wait"], False),
            ([build], True),
            (["filelock/_api.py:acquire"], True),
        ):
            # A new meter finds the thread at a new position.
            self.assertEqual(call_from(frames, ActivityMeter(threading.get_ident()).poll), is_active, frames)


class ExitTests(TestCase):
    def test_interpreter_shutdown_waits_for_a_thread_that_is_not_a_daemon(self):
        released, started = threading.Event(), threading.Barrier(3)
        self.addCleanup(released.set)

        def beat():
            started.wait()
            released.wait()

        def upload():
            started.wait()
            released.wait()

        threading.Thread(target=beat, daemon=True).start()
        threading.Thread(target=upload, daemon=False).start()
        started.wait()
        shutdown = SimpleNamespace(
            f_code=SimpleNamespace(co_name="_shutdown", co_filename="/threading.py"), f_back=None
        )
        main = threading.get_ident()
        with patch("sys._current_frames", return_value=sys._current_frames() | {main: shutdown}):
            self.assertIn("upload", [frame.f_code.co_name for frame in find_awaited_thread(main)])


class HandledExceptionTests(TestCase):
    def read(self, error):
        try:
            raise error
        except BaseException:
            return read_handled(threading.get_ident())

    def test_type_message_and_frames_are_read(self):
        self.assertEqual(self.read(OSError(28, "disk full"))[:4], ["OSError", "disk full", "read", __file__])

    def test_nothing_is_read_outside_a_handler_or_before_python_3_10(self):
        self.assertEqual(read_handled(threading.get_ident()), [])
        with patch.dict(vars(sys)):
            del sys._current_exceptions
            self.assertEqual(self.read(OSError()), [])

    def test_only_the_ends_of_a_long_traceback_are_formatted(self):
        traceback = None
        for line in range(1, 1001):
            traceback = TracebackType(traceback, sys._getframe(), 0, line)
        with patch("flodl_tw.agent.rank_site.flodl_threads.str", wraps=str, create=True) as convert:
            convert.__str__ = lambda _, name: name
            lines = self.read(OSError().with_traceback(traceback))[4::3]
        self.assertEqual(list(map(int, lines[:-1])), [*range(1, 65), *range(938, 1001)])
        self.assertEqual(convert.call_count, len(lines))

    def test_no_code_of_the_program_runs(self):
        calls = []
        names = ("__getattribute__", "__str__", "__repr__", "__format__", "__bool__", "__eq__", "__getitem__")
        hooks = dict.fromkeys(names, lambda *args: calls.append(1))
        text = type("Text", (str,), hooks)
        error = type("Meta", (type,), hooks)(text("Hooked"), (Exception,), hooks)(text("a"), "b")
        self.assertEqual(self.read(error)[:2], ["Hooked", "b"])
        self.assertEqual(calls, [])
