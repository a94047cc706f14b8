"""The token that ``launch`` uses if it is given none, and whose controller a host without one may join."""

import errno
import os
import subprocess
import sys
import unittest
from pathlib import Path
from unittest.mock import patch

from flodl_tw.core.tokens import USER_TOKEN_NAME
from flodl_tw.storage import user_token
from flodl_tw.storage.user_token import load_user_token
from tests.loopback.agents import COMMAND_TIMEOUT, SH, TOKEN, AgentTestCase
from tests.loopback.process import LOOPBACK, WAIT
from tests.loopback.users import NOBODY, create_socket_as, send
from tests.support.capabilities import can_change_user
from tests.support.ports import free_port
from tests.support.store_client import PING, PONG
from tests.unit.core.store.queries import HELLO

RACE = """
import os, sys
from flodl_tw.storage.user_token import load_user_token
start, release = os.pipe()
for _ in range(64):
    if not os.fork():
        os.close(release)
        os.read(start, 1)
        token = load_user_token({"HOME": sys.argv[1]}, has_other_hosts=True)
        os.write(1, f"{token.value.hex()}{token.problem}\\n".encode())
        os._exit(0)
"""


class FileTests(AgentTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        self.path = self.home / USER_TOKEN_NAME
        fallback = patch.object(user_token, "FALLBACK_ROOT", self.create_temp_dir())
        fallback.start()
        self.addCleanup(fallback.stop)

    def load(self, has_other_hosts=True, **environ):
        return load_user_token({"HOME": str(self.home), **environ}, has_other_hosts=has_other_hosts)

    def test_64_processes_agree(self):
        lines = subprocess.check_output([sys.executable, "-c", RACE, self.home], text=True, timeout=COMMAND_TIMEOUT)
        self.assertEqual(lines, self.path.read_text() * 64)
        self.assertEqual((list(self.home.iterdir()), self.path.stat().st_mode & 0o777), ([self.path], 0o600))

    def test_state_directory_does_not_matter(self):
        self.assertEqual(self.load(XDG_STATE_HOME="/a"), self.load(XDG_STATE_HOME="/b"))

    def test_job_on_one_machine_reads_the_file_but_does_not_create_it(self):
        self.assertEqual(self.load(False), self.load(False))
        self.assertFalse(self.path.exists())
        self.assertEqual(self.load(), self.load(False))

    def test_launchers_of_one_machine_agree_without_a_home(self):
        first, second = self.load(HOME=os.devnull), self.load(HOME=str(self.home / "missing"))
        self.assertEqual(first.value, second.value)
        self.assertEqual((second.problem, second.is_faulty), (os.strerror(errno.ENOENT), False))

    def test_exposed_or_damaged_file_is_neither_used_nor_replaced(self):
        for text, mode, problem in ((TOKEN, 0o644, "other users can read"), (TOKEN[:8], 0o600, "32 hex digits")):
            self.path.write_text(text)
            self.path.chmod(mode)
            token = self.load()
            self.assertIn(problem, token.problem)
            self.assertEqual((token.value.hex() == TOKEN, self.path.read_text()), (False, text))

    @unittest.skipUnless(can_change_user(), "only root can give a file to another user")
    def test_planted_file_is_not_used(self):
        planted = self.load().value
        os.chown(self.path, NOBODY, -1)
        self.assertNotEqual(self.load().value, planted)

    @unittest.skipUnless(can_change_user(), "only root can give a file to another user")
    def test_root_leaves_the_file_to_the_homes_user(self):
        os.chown(self.home, NOBODY, -1)
        self.assertEqual((self.load().problem, self.path.stat().st_uid), ("", NOBODY))


class LaunchTests(AgentTestCase):
    def start_node(self, port, *options, **environ):
        argv = ("launch", f"--rdzv-endpoint={LOOPBACK}:{port}", *options, "--no-python", "true")
        return self.command(*argv, environ={"HOME": str(self.create_temp_dir()), **environ})

    def test_only_a_launcher_with_the_users_token_joins(self):
        port, home = free_port(), self.create_temp_dir()
        first = self.start_node(port, "--nnodes=2", HOME=str(home))
        first.wait_for_log("dashboard: ")
        self.assertEqual(self.start_node(port, "--nnodes=2", FLODL_JOIN_TOKEN=TOKEN).wait(), 2)
        stranger = self.join(port, "other")
        self.assertEqual((stranger.wait(), len(stranger.lines(f"~/{USER_TOKEN_NAME}"))), (2, 1))
        self.assertRegex(first.wait_for_log("refused"), "shared home.*FLODL_JOIN_TOKEN.*never put it in srun --export")

        token = Path(home, USER_TOKEN_NAME).read_text().strip()
        self.assertEqual((self.start_node(port, "--nnodes=2", FLODL_JOIN_TOKEN=token).wait(), first.wait()), (0, 0))
        self.assertNotIn(token, first.err)

    def test_launchers_on_one_machine_need_no_shared_home(self):
        port = free_port()
        for node in [self.start_node(port, "--nnodes=2") for _ in range(2)]:
            self.assertEqual((node.wait(), node.lines("token")), (0, []))

    def test_faulty_file_is_named_at_once_and_one_machine_still_trains(self):
        port, home = free_port(), self.create_temp_dir()
        Path(home, USER_TOKEN_NAME).touch(0o600)
        for node in [self.start_node(port, "--nnodes=2", HOME=str(home)) for _ in range(2)]:
            self.assertEqual((node.wait(), len(node.lines("got 0 characters): delete it"))), (0, 1), node.err)

    def test_queued_job_waits_although_the_file_was_created_after_the_first_job(self):
        port, home = free_port(), self.create_temp_dir()
        argv = (
            "launch",
            f"--master-port={port}",
            "--no-python",
            *SH,
            f"echo; until [ -e {home}/end ]; do sleep 0.1; done",
        )
        first = self.command(*argv, environ={"HOME": str(home)})
        first.wait_for_output(b"\n")
        load_user_token({"HOME": str(home)}, has_other_hosts=True)
        second = self.command(*argv, environ={"HOME": str(home)})
        second.wait_for_log("waiting up to")
        Path(home, "end").touch()
        self.assertEqual((first.wait(), second.wait(), second.out), (0, 0, b"\n"))

    def test_own_controller_needs_no_token(self):
        self.assertEqual(self.start_node(self.start("--target-ranks=1").port).wait(), 0)

    @unittest.skipUnless(can_change_user(), "only root can listen as another user")
    def test_nothing_is_sent_to_another_users_server(self):
        with create_socket_as(NOBODY) as server:
            server.bind((LOOPBACK, 0))
            server.listen()
            server.settimeout(WAIT)
            _, port = server.getsockname()
            for command in (self.start_node(port), self.join(port, "a"), self.join(port, "a", "--check")):
                self.assertEqual((command.wait(), len(command.lines("belongs to another user"))), (2, 1), command.err)
                with server.accept()[0] as connection:
                    self.assertEqual(connection.recv(1), b"")

    @unittest.skipUnless(can_change_user(), "only root can connect as another user")
    def test_agents_tunnel_refuses_other_users(self):
        controller = self.start("--target-ranks=1", "--store-admission=agent")
        agent = self.join(controller.port, "a", program=(*SH, "echo $MASTER_PORT; exec sleep 600"))
        agent.wait_for_output(b"\n")
        port = int(agent.out.split()[-1])
        self.assertEqual([send(port, HELLO + PING, user) for user in (0, NOBODY)], [PONG, b""])
        agent.wait_for_log("another user's process")
