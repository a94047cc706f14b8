"""What a round leaves behind: its tunnel, and the ranks of a killed agent."""

import os
import signal

from tests.loopback.process import LOOPBACK, alive, until
from tests.support.certificates import issue_certificate, read_pin, write_pair
from tests.support.failover import RANK, FailoverTestCase
from tests.support.process_sockets import LISTEN, find_sockets

OPTIONS = ("--interface", LOOPBACK, "--target-ranks=1", "--max-restarts=1")


class RoundCleanupTests(FailoverTestCase):
    def test_tunnel_closes_with_its_round(self):
        agent = self.join(self.start(*OPTIONS, "--store-admission=agent").port, "a", program=RANK)
        rank = self.wait_for_rank(agent)
        (tunnel,) = until(lambda: find_sockets(agent.pid, LISTEN), "the tunnel")
        os.kill(rank, signal.SIGKILL)
        self.wait_for_rank(agent, 1)
        self.assertNotIn(tunnel, find_sockets(agent.pid, LISTEN))

    def test_killed_agent_does_not_cost_its_grace_period_over_tls(self):
        """The guardian closes the connection without close_notify, which must not count as a reset."""
        certificate, key = write_pair(self.create_temp_dir(), "controller", issue_certificate(None, "controller"))
        controller = self.start(*OPTIONS, "--spare-ranks=1", "--tls-cert", certificate, "--tls-key", key)
        options = ("--tls-pin", read_pin(certificate), "--stop-grace=600")
        agent = self.join(controller.port, "a", *options, program=RANK)
        old_rank = self.wait_for_rank(agent)
        self.kill_on_cleanup(old_rank, agent.guardian())
        spare = self.join(controller.port, "spare", *options, program=RANK)
        agent.send_signal(signal.SIGKILL)
        new_rank = self.wait_for_rank(spare, 1)
        self.assertFalse(alive(old_rank))
        os.kill(new_rank, signal.SIGTERM)
        self.assertEqual((spare.wait(), controller.wait()), (0, 0))
