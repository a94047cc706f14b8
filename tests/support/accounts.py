"""Ordinary accounts for the labs in ``tests/real``. They exist only in a lab's mount namespace."""

import os
import shlex
import stat
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.support.repository import ROOT
from tests.support.store_client import PING, PONG
from tests.unit.core.store.queries import HELLO
from tools.torch_env import CACHE

PRIVATE_ROUTES = ("run.json", "events", "runs", "store.json")
PING_STORE = f"""
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2])), 60) as store:
    try:
        store.sendall({HELLO + PING!r})
        print("served" if store.recv(4) == {PONG!r} else "refused")
    except ConnectionError:
        print("refused")
"""
"""A program that takes a host and a port. It fails if the port is closed, or if the store does not decide."""


@dataclass(frozen=True)
class Account:
    name: str
    uid: int
    home: Path

    @classmethod
    def create(cls, name, uid, directory):
        """Return an account with a new, private home in ``directory``."""
        account = cls(name, uid, directory / name)
        account.home.mkdir(0o700)
        account.take(account.home)
        return account

    def take(self, directory):
        """Make this account the owner of a directory and its contents."""
        for path in (directory, *directory.rglob("*")):
            os.lchown(path, self.uid, self.uid)

    @property
    def passwd_line(self):
        return f"{self.name}:*:{self.uid}:{self.uid}::{self.home}:/bin/sh\n"

    @property
    def prefix(self):
        """The words that run a command under this account, without capabilities."""
        return ("setpriv", f"--reuid={self.uid}", f"--regid={self.uid}", "--clear-groups", "env", f"HOME={self.home}")


def format_software_mounts():
    """Return a script for a lab's mount namespace, after which every account can run the checkout and the Pythons.

    They may be in root's home. The script covers such a directory with one that has only them, and needs its own /run.
    """
    named = {Path(each) for each in (ROOT, sys.prefix, sys.base_prefix, CACHE)}
    hidden = {}
    # A link and its target can each be hidden, as when one of pyenv's versions is a link to another directory.
    for path in sorted(named | {each.resolve() for each in named}):
        if closed := [parent for parent in path.parents if not parent.stat().st_mode & stat.S_IXOTH]:
            hidden.setdefault(closed[-1], []).append(path)

    commands = []
    for closed, paths in hidden.items():
        commands += [("mkdir", "-p", "/run/software"), ("mount", "-t", "tmpfs", "-omode=755", "tmpfs", "/run/software")]
        for path in paths:
            target = f"/run/software/{path.relative_to(closed)}"
            commands += [("mkdir", "-p", target), ("mount", "--rbind", str(path), target)]
        commands.append(("mount", "--move", "/run/software", str(closed)))
    return "".join(f"{shlex.join(command)}\n" for command in commands)
