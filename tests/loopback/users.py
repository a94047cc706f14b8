"""Running a command or connecting as another user."""

import contextlib
import ctypes
import os
import socket
import sys
import unittest
from functools import cache

from tests.loopback.process import LOOPBACK, WAIT
from tests.support.capabilities import can_change_user, can_run

NOBODY = 65534
PR_SET_DUMPABLE = 4
SETPRIV = ("setpriv", "--reuid", "54321", "--clear-groups")
READ_ANY_FILE = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
"""For a checkout or a Python in root's home. Docker withholds this capability by default."""


def create_socket_as(user):
    """Return a TCP socket that belongs to ``user``."""
    original = os.geteuid()
    os.seteuid(user)
    try:
        return socket.socket()
    finally:
        os.seteuid(original)
        # seteuid clears this flag. Without it, a later test's child needs CAP_SYS_PTRACE to open our /proc/PID/fd.
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, ctypes.c_ulong(1))


@cache
def require_other_user():
    """Return an argv prefix for a user who has no home and may write nothing of root's, or skip the test."""
    if not (can_change_user() and can_run(*SETPRIV, "true")):
        raise unittest.SkipTest("running a command as another user needs root and setpriv")
    for prefix in ((*SETPRIV, *READ_ANY_FILE), SETPRIV):
        if can_run(*prefix, sys.executable, "-c", "import twisted.logger, flodl_tw.limits", cwd="/"):
            return prefix
    raise unittest.SkipTest("no other user can read this Python and this checkout")


def send(port, data, user=None):
    """Return the first reply to ``data``, or no bytes if the connection ends."""
    client = socket.socket() if user is None else create_socket_as(user)
    with client, contextlib.suppress(ConnectionResetError):
        client.settimeout(WAIT)
        client.connect((LOOPBACK, port))
        client.sendall(data)
        return client.recv(65536)
    return b""
