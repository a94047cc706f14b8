"""The effect of a signal on chains of wrappers, in a fake /proc."""

import tempfile
from pathlib import Path
from signal import SIGHUP
from unittest import TestCase, mock

from flodl_tw.agent.workers.signal_path import Effect, predict_effect
from flodl_tw.util import proc

LEADER = 100


class EffectTests(TestCase):
    def predict(self, *chain, has_probe=True):
        """Each item is a name and ``dies``, ``catches`` or ``ignores``, and is the child of the one before."""
        with tempfile.TemporaryDirectory() as root, mock.patch.object(proc, "ROOT", root):
            for pid, item in enumerate(chain, LEADER):
                name, action = item.split()
                directory = Path(root, str(pid))
                directory.mkdir()
                (directory / "comm").write_text(f"{name}\n")
                (directory / "exe").symlink_to(f"/bin/{name}")
                (directory / "stat").write_text(f"{pid} ({name}) S {pid - 1}")
                masks = f"SigBlk:\t0\nSigIgn:\t{action == 'ignores':d}\nSigCgt:\t{action == 'catches':d}\n"
                (directory / "status").write_text(masks)
            return predict_effect(LEADER, pid if has_probe else LEADER, SIGHUP)

    def test_program_decides_behind_any_forwarding_wrapper(self):
        for wrappers in ([], ["uv catches"], ["starter catches", "supervisor catches"]):
            self.assertIs(self.predict(*wrappers, "python dies"), Effect.FATAL)
            self.assertIs(self.predict(*wrappers, "python catches"), Effect.HANDLED)
            self.assertIs(self.predict(*wrappers, "python ignores"), Effect.IGNORED)

    def test_known_wrappers_are_followed_without_a_probe(self):
        self.assertIs(self.predict("starter catches", "uv catches", "train dies", has_probe=False), Effect.FATAL)

    def test_child_of_a_program_with_a_handler_does_not_count(self):
        self.assertIs(self.predict("uv catches", "train catches", "worker dies", has_probe=False), Effect.HANDLED)

    def test_trap_keeps_the_signal_from_the_program(self):
        self.assertIs(self.predict("bash catches", "python dies"), Effect.HANDLED)
        self.assertIs(self.predict("uv catches", "bash catches", "python dies"), Effect.HANDLED)

    def test_wrapper_that_does_not_catch_the_signal_decides(self):
        self.assertIs(self.predict("bash dies", "python catches"), Effect.FATAL)
        self.assertIs(self.predict("bash ignores", "python catches"), Effect.IGNORED)
