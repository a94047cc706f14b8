"""Tells from a snapshot what a rank's threads are doing. Must run on Python 3.6.

``BatchMeter`` can miss a loop that spends nearly all of its time outside the loader. It also misses a dataset that
skips samples before it yields the first, and any loader on free-threaded Python.
"""

import os
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from flodl_tw.agent.rank_site.flodl_stacks import Frame, Snapshot, Stack
if TYPE_CHECKING or __package__:
    from flodl_tw.agent.rank_site import flodl_snapshot, flodl_stacks
else:
    import flodl_snapshot
    import flodl_stacks

MIN_THREAD_CPU_SECS = 0.002
"""CPU time between two polls that shows work. A loop that only sleeps uses less."""
MIN_PROCESS_CPU_SECS = 0.2
"""The same for the whole process, whose background threads stay active during a hang."""
MAX_SETUP_POLLS = 30
"""After this many polls with progress, a rank is training, and no longer setting up its model or resuming."""
MAX_END_FRAMES = 64
"""The frames that are sent from each end of a deep stack."""
MAX_ACTIVE_THREADS = 8
MAX_MESSAGE_CHARS = 4000
"""Much more than is shown, because the agent cannot recognize a secret that has been cut."""
DEBUGGER_FRAMES = {("interaction", "pdb.py"), ("do_wait_suspend", "pydevd.py")}
COMPILER_FILES = (
    "/torch/_dynamo/convert_frame.py",
    "/torch/_inductor/compile_fx.py",
    "/torch/utils/cpp_extension.py",
    "/torch/utils/file_baton.py",
    "/op_builder/builder.py",  # DeepSpeed
    "/triton/runtime/build.py",
    "/numba/core/compiler_lock.py",
    "/jax/_src/compiler.py",
    "/cupy/cuda/compiler.py",
    "/flashinfer/jit/core.py",
)
"""A thread with a frame in one of these files is compiling, or is waiting for another process to do so."""
COMPILER_FUNCTIONS = {
    "compile": "/triton/compiler/compiler.py",
    "_bench": "/triton/runtime/autotuner.py",
    "compile_helpers": "/megatron/core/datasets/utils.py",
    # This is no compiler, but it waits as long: async_save's new process imports the whole program.
    "create_checkpoint_daemon_process": "/torch/distributed/checkpoint/_async_process_executor.py",
}
"""The same for single functions, in files whose other code runs during training."""


def format_frames(stack: "Stack") -> "list[str]":
    """Return the function, file and line of each frame, in one list."""
    fields = []
    for frame in stack:
        fields += [frame.function, frame.file, str(frame.line)]
    return fields


def keep_ends(fields: "list[str]") -> "list[str]":
    """Return formatted frames without the middle of a deep stack."""
    size = 3 * MAX_END_FRAMES
    return fields[:size] + fields[size:][-size:]


def read_handled(thread: int) -> "list[str]":
    """Return the type, message and frames of the exception that a thread is handling, if it can be read."""
    found = flodl_snapshot.read_exception(thread, MAX_END_FRAMES)
    if found is None:
        return []
    name, arguments, stack = found
    message = " ".join(argument[:MAX_MESSAGE_CHARS] for argument in arguments)
    return [name, message[:MAX_MESSAGE_CHARS], *format_frames(stack)]


def _is_library(stack: "Stack") -> bool:
    standard = (os.path.dirname(os.__file__), "<frozen ")
    return all("-packages/" in frame.file or frame.file.startswith(standard) for frame in stack)


def find_awaited_thread(snapshot: "Snapshot", waiter: int) -> "Stack":
    """Return the stack of the thread that ``waiter`` is waiting for. It is empty if that is unclear."""
    calls = snapshot.get_stack(waiter).get_innermost(4)
    if not calls or not calls[0].file.endswith("/threading.py"):
        return flodl_stacks.NO_STACK
    joined = flodl_snapshot.read_number(calls.find("join", "/threading.py"), "self", "_ident")
    if joined is not None:
        return snapshot.get_stack(joined)
    is_daemon = flodl_snapshot.list_threads()
    others = [snapshot.get_stack(thread) for thread in is_daemon if thread != waiter]
    if calls[0].function == "_shutdown":
        # The interpreter must join these threads before it exits. Prefer the program's own.
        blocking = [stack for stack in others if not is_daemon[stack.thread]]
        return min(blocking, key=_is_library, default=flodl_stacks.NO_STACK)
    # A queue or an event has no owner.
    own = [stack for stack in others if not _is_library(stack)]
    default = own[0] if len(own) == 1 else flodl_stacks.NO_STACK
    if calls.find("result", "/_base.py"):
        # Reading a task's variables is not free of effects, so skip the thread that would be the answer anyway.
        return _find_task(calls, [stack for stack in others if stack is not default]) or default
    return default


def find_active_threads(snapshot: "Snapshot", excluded: "tuple[int, ...]") -> "list[Stack]":
    """Return the stacks of a few threads that may be in a collective. Only their source lines can tell for certain."""
    in_torch = []
    in_program = []
    for stack in snapshot:
        if not stack or stack.thread in excluded:
            continue
        if stack[0].file.endswith("/torch/distributed/distributed_c10d.py"):
            in_torch.append(stack)
        elif not _is_library(stack.get_innermost(1)):
            in_program.append(stack)
    return (in_torch + in_program)[:MAX_ACTIVE_THREADS]


def _find_task(waiter: "Stack", stacks: "list[Stack]") -> "Stack":
    """Return the stack of the executor's thread that runs the future for whose result ``waiter`` is waiting."""
    # The future is known by its condition. A copy of the variables of Future.result would keep a failed future alive.
    awaited = flodl_snapshot.read_number(waiter.find("wait", "/threading.py"), "self", flodl_snapshot.identify)
    if awaited is None:
        return flodl_stacks.NO_STACK
    for stack in stacks:
        # From Python 3.14 on, a task calls a second function of this name.
        task = next((frame for frame in reversed(stack) if _is_task(frame)), None)
        if flodl_snapshot.read_number(task, "self", "future", "_condition", flodl_snapshot.identify) == awaited:
            return stack
    return flodl_stacks.NO_STACK


def _is_task(frame: "Frame") -> bool:
    return frame.function == "run" and frame.file.endswith("/futures/thread.py")


def find_joined_process(stack: "Stack") -> "int | None":
    """Return the PID of the multiprocessing child that a thread is joining."""
    return flodl_snapshot.read_number(stack.find("join", "/multiprocessing/process.py"), "self", "_popen", "pid")


def is_exiting() -> bool:
    """Return whether the program has ended, and the interpreter is joining threads or running exit handlers."""
    return getattr(sys.modules.get("threading"), "_SHUTTING_DOWN", False)


def is_in_debugger(stack: "Stack") -> bool:
    return any((frame.function, frame.file.rpartition("/")[2]) in DEBUGGER_FRAMES for frame in stack)


def is_importing_library(stack: "Stack") -> bool:
    modules = [frame.file for frame in stack if frame.function == "<module>"]
    # The outermost module is the program, which may be installed too.
    return any("-packages/" in file for file in modules[:-1])


def _is_compiler(frame: "Frame") -> bool:
    return frame.file.endswith(COMPILER_FUNCTIONS.get(frame.function, ())) or frame.file.endswith(COMPILER_FILES)


def may_be_compiling(snapshot: "Snapshot") -> bool:
    """Return whether any thread may be compiling. On a GPU, the backward pass does not run in the main thread."""
    return not snapshot.is_complete or any(_is_compiler(frame) for stack in snapshot for frame in stack)


def _is_waiting_for_build(stack: "Stack") -> bool:
    has_lock_frame = any("/filelock/" in frame.file or frame.file.endswith("/file_baton.py") for frame in stack)
    return has_lock_frame and any(map(_is_compiler, stack))


class BatchMeter:
    """Detects DataLoaders that keep yielding near the start of a round, as when a resumed job skips old batches."""

    def __init__(self) -> None:
        self._progressing_polls = 0
        self._counts: "list[int]" = []  # noqa: UP037

    @property
    def is_active(self) -> bool:
        return self._progressing_polls < MAX_SETUP_POLLS

    def record_progress(self) -> None:
        self._progressing_polls += 1

    def poll(self, counts: "list[int]") -> bool:
        """Return whether a loader has yielded since the last poll that found one."""
        has_yielded = any(count > 0 and count not in self._counts for count in counts)
        if counts:
            self._counts = counts
        return has_yielded


class ActivityMeter:
    """Detects work in the only rank of a world, which needs no collectives."""

    def __init__(self, main_thread: int) -> None:
        self._thread = main_thread
        self._position: object = None
        self._thread_secs = 0.0
        self._process_secs = 0.0

    def poll(self, stack: "Stack") -> bool:
        """Return whether the main thread has moved or written output, or the rank has computed, since the last call."""
        if _is_waiting_for_build(stack):
            # Polling a lock file uses CPU time, and a stale lock is never released.
            return False
        position = self._position
        thread_secs = self._thread_secs
        process_secs = self._process_secs
        self._position = format_frames(stack), self._read_written_bytes()
        self._process_secs = time.process_time()
        if hasattr(time, "pthread_getcpuclockid"):
            self._thread_secs = time.clock_gettime(time.pthread_getcpuclockid(self._thread))
        return (
            self._position != position
            or self._thread_secs - thread_secs >= MIN_THREAD_CPU_SECS
            or self._process_secs - process_secs >= MIN_PROCESS_CPU_SECS
        )

    def _read_written_bytes(self) -> bytes:
        try:
            with open(f"/proc/self/task/{os.getpid()}/io", "rb") as file:
                return file.read().partition(b"wchar:")[2].partition(b"\n")[0]
        except OSError:
            return b""
