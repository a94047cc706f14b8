"""Real processes that cannot finish their exit, without a driver or a mount that hangs."""

import platform
from unittest import skipUnless

from flodl_tw.util.platform import is_gvisor

SYS_EXIT = {"x86_64": 60, "aarch64": 93}.get(platform.machine())
needs_stuck_exit = skipUnless(
    SYS_EXIT and platform.libc_ver()[0] == "glibc" and not is_gvisor(),
    "needs glibc, a known number for the exit system call, and an exit status in /proc",
)

# glibc passes an exit handler the status as its second argument. The system call ends only the main thread.
STICK_AT_EXIT = f"""
import ctypes

def stick_at_exit():
    libc = ctypes.CDLL(None)
    libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.sleep, ctypes.c_void_p(300))
    libc["__cxa_atexit"](libc.syscall, ctypes.c_void_p({SYS_EXIT}), None)
"""
"""Defines a function after which the process's exit lasts until it is killed, or for five minutes."""
