"""The progress probe, which ``sitecustomize`` starts in each rank.

It runs in the rank's interpreter (Python 3.6 or newer), where flodl-tw may not be installed. It imports only modules
that are built in or already loaded, so it never imports torch or hides a module of the program's. A thread answers the
agent's one-byte requests with lines of tab-separated fields. Forked DataLoader workers run a probe too, for stacks.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING or __package__:
    from flodl_tw.agent.rank_site import flodl_errors, flodl_threads, flodl_torch_state
else:
    import flodl_errors
    import flodl_threads
    import flodl_torch_state

DEBUGGER_FRAMES = {("interaction", "pdb.py"), ("do_wait_suspend", "pydevd.py")}
PROCESS_FINDERS = (
    ("loader", flodl_torch_state.find_awaited_worker),
    ("checkpoint", flodl_torch_state.find_checkpoint_process),
    ("child", flodl_threads.find_joined_process),
)


class Probe:
    def __init__(self, address: str, rank: str, *, is_worker: bool = False) -> None:
        import _signal  # type: ignore[import-not-found]
        import _socket
        import _thread
        import atexit
        import faulthandler

        self._sockets = _socket
        self._faulthandler = faulthandler
        connection = _socket.socket(_socket.AF_UNIX)
        try:
            connection.settimeout(1)
            connection.connect("\0" + address)
            connection.settimeout(None)
            # Keep only the descriptor: a socket object would close it even if the program had reused its number.
            self._descriptor = connection.detach()
        finally:
            connection.close()
        self._identity = os.fstat(self._descriptor)
        self._pid = os.getpid()
        self._main_thread = _thread.get_ident()
        self._dump_signal = _signal.SIGRTMIN + 5
        self._counters: "list[str]" = []  # noqa: UP037
        self._operations: "list[object]" = []  # noqa: UP037
        self._address = address
        self._rank = rank
        self._is_worker = is_worker
        self._activity = flodl_threads.ActivityMeter(self._main_thread) if os.environ.get("WORLD_SIZE") == "1" else None
        self._running = _thread.allocate_lock()
        self._running.acquire()
        # The thread inherits the mask, so it never takes a signal that the program blocks or waits for.
        mask = _signal.pthread_sigmask(_signal.SIG_BLOCK, [*range(1, 32), *range(_signal.SIGRTMIN, _signal.NSIG)])
        try:
            # Unlike a threading.Thread, it is invisible to programs that join all of their threads.
            _thread.start_new_thread(self._serve, ())
        finally:
            _signal.pthread_sigmask(_signal.SIG_SETMASK, mask)
        atexit.register(self._stop)
        # Dumping all threads can crash a busy process.
        faulthandler.register(self._dump_signal, self._descriptor, all_threads=False)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._handle_fork)
        self._send(["worker" if is_worker else "rank", rank])
        if not is_worker:
            flodl_torch_state.enable_recorder()

    def _has_socket(self) -> bool:
        try:
            return os.path.samestat(os.fstat(self._descriptor), self._identity)
        except OSError:
            return False

    def _call_socket(self, method: str, *args: object) -> object:
        """Call a socket method. Return None if it fails, or if the program has closed the descriptor."""
        if not self._has_socket():
            return None
        try:
            connection = self._sockets.socket(self._sockets.AF_UNIX, fileno=self._descriptor)
            try:
                connection.settimeout(None)  # The program may have set a default timeout.
                return getattr(connection, method)(*args)
            finally:
                connection.detach()
        except OSError:
            return None

    def _send(self, fields: "list[str]", max_chars: int = 300) -> None:
        line = "\t".join(" ".join(field[-max_chars:].split()) for field in fields) + "\n"
        self._call_socket("sendall", line.encode("utf-8", "replace"), self._sockets.MSG_NOSIGNAL)

    def _serve(self) -> None:
        try:
            while True:
                request = self._call_socket("recv", 1)
                if not request:
                    return
                try:
                    reply = self._handle(request)
                except Exception:
                    reply = ["error"]
                self._send(reply)
        finally:
            self._call_socket("shutdown", self._sockets.SHUT_RDWR)
            self._running.release()

    def _handle(self, request: object) -> "list[str]":
        if request == b"s":
            self._send(["awaited", *self._find_awaited()])
            self._send(["handled", *self._read_handled()], flodl_threads.MAX_MESSAGE_CHARS)
            self._send(["group", *self._find_group()])
            if flodl_threads.is_exiting():
                self._send(["exiting"])
            return ["stack", *flodl_threads.keep_ends(self._read_stack())]
        if request == b"f":
            try:
                return ["recorder", flodl_torch_state.dump_recorder(self._rank), ""]
            except Exception as error:
                return ["recorder", "", str(error)]
        if request == b"o":
            try:
                return ["collective", *flodl_torch_state.read_oldest_collective()]
            except Exception:
                return ["collective"]
        flodl_errors.limit_dump()
        return self._read_counters()

    def _find_awaited(self) -> "list[str]":
        """Return the kind and PID of the process that the main thread waits for, or else a thread's frames."""
        try:
            thread = flodl_threads.find_awaited_thread(self._main_thread)
            frames = flodl_threads.list_frames(self._main_thread) + thread
            for kind, find in PROCESS_FINDERS:
                pid = find(frames)
                if pid:
                    return [kind, str(pid)]
            return ["thread", "0", *flodl_threads.keep_ends(flodl_threads.format_frames(thread))]
        except Exception:
            return ["thread", "0"]

    def _read_handled(self) -> "list[str]":
        try:
            return flodl_threads.read_handled(self._main_thread)
        except Exception:
            return []

    def _find_group(self) -> "list[str]":
        try:
            return flodl_torch_state.find_awaited_group(flodl_threads.list_frames(self._main_thread))
        except Exception:
            return []

    def _read_counters(self) -> "list[str]":
        fields, has_device = flodl_torch_state.read_groups()
        previous = self._counters
        self._counters = fields
        if fields == previous and self._is_in_debugger():
            return ["debugger"]
        if not fields:
            store = flodl_torch_state.find_awaited_store(flodl_threads.list_frames(self._main_thread))
            if store:
                self._send(["store", *store])
            return ["counters", ""] if "init_process_group" in self._read_stack() else ["idle"]
        kind = "loading" if fields == previous and self._is_loading() else "counters"
        return [kind, self._read_flags(has_device, fields == previous), *fields]

    def _read_flags(self, has_device: bool, is_paused: bool) -> str:
        """Return whether the rank uses a GPU, may be waiting for it, and made progress that the counters miss."""
        operations, is_unfinished = flodl_torch_state.read_operations() if has_device else ([], False)
        previous = self._operations
        self._operations = operations
        # Waiting for a GPU uses CPU time too.
        can_use_cpu_time = is_paused and not is_unfinished
        is_active = can_use_cpu_time and self._activity is not None and self._activity.poll()
        flags = {
            "device": has_device,
            "recorded": operations,
            "waiting": has_device and (is_unfinished or not operations),
            "working": is_active or (operations and operations != previous),
        }
        return " ".join(name for name, is_set in flags.items() if is_set)

    def _is_in_debugger(self) -> bool:
        stack = self._read_stack()
        return any(
            (stack[3 * index], os.path.basename(file)) in DEBUGGER_FRAMES for index, file in enumerate(stack[1::3])
        )

    def _is_loading(self) -> bool:
        """Return whether the rank is importing a library or compiling code, as is common at startup."""
        stack = self._read_stack()
        files = stack[1::3]
        # The outermost module is the program, which may be installed too.
        modules = [file for index, file in enumerate(files) if stack[3 * index] == "<module>"][:-1]
        return any("-packages/" in file for file in modules) or flodl_threads.is_compiling()

    def _read_stack(self) -> "list[str]":
        fields = flodl_threads.format_frames(flodl_threads.list_frames(self._main_thread))
        # A forked worker's outer frames are copies of its parent's.
        return fields[: fields.index("_worker_loop") + 3] if self._is_worker and "_worker_loop" in fields else fields

    def _stop(self) -> None:
        """End the thread. If it were inside torch during interpreter shutdown, the process would abort."""
        if os.getpid() == self._pid and self._has_socket():
            self._call_socket("shutdown", self._sockets.SHUT_RDWR)
            self._running.acquire(timeout=5)

    def _handle_fork(self) -> None:
        if not self._has_socket():
            return
        self._faulthandler.unregister(self._dump_signal)
        os.close(self._descriptor)
        try:
            callers = flodl_threads.list_frames(sys.modules["_thread"].get_ident())
            if not self._is_worker and flodl_torch_state.find_loader_frame(callers, "__init__"):
                Probe(self._address, self._rank, is_worker=True)
        except Exception:  # noqa: S110  The worker runs without a probe.
            pass
