"""Reads a stack with py-spy, which needs no cooperation from the process.

In ``async_save``'s process mode, the writer's line needs py-spy. Without it, the agent asks the kernel what each writer
is blocked on. That identifies a writer that sleeps, computes or waits for storage, but not one that waits for a lock.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Mapping
from functools import partial
from typing import Final

from twisted.internet import defer
from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.workers.guarded_process import GuardedProcess
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.frames import StackFrame, limit_frames
from flodl_tw.util.threads import BoundedCaller

TIMEOUT_SECS: Final = 1.0
SEARCH_SECS: Final = 0.5
_search = BoundedCaller("py-spy", SEARCH_SECS)


def _find_program(path: str) -> str | None:
    # A spawn blocks until the interpreter has been opened. NFS may answer a mere stat from its cache.
    os.close(os.open(sys.executable, os.O_RDONLY))
    return shutil.which("py-spy", path=path)


async def read_stack(
    clock: IReactorTime, guardian: Guardian, environ: Mapping[str, str], pid: int
) -> tuple[StackFrame, ...]:
    """Return the main thread's frames, or none if py-spy is missing or fails."""
    path = os.pathsep.join((os.path.dirname(sys.executable), environ.get("PATH") or os.defpath))
    try:
        program = _search.call(partial(_find_program, path))
    except OSError:
        return ()
    if program is None:
        return ()
    lines: list[str] = []
    # Without --nonblocking, py-spy pauses the process, and fails if it is already stopped.
    argv = (program, "dump", "--nonblocking", "--json", "--pid", str(pid))
    try:
        process = GuardedProcess(clock, guardian, argv, {}, lines.append)
        process.terminate(TIMEOUT_SECS)
        await process.ended.wait().addTimeout(TIMEOUT_SECS, clock)
        threads = json.loads("".join(lines))
        # Thread IDs are unavailable before Python 3.11. The interpreter lists its oldest thread last.
        main = next((thread for thread in threads if thread["os_thread_id"] == pid), threads[-1])
        frames = [StackFrame.sanitized(frame["name"], frame["filename"], frame["line"]) for frame in main["frames"]]
        return limit_frames(frames)
    except (OSError, defer.TimeoutError, ValueError, LookupError, TypeError):
        return ()
