"""What the probe concludes from stacks, with stand-ins. ``tests/real/frameworks`` builds a real extension."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType
from unittest import TestCase, skipIf
from unittest.mock import patch

from flodl_tw.agent.rank_site import flodl_snapshot
from flodl_tw.agent.rank_site.flodl_snapshot import read_own_stack, take_snapshot
from flodl_tw.agent.rank_site.flodl_stacks import Snapshot, format_frame
from flodl_tw.agent.rank_site.flodl_threads import ActivityMeter, find_awaited_thread, may_be_compiling, read_handled
from tests.unit.agent.library_frames import call_from


def is_compiling():
    return may_be_compiling(take_snapshot())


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
            meter = ActivityMeter(threading.get_ident())
            self.assertEqual(meter.poll(call_from(frames, read_own_stack)), is_active, frames)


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
        texts = {stack.thread: [frame.text for frame in stack] for stack in take_snapshot()}
        main = threading.get_ident()
        texts[main] = [format_frame("_shutdown", "/threading.py", 1)]
        self.assertIn("upload", [frame.function for frame in find_awaited_thread(Snapshot(texts), main)])


@skipIf(flodl_snapshot.IS_FREE_THREADED, "needs a Python with a GIL")
class FutureTests(TestCase):
    def setUp(self):
        self.pool = ThreadPoolExecutor(3)
        self.addCleanup(self.pool.shutdown)
        self.released = threading.Event()
        self.addCleanup(self.released.set)

    def submit(self, name, function):
        started = threading.Event()
        future = self.pool.submit(call_from, [f"tasks.py:{name}"], lambda: started.set() or function())
        started.wait()
        return future

    def test_task_of_the_awaited_future_is_found_among_others(self):
        futures = [self.submit(name, self.released.wait) for name in ("prefetch", "save", "upload")]
        waiter = threading.Thread(target=futures[1].result)
        waiter.start()
        # The waiter may not have blocked yet.
        for _ in range(10000):
            if stack := find_awaited_thread(take_snapshot(), waiter.ident):
                break
            waiter.join(0.001)
        self.assertEqual([frame.function for frame in stack if frame.file.endswith("tasks.py")], ["save"])


@skipIf(flodl_snapshot.IS_FREE_THREADED, "needs a Python with a GIL")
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
        with patch.object(flodl_snapshot, "_current_exceptions", dict):
            self.assertEqual(self.read(OSError()), [])

    def test_only_the_ends_of_a_long_traceback_are_formatted(self):
        traceback = None
        for line in range(1, 1001):
            traceback = TracebackType(traceback, sys._getframe(), 0, line)
        with patch("flodl_tw.agent.rank_site.flodl_threads.str", wraps=str, create=True) as convert:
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
