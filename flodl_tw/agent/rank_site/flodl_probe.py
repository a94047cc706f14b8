"""The progress probe, which ``sitecustomize`` starts in each rank.

It runs in the rank's interpreter (Python 3.6 or newer), where flodl-tw may not be installed. It imports only modules
that are built in or already loaded, so it never imports torch or hides a module of the program's. A thread answers the
agent's one-byte requests with lines of tab-separated fields.
"""

import os
import sys

MAX_FRAMES = 64
COMPILER_FILES = ("torch/_dynamo/convert_frame.py", "torch/_inductor/compile_fx.py")
DEBUGGER_FRAMES = {("interaction", "pdb.py"), ("do_wait_suspend", "pydevd.py")}


class Probe:
    def __init__(self, address: str, rank: str) -> None:
        import _signal  # type: ignore[import-not-found]
        import _socket
        import _thread
        import atexit
        import faulthandler

        self._sockets, self._faulthandler = _socket, faulthandler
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
        self._pid, self._main_thread = os.getpid(), _thread.get_ident()
        self._dump_signal = _signal.SIGRTMIN + 5
        self._counters: "list[str]" = []  # noqa: UP037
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
            os.register_at_fork(after_in_child=self._close_in_child)
        self._send(["rank", rank])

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

    def _send(self, fields: "list[str]") -> None:
        line = "\t".join(" ".join(field[-300:].split()) for field in fields) + "\n"
        self._call_socket("sendall", line.encode("utf-8", "replace"), self._sockets.MSG_NOSIGNAL)

    def _serve(self) -> None:
        try:
            while True:
                request = self._call_socket("recv", 1)
                if not request:
                    return
                try:
                    reply = (
                        ["stack", *self._read_stack()[: 3 * MAX_FRAMES]] if request == b"s" else self._read_counters()
                    )
                except Exception:
                    reply = ["error"]
                self._send(reply)
        finally:
            self._call_socket("shutdown", self._sockets.SHUT_RDWR)
            self._running.release()

    def _read_counters(self) -> "list[str]":
        c10d = sys.modules.get("torch.distributed.distributed_c10d")
        if c10d is None:
            return ["debugger" if self._is_in_debugger() else "idle"]
        fields = []
        for group, name in list(c10d._world.pg_names.items()):
            # Disjoint groups can share a name, so add the first member.
            first = next(iter(c10d._world.pg_group_ranks.get(group, ())), 0)
            # A group reports only its default backend, which misses half of "cpu:gloo,cuda:nccl".
            backends = {group._get_backend(device) for device in group._device_types} or {group}
            fields += [f"{name}/{first}", str(sum(backend._get_sequence_number_for_group() for backend in backends))]
        previous, self._counters = self._counters, fields
        if fields == previous and self._is_in_debugger():
            return ["debugger"]
        if not fields:
            return ["counters"] if "init_process_group" in self._read_stack() else ["idle"]
        return ["loading" if fields == previous and self._is_loading() else "counters", *fields]

    def _is_in_debugger(self) -> bool:
        stack = self._read_stack()
        return any(
            (stack[3 * index], os.path.basename(file)) in DEBUGGER_FRAMES for index, file in enumerate(stack[1::3])
        )

    def _is_loading(self) -> bool:
        """Return whether the main thread is compiling a model or importing a library, as is common at startup."""
        stack = self._read_stack()
        files = stack[1::3]
        # The outermost module is the program, which may be installed too.
        modules = [file for index, file in enumerate(files) if stack[3 * index] == "<module>"][:-1]
        return any("-packages/" in file for file in modules) or any(file.endswith(COMPILER_FILES) for file in files)

    def _read_stack(self) -> "list[str]":
        fields: "list[str]" = []  # noqa: UP037
        frame = sys._current_frames().get(self._main_thread)
        while frame is not None:
            fields += [frame.f_code.co_name, frame.f_code.co_filename, str(frame.f_lineno or 0)]
            frame = frame.f_back
        return fields

    def _stop(self) -> None:
        """End the thread. If it were inside torch during interpreter shutdown, the process would abort."""
        if os.getpid() == self._pid and self._has_socket():
            self._call_socket("shutdown", self._sockets.SHUT_RDWR)
            self._running.acquire(timeout=5)

    def _close_in_child(self) -> None:
        if self._has_socket():
            self._faulthandler.unregister(self._dump_signal)
            os.close(self._descriptor)
