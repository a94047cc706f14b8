"""An authenticated host that sends malformed frames."""

from __future__ import annotations

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.run.settings import AfterRun, RoundSettings, RunSettings
from flodl_tw.core.wire.extensions import CanRestart
from flodl_tw.core.wire.framing import FrameKind, encode_frame
from flodl_tw.core.wire.messages import Accept, WorldFormed
from flodl_tw.testing import ClockedController, FakeDial
from tests.support.in_memory import TOKEN, InMemoryTestCase
from tests.unit.hostile import corpus

PAYLOADS = (b"", *corpus.PAYLOADS, *corpus.ROUNDS, *corpus.REPORTS)
FRAMES = st.tuples(st.sampled_from(FrameKind), corpus.mutated(PAYLOADS))
RUN = RunSettings(
    window=WindowSettings(target_ranks=2, max_rejects=0),
    rounds=RoundSettings(max_restarts=3, able_secs=5, ready_secs=30),
)


class MaliciousHostTests(InMemoryTestCase):
    def host(self, fixture: ClockedController, name: str) -> FakeDial:
        client = fixture.dial(token=TOKEN, proves=True)
        self.assertIsInstance(client.join(host=name), Accept)
        return client

    def test_next_run_is_unaffected(self) -> None:
        @settings(deadline=None, database=None, suppress_health_check=list(HealthCheck))
        @given(st.lists(FRAMES, min_size=1, max_size=6), st.integers(0, 3))
        def check(frames: list[tuple[FrameKind, bytes]], form_at: int) -> None:
            fixture = ClockedController(RUN, after_run=AfterRun.REARM, token=TOKEN)
            sender = self.host(fixture, "liar")
            others = []
            for step, (kind, payload) in enumerate(frames):
                if step == form_at:
                    # Send the remaining frames during training.
                    others.append(self.host(fixture, "honest"))
                    fixture.turn()
                    for client in (sender, *others):
                        client.send(client.talk.encode_extension(CanRestart()))
                sender.send(encode_frame(sender.talk.salt or TOKEN, 4, kind, payload))
                fixture.turn()
            for client in (sender, *others):
                if not client.closed:
                    client.hang_up()
            fixture.clock.advance(700)
            fixture.turn()
            self.assertEqual((len(fixture.front), fixture.state()["joined_hosts"]), (0, 0))
            pair = [self.host(fixture, "a"), self.host(fixture, "b")]
            fixture.turn()
            self.assertEqual([type(client.messages()[0]) for client in pair], [WorldFormed] * 2)
            self.assertEqual(self.flushLoggedErrors(), [])
            fixture.server.stopService()
            self.clear_log()

        check()
