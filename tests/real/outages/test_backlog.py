"""After an outage, a host's heartbeats can return long before a lost message to it is sent again."""

import re

from tests.real.outages.cases import OutageTestCase
from tests.real.outages.jobs import RECOVERY_SECS, create_controller_mode
from tests.real.outages.lab import HOSTS
from tests.support.full import full_only
from tests.support.network import SUBNET, wait_until

BIRCH_ADDRESS = f"{SUBNET}.{HOSTS.index('birch') + 2}"
OUTAGE_SECS = 12
"""The heartbeats return with birch's sixth retransmission, 13 to 18 s after the start."""
MIN_RTO = "300ms"
"""With this timeout, the controller's sixth retransmission comes after about 20 s, and its seventh after about 39 s."""
LOST_RETRANSMISSIONS = 6
SCALE = "0.5"
"""Gives a host 15 s to get ready. With much less, the controller would probe the host between any two heartbeats."""
DROP_MESSAGES = """
add chain bridge lab messages { type filter hook forward priority 0; }
add rule bridge lab messages oifname "to-birch" tcp flags & psh == psh drop
"""


class BacklogTests(OutageTestCase):
    def prepare_network(self):
        self.lab.run("ip", "-n", "head", "route", "change", f"{SUBNET}.0/24", "dev", "eth0", "rto_min", MIN_RTO)

    def read_backoff(self):
        """Return the number of unanswered retransmissions from the controller to birch."""
        output = self.lab.run("ss", "-N", "head", "-Htni", "state", "established", "dst", BIRCH_ADDRESS)
        match = re.search(r"\bbackoff:(\d+)", output)
        return int(match[1]) if match else 0

    @full_only
    def test_next_world_waits_for_a_host_whose_heartbeats_return_first(self):
        self.start(create_controller_mode("--max-restarts=1", "--stop-grace=1"), FLODL_NET_TIMEOUT_SCALE=SCALE)
        # Which side retransmits first is a matter of chance. Dropping the controller's data for longer decides it.
        self.lab.run("nft", DROP_MESSAGES)
        self.lab.cut_off("birch", secs=OUTAGE_SECS)
        (rank,) = self.lab.find_events("start", host="alder")
        self.lab.kill(rank.pid)
        wait_until(lambda: self.read_backoff() >= LOST_RETRANSMISSIONS, "the last lost retransmission")
        self.lab.run("nft", "flush chain bridge lab messages")

        self.wait_for_message("head", "birch is responding again")
        self.assertGreater(self.read_backoff(), 0, "the message was not delayed")
        outcome = self.lab.commands["head"].wait_for("forms again|not ready for the next round", RECOVERY_SECS)
        self.assertEqual(outcome[0], "forms again")
        self.wait_for_round(1, "alder", "birch")
        self.assert_finishes_on("alder", "birch")
