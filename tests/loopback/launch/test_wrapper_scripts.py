"""A stop signal lets a trainer save behind a wrapper script. ``tests/system`` has the whole table of wrappers."""

import signal

from flodl_tw.agent.workers.shells import REACTION_SECS
from tests.support.wrapper_scripts import IDLE_TRAP, TEE, TRAIN, WrapperTestCase, forward, in_subshell


class CheckpointTests(WrapperTestCase):
    def test_only_a_foreground_command_is_signaled(self):
        wrappers = {
            "foreground": IDLE_TRAP + TRAIN,
            "tee": TEE + forward(TRAIN),
            "subshell": forward(in_subshell(TRAIN)),
        }
        self.assert_saved(wrappers, signal.SIGTERM, save_secs=2 * REACTION_SECS)
