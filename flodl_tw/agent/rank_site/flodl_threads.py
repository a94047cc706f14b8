"""Inspects a rank's threads for the probe. Must run on Python 3.6."""

import os
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType

MIN_THREAD_CPU_SECS = 0.002
"""CPU time between two polls that shows work. A loop that only sleeps uses less."""
MIN_PROCESS_CPU_SECS = 0.2
"""The same for the whole process, whose background threads stay active during a hang."""
MAX_END_FRAMES = 64
"""The frames that are sent from each end of a deep stack."""
MAX_MESSAGE_CHARS = 4000
"""Much more than is shown, because the agent cannot recognize a secret that has been cut."""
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


def list_frames(thread: int) -> "list[FrameType]":
    """Return a thread's frames, innermost first."""
    frames = []
    frame = sys._current_frames().get(thread)
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames


def format_frames(frames: "list[FrameType]") -> "list[str]":
    """Return the function, file and line of each frame, in one list."""
    fields = []
    for frame in frames:
        fields += [frame.f_code.co_name, frame.f_code.co_filename, str(frame.f_lineno or 0)]
    return fields


def keep_ends(fields: "list[str]") -> "list[str]":
    """Return formatted frames without the middle of a deep stack."""
    size = 3 * MAX_END_FRAMES
    return fields[:size] + fields[size:][-size:]


def read_handled(thread: int) -> "list[str]":
    """Return the type, message and frames of the exception that a thread is handling, or nothing before Python 3.10.

    Only the descriptors of built-in types are used, because the program can override any attribute, and ``__str__``.
    """
    error = vars(sys).get("_current_exceptions", dict)().get(thread)
    if type(error) is tuple:  # Before Python 3.12.
        error = error[1]
    if error is None:
        return []
    name = str.__str__(vars(type)["__name__"].__get__(type(error)))
    arguments = vars(BaseException)["args"].__get__(error)
    message = " ".join(argument[:MAX_MESSAGE_CHARS] for argument in arguments if type(argument) is str)
    entries = []
    entry = vars(BaseException)["__traceback__"].__get__(error)
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    # A cached exception's traceback grows each time that it is raised.
    del entries[MAX_END_FRAMES:-MAX_END_FRAMES]
    fields = [name, message[:MAX_MESSAGE_CHARS]]
    for entry in reversed(entries):
        code = entry.tb_frame.f_code
        fields += [code.co_name, code.co_filename, str(entry.tb_lineno or 0)]
    return fields


def _find_instance(frames: "list[FrameType]", method: str, file: str) -> object:
    # Never read the locals of the program's own frames: the snapshot would keep its tensors alive.
    calls = (frame for frame in frames if frame.f_code.co_name == method and frame.f_code.co_filename.endswith(file))
    return next((frame.f_locals.get("self") for frame in calls), None)


def _is_library(frame: "FrameType") -> bool:
    file = frame.f_code.co_filename
    return "-packages/" in file or file.startswith((os.path.dirname(os.__file__), "<frozen "))


def find_awaited_thread(waiter: int) -> "list[FrameType]":
    """Return the frames of the thread that ``waiter`` is waiting for, or none if that is unclear."""
    frames = list_frames(waiter)[:4]
    if not frames or not frames[0].f_code.co_filename.endswith("/threading.py"):
        return []
    if frames[0].f_code.co_name == "_shutdown":
        return _find_blocking_thread(waiter)
    joined = _find_instance(frames, "join", "/threading.py")
    future = _find_instance(frames, "result", "/_base.py")
    if joined is not None:
        return list_frames(getattr(joined, "ident", 0))
    stacks = [list_frames(thread.ident) for thread in sys.modules["threading"].enumerate() if thread.ident != waiter]
    for stack in stacks if future is not None else ():
        if getattr(_find_instance(stack, "run", "/futures/thread.py"), "future", None) is future:
            return stack
    # A queue or an event has no owner.
    own = [stack for stack in stacks if not all(map(_is_library, stack))]
    return own[0] if len(own) == 1 else []


def _find_blocking_thread(main_thread: int) -> "list[FrameType]":
    """Return the frames of a thread that the interpreter must join before it exits. Prefer the program's own."""
    threads = sys.modules["threading"].enumerate()
    stacks = [list_frames(thread.ident) for thread in threads if not thread.daemon and thread.ident != main_thread]
    return min(stacks, key=lambda stack: all(map(_is_library, stack)), default=[])


def find_joined_process(frames: "list[FrameType]") -> int:
    """Return the PID of the multiprocessing child that a thread is joining, or 0."""
    return getattr(_find_instance(frames, "join", "/multiprocessing/process.py"), "pid", 0)


def is_exiting() -> bool:
    """Return whether the program has ended, and the interpreter is joining threads or running exit handlers."""
    return getattr(sys.modules.get("threading"), "_SHUTTING_DOWN", False)


def _is_compiler(frame: "FrameType") -> bool:
    function = frame.f_code.co_name
    file = frame.f_code.co_filename
    return file.endswith(COMPILER_FUNCTIONS.get(function, ())) or file.endswith(COMPILER_FILES)


def is_compiling() -> bool:
    """Return whether any thread is compiling. On a GPU, the backward pass does not run in the main thread."""
    return any(_is_compiler(frame) for thread in sys._current_frames() for frame in list_frames(thread))


def _is_waiting_for_build(frames: "list[FrameType]") -> bool:
    files = [frame.f_code.co_filename for frame in frames]
    has_lock_frame = any("/filelock/" in file or file.endswith("/file_baton.py") for file in files)
    return has_lock_frame and any(map(_is_compiler, frames))


class ActivityMeter:
    """Detects work in the only rank of a world, which needs no collectives."""

    def __init__(self, main_thread: int) -> None:
        self._thread = main_thread
        self._position: object = None
        self._thread_secs = 0.0
        self._process_secs = 0.0

    def poll(self) -> bool:
        """Return whether the main thread has moved or written output, or the rank has computed, since the last call."""
        frames = list_frames(self._thread)
        if _is_waiting_for_build(frames):
            # Polling a lock file uses CPU time, and a stale lock is never released.
            return False
        position = self._position
        thread_secs = self._thread_secs
        process_secs = self._process_secs
        self._position = format_frames(frames), self._read_written_bytes()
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
