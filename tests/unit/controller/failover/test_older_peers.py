"""Peers that do not know the join options ``answers_roll_call``, ``stop_grace`` and ``ready_secs``."""

from dataclasses import replace

from twisted.internet.task import deferLater

from flodl_tw.agent.checks.health import HealthChecker
from flodl_tw.agent.control.link import JoinLink
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.failover.session import HostSession
from flodl_tw.core.wire.negotiation import Feature
from tests.unit.controller.failover.cluster import GRACE, ClusterTestCase

UNKNOWN = {"answers_roll_call": False, "stop_grace": None, "ready_secs": None}


class MixedWorldTests(ClusterTestCase):
    def test_roll_call_does_not_wait_for_an_older_agent(self):
        get_options = AgentSettings.join_options.fget
        options = property(lambda each: replace(get_options(each), **(UNKNOWN if each.host == "b" else {})))
        self.patch(AgentSettings, "join_options", options)
        newer, older = self.train()
        older.is_frozen = True
        newer.exit(0, 0)
        self.advance(1)
        self.assertEqual((newer.status, older.status), (0, None))


class OlderPeerTests(ClusterTestCase):
    def setUp(self):
        super().setUp()
        get_options, has_feature = AgentSettings.join_options.fget, JoinLink.has_feature
        self.patch(AgentSettings, "join_options", property(lambda each: replace(get_options(each), **UNKNOWN)))
        self.patch(JoinLink, "has_feature", lambda link, name: name != Feature.ROLL_CALL and has_feature(link, name))

    def test_can_restart_allows_for_the_health_check(self):
        secs = GRACE + 40

        async def check_health(checker):
            host = checker.guardian
            await deferLater(host.clock, secs if host.ranks else 0)

        self.patch(HealthChecker, "_run_command", check_health)
        self.start_controller(resume_timeout=0)
        a, b = (self.add_host(name, health_check=("/bin/true",), health_check_timeout=secs + 1) for name in "ab")
        self.advance(1)
        a.exit(1)
        self.advance(secs)
        self.assertEqual(a.rounds, [0])
        self.advance(5)
        self.assertEqual((a.rounds, b.rounds, self.count("host-evicted")), ([0, 1], [0, 1], 0))

    def test_hosts_finish_without_a_roll_call_across_a_controller_restart(self):
        a, b = self.train()
        a.exit(0, 0)
        self.advance(1)
        self.restart_controller()
        b.exit(0, 0)
        self.advance(1)
        self.assertEqual((a.status, b.status, self.current.phase.value), (0, 0, "done"))

    def test_finished_host_that_never_says_goodbye_does_not_fail_the_run(self):
        self.patch(HostSession, "handle_goodbye", lambda session: None)
        hosts = self.train(resume_timeout=60)
        self.current.settings = replace(self.current.settings, linger_secs=5)
        for host in hosts:
            host.exit(0, 0)
        self.advance(6)
        self.assertEqual([session.is_released for session in self.record.sessions], [True, True])
        self.advance(60)
        self.assertEqual(self.current.phase.value, "done")
