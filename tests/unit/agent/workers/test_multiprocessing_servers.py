"""Which leftover processes are only multiprocessing's own servers."""

import threading
from unittest import TestCase, mock

from flodl_tw.agent.workers import multiprocessing_servers
from flodl_tw.util import proc

FORK_SERVER = b"python\0-u\0-c\0from multiprocessing.forkserver import main; main(7, 9, ['__main__'])\0"
TRACKER = b"python\0-u\0-c\0from multiprocessing.resource_tracker import main;main(6)\0"


class ServerTests(TestCase):
    def setUp(self):
        self.readers = set()

    def omit(self, commands, sessions=None, max_secs=60):
        """Each command's index is its PID. In place of arguments, it can be an error or an event to wait for."""

        def read(path):
            self.readers.add(threading.current_thread())
            command = commands[int(path.split("/")[0])]
            if isinstance(command, OSError):
                raise command
            if isinstance(command, threading.Event):
                command.wait()
                command = b""
            return command.decode()

        with (
            mock.patch.object(proc, "_read", read),
            mock.patch.object(multiprocessing_servers, "MAX_READ_SECS", max_secs),
        ):
            return multiprocessing_servers.omit_servers(sessions or [range(len(commands))])

    def test_servers_are_omitted(self):
        self.assertEqual(self.omit([FORK_SERVER, TRACKER]), [])
        self.assertNotIn(threading.current_thread(), self.readers)

    def test_processes_that_are_exiting_or_gone_are_omitted(self):
        self.assertEqual(self.omit([b"", FileNotFoundError(), ProcessLookupError(), TRACKER]), [])

    def test_saver_is_kept(self):
        self.assertEqual(self.omit([TRACKER, b"rsync\0checkpoint\0"]), [0, 1])

    def test_descendant_of_the_fork_server_is_kept(self):
        self.assertEqual(self.omit([FORK_SERVER, FORK_SERVER]), [0, 1])

    def test_each_rank_has_its_own_servers(self):
        self.assertEqual(self.omit([FORK_SERVER, FORK_SERVER, b"cp\0"], [[0], [1], [2]]), [2])

    def test_unreadable_process_is_kept(self):
        self.assertEqual(self.omit([PermissionError()]), [0])

    def test_process_that_blocks_its_reader_is_kept(self):
        lock = threading.Event()
        self.addCleanup(lock.set)
        self.assertEqual(self.omit([lock], max_secs=0), [0])

    def test_nothing_is_read_at_the_process_limit(self):
        with mock.patch.object(threading.Thread, "start", side_effect=RuntimeError):
            self.assertEqual(self.omit([FORK_SERVER]), [0])
        self.assertEqual(self.readers, set())
