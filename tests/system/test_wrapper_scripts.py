"""Under ``launch``, a stop signal reaches a program behind a shell script exactly once, and lets it save."""

import signal

from flodl_tw.agent.workers.shells import REACTION_SECS
from tests.loopback.agents import SH, AgentTestCase
from tests.support.wrapper_scripts import IDLE_TRAP, TEE, THEN, TRAIN, WrapperTestCase, forward, in_subshell

COUNT_SIGNALS = f"""
trap 'echo signal; left=3' INT TERM
echo ready
left=600
while [ $((left -= 1)) -ge 0 ]; do (trap '' INT TERM; exec sleep {REACTION_SECS / 2}) & wait $!; done
"""

FORWARD_LATE = "sleep 1; kill -TERM $pid"
SAVED_AFTER_EITHER_SIGNAL = {
    "exec": f"exec {TRAIN}",
    "like uv run": f'exec "$PY" like_uv.py {TRAIN}',
    "idle trap": IDLE_TRAP + TRAIN,
    "idle trap, PYTHONPATH replaced": f"{IDLE_TRAP}PYTHONPATH=. {TRAIN}",
    "idle trap, beside a monitor": f"{IDLE_TRAP}sleep 600 &\n{TRAIN}\nkill $!",
    "idle trap, python | tee": f"{IDLE_TRAP}{TRAIN} 2>&1 | tee job.log",
    "idle trap around a forwarding script": f"{IDLE_TRAP}bash forward.sh",
    "forwarding": forward(TRAIN),
    "forwarding, sh": "exec sh forward.sh",
    "forwarding, stdin kept": forward(f"{TRAIN} <&0"),
    "forwarding, setsid": forward(f"setsid {TRAIN}"),
    "forwarding twice": forward("bash forward.sh"),
    "forwarding, exec > >(tee)": TEE + forward(TRAIN),
    "forwarding, subshell": forward(in_subshell(TRAIN)),
    "forwarding, function": f"train() {{ exec {TRAIN}; }}\n" + forward("train"),
    "forwarding, function and PID file": f"train() {{ {TRAIN}; }}\n" + forward("train", "kill $(cat pid)"),
    "forwarding, SIGQUIT handled": forward(f"{TRAIN} --quit"),
    "forwarding, set -e and short sleeps": (
        f"set -e\ntrap 'kill -TERM $pid' TERM INT\n{TRAIN} & pid=$!\nwhile kill -0 $pid; do sleep 4; done"
    ),
    "forwarding, sleep beyond the grace period": forward(TRAIN, wait="while kill -0 $pid; do sleep 600; done"),
    "forwarding late": forward(TRAIN, FORWARD_LATE),
    "forwarding late, subshell": forward(in_subshell(TRAIN), FORWARD_LATE),
    "trap sends SIGUSR1": forward(f"{TRAIN} --usr1", "kill -USR1 $pid"),
    "trap sends SIGUSR1, subshell": forward(in_subshell(f"{TRAIN} --usr1"), "kill -USR1 $pid"),
    "trap writes a stop file": forward(f"{TRAIN} --file", "touch stop"),
}
"""An idle trap handles the signal without forwarding it."""
SAVED_AFTER_SIGINT = {
    "foreground": TRAIN + THEN,
    "foreground, PYTHONPATH replaced": f"export PYTHONPATH=.\n{TRAIN}{THEN}",
    "foreground, EXIT trap": f"trap 'echo cleaning up' EXIT\n{TRAIN}{THEN}",
    "foreground, exec > >(tee)": TEE + TRAIN + THEN,
    "python | tee": f"{TRAIN} 2>&1 | tee job.log",
    "sh -c": f"exec sh -c 'cd . && {TRAIN}; echo finished'",
    "retry loop": f"until {TRAIN}; do sleep 1; done",
    "nested scripts": f"bash plain.sh{THEN}",
    "idle trap, nested scripts": f"{IDLE_TRAP}bash plain.sh",
    "plain script around a forwarding one": f"bash forward.sh{THEN}",
    "like uv run, in a script": f'"$PY" like_uv.py {TRAIN}{THEN}',
}
"""SIGTERM kills a shell of these wrappers, after which the trainer's worker is terminated too."""


class CheckpointTests(WrapperTestCase):
    def test_trainers_save_after_sigterm(self):
        self.assert_saved(SAVED_AFTER_EITHER_SIGNAL, signal.SIGTERM, save_secs=2)

    def test_trainers_save_after_sigint(self):
        self.assert_saved(SAVED_AFTER_EITHER_SIGNAL | SAVED_AFTER_SIGINT, signal.SIGINT, save_secs=2)


class WrapperScriptTests(AgentTestCase):
    def assert_signaled_once(self, wrapper, number):
        argv = ("launch", "--standalone", "--stop-grace=600", "--no-python", *SH, wrapper)
        node = self.command(*argv, environ={"PROGRAM": COUNT_SIGNALS})
        node.wait_for_output(b"ready")
        node.send_signal(number)
        self.assertEqual((node.wait(), node.out), (128 + number, b"ready\nsignal\n"))

    def test_sigint_passes_through_nested_shells(self):
        self.assert_signaled_once("""trap : INT; bash -c 'sh -c "$PROGRAM"; :'; :""", signal.SIGINT)

    def test_sigterm_passes_through_a_trap_without_reaching_its_commands(self):
        wrapper = f"""trap 'sleep {2 * REACTION_SECS} || echo interrupted' TERM; sh -c "$PROGRAM"; :"""
        self.assert_signaled_once(wrapper, signal.SIGTERM)

    def test_signal_that_the_script_forwards_is_not_repeated(self):
        self.assert_signaled_once("""trap 'kill $!' TERM; sh -c "$PROGRAM" & wait; wait""", signal.SIGTERM)

    def test_sigint_ends_a_script_that_only_sleeps(self):
        script = "sh -c 'echo ready; exec sleep 30'; echo continued"
        node = self.command("launch", "--standalone", "--stop-grace=600", "--no-python", "bash", "-c", script)
        node.wait_for_output(b"ready")
        node.send_signal(signal.SIGINT)
        self.assertEqual((node.wait(), node.out), (128 + signal.SIGINT, b"ready\n"))
