"""Mutated, fragmented input on every channel of a controller."""

from __future__ import annotations

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.messages import Accept
from flodl_tw.core.wire.proxy_protocol import parse_networks
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import InMemoryTestCase
from tests.unit.hostile import corpus
from tests.unit.hostile.port_requests import REQUESTS, RUN

HOST, PROXY = "10.0.0.1", "10.0.0.7"


class PortTests(InMemoryTestCase):
    def test_mutated_input_logs_no_error_and_leaks_no_connection(self) -> None:
        fixture = ClockedController(
            RUN, after_run=AfterRun.REARM, native_rendezvous=True, proxies=parse_networks(PROXY), max_pending=8
        )

        @settings(deadline=None, database=None, suppress_health_check=list(HealthCheck))
        @given(
            corpus.mutated(REQUESTS), st.sampled_from((HOST, PROXY, "127.0.0.1")), st.integers(1, 200), st.booleans()
        )
        def check(data: bytes, peer: str, size: int, trains: bool) -> None:
            host = fixture.dial(HOST)
            if trains:
                # Rank channels are open only during training.
                self.assertIsInstance(host.join(make_hello("honest")), Accept)
                fixture.turn()
            client = fixture.dial(peer)
            for at in range(0, len(data), size):
                client.send(data[at : at + size])
            fixture.turn()
            if not client.closed:
                client.hang_up()
            if not host.closed:
                host.hang_up()
            fixture.clock.advance(60)
            fixture.turn()
            self.assertEqual(self.flushLoggedErrors(), [])
            self.assertEqual((len(fixture.front), len(fixture.front.pending)), (0, 0))
            self.clear_log()

        check()
