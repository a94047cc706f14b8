"""Hang detection with real DDP. ``benchmarks/hangs.py`` injects more kinds of faults."""

from tests.real.torch.cases import LONG, Newest


class HangTests(Newest):
    def test_sleeping_rank_is_named(self) -> None:
        run = self.run_world("-n", "2", "--hosts", "2", "--hang-timeout", "4", program=self.program("hangs.py"))
        self.assertEqual(run.wait(LONG), 1, run.err)
        self.assertRegex(
            run.cause, r"(?s)^rank 1 on (box-\d) hung: .* rank 1 on \1 is at +hangs.py:\d+ in load_batch: "
        )
