"""Phase transitions and failure records."""

from __future__ import annotations

import unittest
from itertools import product

from flodl_tw import FailureKind, Phase, RunFailure
from flodl_tw.core.diagnosis.failure import format_earlier_cause
from flodl_tw.core.run.state import OPEN, TRANSITIONS, RunState


class StateTests(unittest.TestCase):
    def test_invalid_transition_raises_and_keeps_the_phase(self) -> None:
        valid = {
            (OPEN, Phase.FORMING),
            (Phase.FORMING, Phase.TRAINING),
            (Phase.TRAINING, OPEN),
            (Phase.TRAINING, Phase.DONE),
        }
        valid |= {(phase, Phase.FAILED) for phase in (OPEN, Phase.FORMING, Phase.TRAINING)}
        for old, new in product(TRANSITIONS, (OPEN, *Phase)):
            state = RunState(bytes(16), closed_phase=old)
            if (old, new) in valid:
                state.transition(new)
                self.assertEqual((state.closed_phase, state.has_ended), (new, new in (Phase.DONE, Phase.FAILED)))
            else:
                self.assertRaises(RuntimeError, state.transition, new)
                self.assertIs(state.closed_phase, old)

    def test_headline_is_one_line_without_error_or_notes(self) -> None:
        failure = RunFailure(FailureKind.COORDINATOR, "a {b}\nc", error="error").with_notes("note")
        self.assertEqual((failure.headline, str(failure)), ("a {b} c", "a {b}\nc (error); note"))

    def test_earlier_cause_omits_only_a_repeated_error(self) -> None:
        first, other = (RunFailure(FailureKind.RANK_ERROR, error=error) for error in ("KeyError", "OSError"))
        self.assertNotIn("KeyError", format_earlier_cause(first, first))
        self.assertIn("KeyError", format_earlier_cause(first, other))
