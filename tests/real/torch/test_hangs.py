"""Hang detection with real DDP. ``benchmarks/hangs.py`` injects more kinds of faults."""

import re

from tests.real.torch.cases import LONG, Newest


class HangTests(Newest):
    def test_sleeping_rank_is_named(self) -> None:
        run = self.run_world("-n", "2", "--hosts", "2", "--hang-timeout", "4", program=self.program("hangs.py"))
        self.assertEqual(run.wait(LONG), 1, run.err)
        self.assertRegex(
            run.cause, r"(?s)^rank 1 on (box-\d) hung: .* rank 1 on \1 is at +hangs.py:\d+ in load_batch: "
        )

    def test_torch_timeout_has_a_note_only_if_the_late_rank_was_working(self) -> None:
        for activity, hosts in (("work", 1), ("sleep", 0)):
            run = self.run_world("-n", "2", "--hosts", "2", program=self.program("late_rank.py", activity))
            self.assertEqual(run.wait(LONG), 1, run.err)
            suspect = re.match(r"rank 1 on (box-\d) hung", run.cause)
            self.assertTrue(suspect, run.err)
            named = re.findall(r"a rank on (\S+) was still working.*raise torch's timeout", run.cause)
            self.assertEqual(named, [suspect[1]] * hosts, run.err)
