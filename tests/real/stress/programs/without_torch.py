"""Healthy programs that are sensitive to another thread's reading their frames. Must run on Python 3.6."""

import asyncio
import ctypes
import gc
import itertools
import os
import signal
import sys
import threading
import time
import weakref
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

from harness import nest, pause, require, run

NAME = sys.argv[1]
world = SimpleNamespace(pg_names={}, pg_group_ranks={})
verdicts = set()


class Tensor:
    pass


class Cycle:
    """Garbage whose collection takes the interpreter's lock on its threads and, like a tensor's, releases the GIL."""

    def __init__(self):
        self.cycle = self
        self.local = threading.local()

    def __del__(self, sleep=time.sleep):
        sleep(0.0002)


class PausedGroup:
    _device_types = ()

    def _get_sequence_number_for_group(self):
        return 1


class ProcessGroupNCCL(PausedGroup):
    """With this name, the probe queues pending calls for the main thread."""


def define(file, source):
    """Return a function that appears to belong to a library."""
    functions = {}
    exec(compile(source, f"/site-packages/{file}", "exec"), {"pause": pause}, functions)
    return functions.popitem()[1]


def nest_widely(depth, a=1, b=2, c=3, d=4):
    """Overwrite the frames of ``nest`` with frames of another size."""
    return nest_widely(depth - 1) if depth else pause()


def finalizers():
    gc.set_threshold(20)
    while True:
        del Cycle().local
        nest(60)
        nest_widely(35)
        yield


def threads():
    def work():
        Cycle()
        nest(5)
        nest_widely(5)

    gc.set_threshold(30)
    while True:
        batch = [threading.Thread(target=work) for _ in range(24)]
        for thread in batch:
            thread.start()
        for thread in batch:
            thread.join()
        yield


def coroutines():
    def stream(depth):
        try:
            yield from stream(depth - 1) if depth else (pause() for _ in range(3))
        finally:
            if not depth:
                Cycle()

    async def task(depth):
        await (task(depth - 1) if depth else asyncio.sleep(0))
        next(stream(8))

    async def batch():
        await asyncio.gather(*(task(3) for _ in range(4)))

    gc.set_threshold(20)
    loop = asyncio.new_event_loop()
    while True:
        loop.run_until_complete(batch())
        yield


def lifetimes():
    def step(function):
        tensor = Tensor()
        nest(30, lambda: function(tensor))
        return weakref.ref(tensor)

    functions = (
        lambda tensor: sum(number for number in range(2000)),
        define("torch/utils/file_baton.py", "def wait(tensor): pause()"),
        define("torch/distributed/distributed_c10d.py", "def barrier(group): pause()"),
        define("torch/distributed/rendezvous.py", "def _create_c10d_store(tensor, hostname='a', port=1): pause()"),
        define("torch/utils/data/dataloader.py", "def _get_data(self): pause()"),
    )
    gc.disable()
    while True:
        for function in functions:
            require(step(function)() is None, "late object: a step's variable")
        yield


def handlers():
    def step(references):
        tensor = Tensor()
        references.append(weakref.ref(tensor))
        nest(200, lambda: 1 / 0)

    gc.disable()
    while True:
        references = []
        try:
            step(references)
        except ZeroDivisionError:
            pause()
        require(references[0]() is None, "late object: a failed step's variable")
        yield


def futures():
    gc.disable()
    pool = ThreadPoolExecutor(1)
    fetch = define("datasets/fetch.py", "def fetch(create): return pause() or create()")
    while True:
        result = weakref.ref(pool.submit(fetch, Tensor).result())
        # The executor releases a task before it starts the next.
        pool.submit(int).result()
        # Without a GIL, Python itself can delay freeing an object that another thread created.
        require(result() is None or "t" in sys.abiflags, "late object: a future's result")
        yield


def settings():
    while True:
        for is_enabled, threshold in ((True, 50), (False, 50), (True, 0), (False, 900), (True, 5), (True, 700)):
            (gc.enable if is_enabled else gc.disable)()
            gc.set_threshold(threshold)
            for _ in range(3):
                del Cycle().local
                nest(80)
                require((gc.isenabled(), gc.get_threshold()[0]) == (is_enabled, threshold), "changed settings")
        yield


def toggles():
    """Switch the collector off and on again, as timeit does."""
    gc.set_threshold(20)
    while True:
        require(gc.isenabled(), "changed settings")
        gc.disable()
        nest(60)
        require(not gc.isenabled(), "changed settings")
        gc.enable()
        del Cycle().local
        nest_widely(35)
        yield


def hooks():
    """Save and restore the thresholds, as torch.compile does, while libraries keep adding hooks."""
    gc.set_threshold(20)
    for step in itertools.count():
        if step % 100 == 0 and step < 1000 and can_audit():
            sys.addaudithook(audit)
        saved = gc.get_threshold()
        gc.set_threshold(saved[0], saved[1], 1000)
        del Cycle().local
        nest(60)
        gc.set_threshold(*saved)
        require(gc.get_threshold()[0] == 20, "changed settings")
        nest_widely(35)
        yield


def forks():
    def run_child():
        require((gc.isenabled(), gc.get_threshold()) == expected, "changed settings in a child")
        # One of these reuses the number of the probe's socket, which nothing may close again.
        descriptors = [os.dup(0) for _ in range(4)]
        thread = threading.Thread(target=gc.collect, args=(1,))
        thread.start()
        thread.join()
        for descriptor in descriptors:
            os.close(descriptor)
        os._exit(0)

    expected = gc.isenabled(), gc.get_threshold()
    signal.signal(signal.SIGALRM, lambda *_: None)
    while True:
        signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
        nest(80)
        pid = os.fork()
        if not pid:
            run_child()
        status = os.waitpid(pid, 0)[1]
        signal.setitimer(signal.ITIMER_REAL, 0)
        require(not status, f"a child ended with wait status {status}")
        yield


def exits():
    """Survive ``sys.exit`` in an exception handler, as callers of argparse and click do."""

    def step(references):
        tensor = Tensor()
        references.append(weakref.ref(tensor))
        try:
            nest(5, lambda: 1 / 0)
        except ZeroDivisionError:
            sys.exit(2)

    gc.disable()
    while True:
        references = []
        with suppress(SystemExit):
            step(references)
        require(references[0]() is None, "late object: a variable of a function that called sys.exit")
        require(not os.path.exists(os.environ["TORCHELASTIC_ERROR_FILE"] + ".exit"), "a caught exit stays recorded")
        yield


def batches():
    """Discard the batches of a loader whose count the probe reads. It pauses both before and after it has a batch."""
    source = "def __next__(self): pause(); data = self.fetch(); self._num_yielded += 1; pause(); return data"
    get_next = define("torch/utils/data/dataloader.py", source)
    # The probe would otherwise stop counting batches within the first second.
    sys.modules["flodl_threads"].MAX_SETUP_POLLS = float("inf")
    while True:
        loader = Tensor()
        loader.fetch = Tensor
        loader._num_yielded = 0
        for _ in range(3):
            Cycle()
            batch = weakref.ref(get_next(loader))
            require(batch() is None, "late object: a skipped batch")
        loader = weakref.ref(loader)
        require(loader() is None, "late object: a loader")
        yield


def tracers():
    """Run under a tracer, which before Python 3.13 writes the copy of a frame's variables back to the frame."""

    def trace(frame, event, argument):
        return trace

    threading.settrace(trace)
    sys.settrace(trace)
    pool = ThreadPoolExecutor(3)
    while True:
        tasks = [pool.submit(lambda value: nest(3) or value, number) for number in range(6)]
        require([task.result() for task in tasks] == list(range(6)), "changed results")
        yield


def waits():
    """Alternate between Python and a busy native call, as a GPU rank does, while a thread queues calls of its own."""
    add_call = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.py_object)(
        ("Py_AddPendingCall", ctypes.pythonapi)
    )
    clear = ctypes.cast(ctypes.pythonapi.PySet_Clear, ctypes.c_void_p)
    meter = sys.modules["flodl_main_thread"].MainThreadMeter
    measure = meter._measure

    def record_verdict(self):
        verdict = measure(self)
        verdicts.add(verdict)
        return verdict

    meter._measure = record_verdict

    data = os.urandom(1 << 16)
    pool = ThreadPoolExecutor(1)
    while True:
        marks = [{None} for _ in range(30)]
        adding = pool.submit(list, (add_call(clear, mark) for mark in marks))
        zlib.compress(data)
        require(not any(adding.result()), "the probe has filled the queue of pending calls")
        while any(marks):
            pause()
        yield


def audit(event, arguments, sleep=time.sleep, get_threshold=gc.get_threshold, require=require):
    """Let the program run during a read. filelock installs a hook too."""
    require(get_threshold()[0] < 1 << 30, "changed settings during an audit hook")
    if event.startswith("sys._current_"):
        sleep(0.0001)


def can_audit():
    """Return False where the reference describes an effect of audit hooks that the program would notice."""
    return sys.version_info >= (3, 8) and NAME not in ("handlers", "exits")


def change_conditions(heartbeats):
    # The probe reads different things without a process group, with one, and with one on a GPU.
    kind = ProcessGroupNCCL if NAME == "waits" else (None, PausedGroup, ProcessGroupNCCL, PausedGroup)[heartbeats % 4]
    world.pg_names = {kind(): "0"} if kind else {}
    if heartbeats in (30, 45) and can_audit():
        sys.addaudithook(audit)


sys.modules["torch.distributed.distributed_c10d"] = SimpleNamespace(_world=world)
# The probe would otherwise skip most of a poll, because the groups keep changing.
sys.modules["flodl_torch_state"].SETTLE_SECS = 0
run(globals()[NAME](), change_conditions)
require(NAME != "waits" or any(verdicts) or sys.version_info < (3, 9), "the probe never judged the main thread")
