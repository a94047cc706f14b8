"""The root cause of a failure among real gloo ranks."""

from __future__ import annotations

from tests.real.torch.cases import LONG, Newest


class RootCauseTests(Newest):
    def test_exception_is_the_cause_although_its_peer_exits_first(self) -> None:
        command = self.run_world("-n", "2", "--hosts", "2", program=self.program("slow_exit.py", fresh=True))
        self.assertEqual(command.wait(LONG), 1)
        place = r"slow_exit.py:14 in <module>: raise ValueError"
        self.assertRegex(command.cause, rf"^rank 1 on .* raised an exception.*\n.*{place}.*\n  ValueError: bad batch")
        self.assertIn("as a consequence, rank 0", command.err)
