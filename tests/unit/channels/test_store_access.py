"""Which processes at a host's address may use the store."""

from dataclasses import replace

from flodl_tw.channels import join, store_access
from flodl_tw.channels.store import MAX_EARLY_BYTES
from flodl_tw.core.addresses import LOOPBACK, classify
from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.extensions import Advertised, decode_extension
from flodl_tw.core.wire.store_clients import ClientAnswer, ClientQuery
from flodl_tw.mux import peeker
from flodl_tw.net.peer_uid import Peer
from flodl_tw.net.socket_table import Socket
from flodl_tw.testing import ClockedController
from tests.support.agent_dial import AGENT_OPTIONS, AgentDial
from tests.support.in_memory import InMemoryTestCase
from tests.unit.channels.store_channel import PING, PONG, store_settings
from tests.unit.core.store.queries import HELLO

ADDRESS = "10.0.0.1"
DIRECT = replace(AGENT_OPTIONS, source_address=ADDRESS, source_port=40000)
LOCAL = replace(DIRECT, source_address=LOOPBACK)


class AccessTestCase(InMemoryTestCase):
    address = ADDRESS

    def form(self, *options, **fields):
        self.harness = ClockedController(store_settings(target_ranks=len(options)), **fields)
        agents = [
            AgentDial(self.harness, f"h{index}", self.address, options=each) for index, each in enumerate(options)
        ]
        self.harness.turn()
        for agent in agents:
            agent.messages()
        return agents

    def connect(self, data=HELLO + PING):
        client = self.harness.dial(self.address, port=50000)
        client.send(data)
        self.harness.turn()
        return client

    def answer(self, agent, is_own):
        (query,) = (message for message in agent.messages() if isinstance(message, ClientQuery))
        agent.send(agent.talk.encode_extension(ClientAnswer(query.id, is_own)))
        self.harness.turn()
        return query

    def assert_served(self, client):
        self.assertEqual((client.received(), client.closed), (PONG, False))

    def assert_refused(self, client):
        self.assertEqual((client.received(), client.closed), (b"", True))


class RemoteTests(AccessTestCase):
    def test_client_waits_for_a_slow_agent_and_is_served(self):
        (agent,) = self.form(DIRECT)
        client = self.connect()
        self.harness.clock.advance(3600)
        self.assertEqual((client.received(), client.closed), (b"", False))
        self.assertEqual(self.answer(agent, True), ClientQuery(1, ADDRESS, 50000))
        self.assert_served(client)

    def test_stranger_is_refused_with_the_remedy(self):
        (agent,) = self.form(DIRECT)
        client = self.connect()
        self.answer(agent, False)
        self.assert_refused(client)
        self.line("--advertise")

    def test_one_of_several_agents_at_an_address_suffices(self):
        agents = dict(zip(("h0", "h1"), self.form(DIRECT, DIRECT), strict=True))
        client = self.connect()
        first, second = self.harness.controller.run.store.list_members(classify(ADDRESS))
        self.answer(agents[first.host], False)
        self.answer(agents[second.host], True)
        self.assert_served(client)

    def test_host_that_has_left_vouches_for_nobody(self):
        first, second = self.form(DIRECT, DIRECT)
        waiting = self.connect()
        second.reset()
        first.reset()
        self.harness.turn()
        self.assert_refused(waiting)

    def test_other_destination_is_named(self):
        (agent,) = self.form(DIRECT)
        client = self.harness.dial(ADDRESS)
        client.transport.hostAddr = type(client.transport.hostAddr)("TCP", "10.1.0.100", 29500)
        client.send(HELLO)
        self.assertEqual(self.answer(agent, True).destination, "10.1.0.100")

    def test_answer_for_a_client_that_has_left_is_ignored(self):
        (agent,) = self.form(DIRECT)
        self.connect().hang_up()
        self.answer(agent, True)
        self.assertEqual((self.harness.controller.run.store.clients, agent.closed), (set(), False))

    def test_early_queries_are_bounded_and_all_answered(self):
        (agent,) = self.form(DIRECT)
        count = MAX_EARLY_BYTES // len(PING) + 1
        client = self.connect(HELLO + PING * count)
        self.assertEqual(client.transport.producerState, "paused")
        self.answer(agent, True)
        for _ in range(count):
            self.harness.turn()
        self.assertEqual((client.received(), client.transport.producerState), (PONG * count, "producing"))

    def test_address_suffices_where_nobody_can_tell_the_user(self):
        for options in (AGENT_OPTIONS, replace(DIRECT, source_address="172.17.0.2"), replace(DIRECT, source_port=1)):
            self.form(DIRECT, options)
            self.assert_served(self.connect())

    def test_advertised_address_suffices(self):
        (agent,) = self.form(DIRECT)
        agent.send(agent.talk.encode_extension(Advertised((ADDRESS,))))
        self.assert_served(self.connect())

    def test_query_needs_an_ip_address(self):
        self.assertRaises(WireError, decode_extension, ClientQuery.KIND, b'{"id": 1, "address": "a", "port": 1}')


class LocalTests(AccessTestCase):
    address = LOOPBACK

    def connect_as(self, peer, uid=7, agent_uid=8, *, is_rank=False, lacks_table=False):
        patches = (
            self.patch(peeker, "identify_peer", lambda transport: peer),
            self.patch(store_access, "find_peer_socket", lambda transport: uid and Socket(uid, 1)),
            self.patch(join, "find_peer_socket", lambda transport: agent_uid and Socket(agent_uid, 2)),
            self.patch(store_access, "is_rank_process", lambda transport: is_rank),
            self.patch(store_access, "lacks_socket_table", lambda transport: lacks_table),
        )
        client = self.connect()
        for patch in patches:
            patch.restore()
        return client

    def test_owner_needs_no_agent(self):
        self.form(LOCAL)
        self.assert_served(self.connect_as(Peer.OWNER))

    def test_agent_under_another_account_vouches_for_its_ranks(self):
        (agent,) = self.form(LOCAL)
        client = self.connect_as(Peer.OTHER_USER)
        self.answer(agent, True)
        self.assert_served(client)

    def test_controller_checks_for_a_host_that_cannot(self):
        self.form(AGENT_OPTIONS)
        self.assert_refused(self.connect_as(Peer.OTHER_USER))
        self.assert_refused(self.connect_as(Peer.UNKNOWN))
        self.assert_served(self.connect_as(Peer.OTHER_USER, uid=8))
        self.assert_served(self.connect_as(Peer.OTHER_USER, is_rank=True))
        self.assert_served(self.connect_as(Peer.UNKNOWN, lacks_table=True))

    def test_address_suffices_behind_nat_on_this_machine(self):
        self.form(AGENT_OPTIONS)
        self.assert_served(self.connect_as(Peer.UNKNOWN, uid=None, agent_uid=None))
        self.assert_refused(self.connect_as(Peer.OTHER_USER, agent_uid=None))
        self.assert_refused(self.connect_as(Peer.UNKNOWN, uid=None))

    def test_open_admission_and_tunnels_admit_every_local_user(self):
        for field in ("open_admission", "tunnel_only"):
            self.form(LOCAL, **{field: True})
            self.assert_served(self.connect_as(Peer.OTHER_USER))
