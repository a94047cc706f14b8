"""Recognizes the connections of a job's own ranks if they run as another user, as under gosu or sudo."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import Final

from twisted.internet.interfaces import ITransport

from flodl_tw.net.peer_uid import find_peer_socket, list_clients

_PARENT_AND_USER: Final = re.compile(rb"^PPid:\s+([0-9]+)$.*^Uid:\s+[0-9]+\s+([0-9]+)", re.MULTILINE | re.DOTALL)


def is_rank_process(transport: ITransport) -> bool:
    """Return whether the peer is a descendant of one of this user's agents.

    An agent is recognized by its own connection to the same port.
    """
    if (peer := find_peer_socket(transport)) is None:
        return False
    agents = {client.inode for client in list_clients(peer.remote_port) if client.uid == os.geteuid()}
    parents, candidates = _scan_processes(peer.uid)
    for pid in candidates:
        # Another user's descriptors may be hidden. That user can already run code in its own rank.
        inodes = _list_socket_inodes(pid)
        if inodes is None or peer.inode in inodes:
            # Removing each link ensures that no ancestor is examined twice.
            while pid := parents.pop(pid, 0):
                if agents & (_list_socket_inodes(pid) or set()):
                    return True
    return False


def _scan_processes(uid: int) -> tuple[dict[int, int], list[int]]:
    """Return the parent of each process, and the processes that run as ``uid``."""
    parents = {}
    matches = []
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(OSError), open(f"/proc/{pid}/status", "rb") as file:
            if fields := _PARENT_AND_USER.search(file.read()):
                parents[pid] = int(fields[1])
                if int(fields[2]) == uid:
                    matches.append(pid)
    return parents, matches


def _list_socket_inodes(pid: int) -> set[int] | None:
    """Return the inodes of a process's sockets, or None if this user may not list them."""
    inodes = set()
    try:
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(FileNotFoundError):
                if match := re.fullmatch(r"socket:\[([0-9]+)\]", os.readlink(f"/proc/{pid}/fd/{name}")):
                    inodes.add(int(match[1]))
    except PermissionError:
        return None
    except OSError:
        pass
    return inodes
