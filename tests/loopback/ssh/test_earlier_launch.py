"""A launch finds the cut-off agents of the same command, and no others."""

import os
import secrets
import socket
from types import SimpleNamespace

from twisted.internet.threads import deferToThread

from flodl_tw.core.outage import TcpStatus
from flodl_tw.ssh import earlier_launch
from flodl_tw.ssh.earlier_launch import (
    CutOffAgent,
    LaterLaunchFactory,
    find_cut_off_agents,
    format_prefix,
    wait_for_agents,
)
from tests.support.waiting import ReactorTestCase, waits


def create_workers(*, is_cut_off=False, has_link_ended=False, is_controller_leaving=False, status=None):
    contact = SimpleNamespace(is_cut_off=is_cut_off, is_controller_leaving=is_controller_leaving, timeout_secs=300)
    link = SimpleNamespace(ended=has_link_ended, contact=contact, transport=status)
    return SimpleNamespace(link=link, children=SimpleNamespace(grace=30))


class EarlierLaunchTests(ReactorTestCase):
    def setUp(self):
        self.directory = secrets.token_hex()
        self.prefix = format_prefix(self.directory, ["train.py", "a b"])
        self.patch(earlier_launch, "REPLY_SECS", 60)
        self.patch(earlier_launch, "read_tcp_status", lambda transport: transport)

    def listen(self, workers, prefix=None):
        from twisted.internet import reactor

        factory = LaterLaunchFactory(lambda: workers)
        factory.listen(reactor, prefix or self.prefix)
        self.addCleanup(factory.port.stopListening)
        return factory

    def find(self):
        return deferToThread(find_cut_off_agents, self.prefix)

    @waits
    async def test_every_query_finds_each_agent_that_has_ranks_but_no_contact(self):
        self.listen(create_workers(is_cut_off=True))
        self.listen(create_workers(has_link_ended=True))
        self.listen(create_workers(status=TcpStatus(is_unanswered=True, quiet_secs=5)))
        for _ in range(2):
            found = sorted((agent.pid, agent.max_secs) for agent in await self.find())
            self.assertEqual(found, [(os.getpid(), secs) for secs in (150, 580, 580)])

    @waits
    async def test_healthy_jobs_and_other_commands_are_ignored(self):
        self.listen(None)
        self.listen(create_workers())
        self.listen(create_workers(status=TcpStatus(is_unanswered=True, quiet_secs=0.5)))
        self.listen(create_workers(is_cut_off=True), format_prefix(self.directory, ["train.py", "a", "b"]))
        self.listen(create_workers(is_cut_off=True), format_prefix(f"{self.directory}\udcff", ["train.py", "a b"]))
        self.assertEqual(await self.find(), [])

    @waits
    async def test_another_user_cannot_delay_the_job(self):
        self.listen(create_workers(is_cut_off=True))
        self.patch(earlier_launch, "get_peer_credentials", lambda sock: (1, os.geteuid() + 1))
        self.assertEqual(await self.find(), [])

    @waits
    async def test_wait_ends_at_its_limit_or_with_contact_or_without_ranks(self):
        factory = self.listen(create_workers(is_cut_off=True))
        agents = await self.find()
        self.assertFalse(await deferToThread(wait_for_agents, agents, 0))
        for factory.get_workers in (create_workers, lambda: None):
            self.assertTrue(await deferToThread(wait_for_agents, agents, 0))

    @waits
    async def test_late_message_from_a_launcher_that_has_exited_does_not_end_the_wait(self):
        factory = self.listen(create_workers(is_cut_off=True))
        agents = await self.find()

        just_heard = TcpStatus(is_unanswered=True, quiet_secs=0.004)
        factory.get_workers = lambda: create_workers(is_controller_leaving=True, status=just_heard)
        self.assertFalse(await deferToThread(wait_for_agents, agents, 0))
        self.assertEqual(len(await self.find()), 1)

    def test_silent_agent_counts_only_if_it_was_cut_off_before(self):
        self.patch(earlier_launch, "REPLY_SECS", 0.01)
        address = f"\0{self.prefix}0"
        with socket.socket(socket.AF_UNIX) as frozen:
            frozen.bind(address)
            frozen.listen()
            self.assertEqual(find_cut_off_agents(self.prefix), [])
            self.assertFalse(wait_for_agents([CutOffAgent(address, 1, 60)], 0))
