"""The map of timers in the guide of ``core.run`` has the values of the code."""

import re
from unittest import TestCase

from flodl_tw.agent.round.rank_pauser import GUARDIAN_DELAY_SECS
from flodl_tw.agent.round.stop_agreement import AGENT_KILL_SECS, GUARDIAN_KILL_SECS
from flodl_tw.channels.outage_watcher import LATE_SECS
from flodl_tw.controller.silence_watcher import SILENCE_SECS
from flodl_tw.core import run
from flodl_tw.core.outage import compute_max_wait
from flodl_tw.core.run.barrier import FENCE_MARGIN_SECS
from flodl_tw.core.run.outage_rule import compute_pause_secs
from flodl_tw.limits import Limits
from flodl_tw.settings import ControllerSettings
from flodl_tw.ssh.host import DROP_SECS, TUNNEL_SECS


class LivenessMapTests(TestCase):
    def test_times_are_those_of_the_code(self):
        early_secs = ControllerSettings.from_options({}).run.rounds.early_loss_secs
        pause_secs = compute_pause_secs(early_secs)
        expected = [
            (LATE_SECS, "OutageWatcher"),
            (SILENCE_SECS, "SilenceWatcher"),
            (DROP_SECS, "LauncherLink"),
            (pause_secs, "RankPauser"),
            (pause_secs + GUARDIAN_DELAY_SECS, "guardian"),
            (early_secs, "should_give_up"),
            (Limits().link_stall, "the kernel"),
            (Limits().heartbeat, "JoinProtocol"),
            (Limits().heartbeat, "guardian"),
            (TUNNEL_SECS, "LauncherLink"),
            (AGENT_KILL_SECS, "StopAgreement"),
            (GUARDIAN_KILL_SECS, "guardian"),
            (FENCE_MARGIN_SECS, "KnownStops"),
        ]
        rows = re.findall(r"^ *([\d.]+) s  +\w+  +(.+?)  ", run.__doc__, re.MULTILINE)
        self.assertEqual([(float(secs), owner) for secs, owner in rows], expected)
        self.assertIn(f"by up to {compute_max_wait(0)} s", run.__doc__)
