"""Every planned stop lets all ranks save, and their exits count as neither success nor failure."""

import signal

from tests.loopback.agents import SH, AgentTestCase
from tests.support.ports import free_port

SAVES = """
trap 'sleep 0.3; echo saved $TORCHELASTIC_RESTART_COUNT; exit $STATUS' TERM
echo started $TORCHELASTIC_RESTART_COUNT
while :; do sleep 0.1; done
"""


class PlannedStopTests(AgentTestCase):
    def check_stops(self, status):
        endpoint, environ = f"127.0.0.1:{free_port()}", {"HOME": str(self.create_temp_dir()), "STATUS": str(status)}
        options = f"--nnodes 1:3 --rdzv-endpoint {endpoint} --rdzv-conf last_call_timeout=1 --max-preemptions 2"
        nodes = []

        def wait_for_round(number, members):
            for node in members:
                node.wait_for_output(b"started %d" % number)

        for number in range(3):
            nodes.append(self.command("launch", *options.split(), "--no-python", *SH, SAVES, environ=environ))
            wait_for_round(number, nodes)
        self.assertEqual(self.command("restart", endpoint, environ=environ).wait(), 0)
        wait_for_round(3, nodes)
        nodes[2].send_signal(signal.SIGTERM)
        wait_for_round(4, nodes[:2])
        nodes[0].send_signal(signal.SIGTERM)
        self.assertEqual([node.wait() for node in nodes], [143, 1, 143])
        self.assertEqual([node.out.count(b"saved") for node in nodes], [5, 4, 2])
        self.assertEqual([len(node.lines("then SIGKILL in 600 s")) for node in nodes], [3, 3, 1])
        self.assertEqual([len(node.lines("then SIGKILL in 120 s")) for node in nodes], [1, 1, 0])

    def test_ranks_exit_with_0(self):
        self.check_stops(0)

    def test_ranks_exit_with_143(self):
        self.check_stops(143)
