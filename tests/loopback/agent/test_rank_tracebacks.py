"""The exception that a real interpreter records for its agent."""

import os
import subprocess
import sys
from unittest import TestCase

from flodl_tw.agent.rank_site.sitecustomize import DIRECTORY, SOCKET_VARIABLE
from flodl_tw.agent.workers.exit_cause import explain_exit
from flodl_tw.agent.workers.log_files import ErrorFiles

HANDLER = "\ntry: 1 / 0\nexcept Exception: "


class RankTestCase(TestCase):
    def setUp(self):
        self.files = ErrorFiles()
        self.files.open(self.fail)
        self.addCleanup(self.files.close)

    def run_rank(self, code):
        files = self.files
        environ = {"PYTHONPATH": DIRECTORY, SOCKET_VARIABLE: "invalid", "TORCHELASTIC_ERROR_FILE": files.path(0)}
        command = [sys.executable, "-c", f"import os, sys, threading\n{code}"]
        self.process = subprocess.run(command, env=environ, capture_output=True, timeout=60, check=False)
        uncaught = files.read_traceback(0)
        return uncaught and uncaught.error


class RankTracebackTests(RankTestCase):
    def test_exception_is_recorded_despite_an_excepthook_and_before_threads_are_joined(self):
        error = self.run_rank(
            "sys.excepthook = lambda *args: None;"
            "threading.Thread(target=lambda: (threading.main_thread().join(), os._exit(3))).start();"
            "raise ValueError('bad\\nkeys: ' + 'a b ' * 2000000)"
        )
        self.assertRegex(error.text, "^ValueError: bad keys: a b .*, at <string>:2 in <module>")
        self.assertEqual((self.process.returncode, self.process.stderr), (3, b""))

    def test_survived_exception_is_not_recorded(self):
        self.assertIsNone(self.run_rank("import code; code.InteractiveInterpreter().runsource('1 / 0')"))
        self.assertEqual(self.process.returncode, 0)

    def test_record_names_its_process_and_ends_when_another_interpreter_starts(self):
        self.run_rank("print(os.getpid()); 1 / 0")
        self.assertEqual(self.files.read_traceback(0).pid, int(self.process.stdout))
        self.assertIsNone(self.run_rank("sys.exit(3)"))

    def test_missing_directory_leaves_the_exit_unchanged(self):
        self.assertIsNone(self.run_rank("os.rmdir(os.path.dirname(os.environ['TORCHELASTIC_ERROR_FILE'])); 1 / 0"))
        self.assertEqual((self.process.returncode, self.process.stderr.count(b"Traceback")), (1, 1))

    def test_segmentation_fault_has_a_line(self):
        self.run_rank("import resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); os.kill(os.getpid(), 11)")
        error, _ = explain_exit(self.process.returncode, self.process.stderr, str)
        self.assertEqual(error.text, "crash: Segmentation fault, at <string>:2 in <module>")

    def test_bus_error_has_a_line(self):
        self.run_rank(
            "import mmap, resource, tempfile; resource.setrlimit(resource.RLIMIT_CORE, (0, 0));"
            "f = tempfile.TemporaryFile(); f.truncate(9); m = mmap.mmap(f.fileno(), 9); f.truncate(0); m[0]"
        )
        error, _ = explain_exit(self.process.returncode, self.process.stderr, str)
        self.assertRegex(error.text, "bus error: .*/dev/shm.* truncated.*, at <string>:2 in <module>")

    def test_abort_in_a_native_thread_has_the_main_threads_line(self):
        self.run_rank(
            "import ctypes, resource, time; resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); c = ctypes.CDLL(None);"
            "c.pthread_create(ctypes.byref(ctypes.c_ulong()), None, c.abort, None); time.sleep(60)"
        )
        error, _ = explain_exit(self.process.returncode, self.process.stderr, str)
        self.assertEqual(error.line, "<string>:2 in <module>")

    def test_command_that_calls_generated_code_has_its_own_line(self):
        setup = "from dataclasses import make_dataclass\n\n\n"
        for call in (
            "make_dataclass('A', ['a'], frozen=True)(1).a = 2",
            "make_dataclass('A', ['a'], unsafe_hash=True)([]).__hash__()",
            "eval('1 / 0')",
        ):
            with self.subTest(call=call):
                self.assertRegex(self.run_rank(setup + call).line, "^<string>:5 in <module>")


class RankExitTests(RankTestCase):
    def explain(self, code):
        self.run_rank(code)
        error, _ = explain_exit(self.process.returncode, self.process.stderr, str, self.files.read_exit(0, 0))
        return error

    def test_handled_exception_is_the_error(self):
        for code, kind in (
            (HANDLER + "sys.exit(1)", "ZeroDivisionError"),
            (HANDLER + "exit(3)", "handled ZeroDivisionError"),
            (HANDLER + "\n try: raise SystemExit\n except SystemExit: sys.exit(1)", "ZeroDivisionError"),
        ):
            error = self.explain(code)
            # Since Python 3.13, tracebacks show the source of a -c command.
            source = ": try: 1 / 0" if sys.version_info >= (3, 13) else ""
            self.assertEqual((error.type, error.line), (kind, f"<string>:3 in <module>{source}"))

    def test_message_is_kept_despite_later_output(self):
        error = self.explain("import atexit; atexit.register(os.write, 2, b'closed'); sys.exit('no data')")
        self.assertEqual((error.message, self.process.stderr), ("no data", b"no data\nclosed"))

    def test_exit_that_does_not_fail_the_rank_is_not_recorded(self):
        for code in (
            HANDLER + "sys.exit(0)",
            "try: sys.exit('caught')\nexcept SystemExit: pass",
            "threading.Thread(target=sys.exit, args=[1]).start()",
            "os.wait() if os.fork() else sys.exit(1)",
        ):
            self.run_rank(code)
            self.assertEqual((self.process.returncode, self.files.read_exit(0, 0)), (0, None), code)

    def test_old_record_counts_only_for_the_ranks_own_process(self):
        self.run_rank("print(os.getpid()); sys.exit('no data')")
        os.utime(f"{self.files.path(0)}.exit", (0, 0))
        self.assertIsNone(self.files.read_exit(0, 0))
        self.assertEqual(self.files.read_exit(0, int(self.process.stdout)).message, "no data")

    def test_exit_function_can_be_pickled_and_stored_in_a_class(self):
        self.run_rank("import pickle\nclass A: stop = pickle.loads(pickle.dumps(sys.exit))\nA().stop(7)")
        self.assertEqual((self.process.returncode, self.process.stderr), (7, b""))
