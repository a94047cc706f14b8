"""The agent's part of ``--auto-resume``, with stand-ins for torch and transformers."""

import signal
import sys

from tests.loopback.agents import AgentTestCase
from tests.support.ports import free_port

PACKAGES = {
    "torch.py": "",
    "transformers/__init__.py": "class TrainerCallback: pass",
    "transformers/trainer.py": """
from types import SimpleNamespace
class Arguments:
    output_dir, process_index, should_save, save_only_model = "out", 0, True, False
    world_size = train_batch_size = gradient_accumulation_steps = 1
    auto_find_batch_size, save_total_limit = False, None
class Trainer:
    args, train_dataset = Arguments(), None
    model = SimpleNamespace(named_parameters=list)
    state = SimpleNamespace(global_step=0, max_steps=0)
    callback_handler = SimpleNamespace(callbacks=[], on_log=None)
    def __init__(self, work): self.work = work
    def add_callback(self, callback): self.callback = callback
    def pop_callback(self, callback): pass
    def train(self, resume_from_checkpoint=None, trial=None):
        self.callback.on_train_begin(self.args, self.state, None)
        self.work()
""",
}
START = """
import hashlib, os, signal, sys, time
from transformers.trainer import Trainer
os.chdir(os.environ["PYTHONPATH"])
os.environ["WORLD_SIZE"] = "1"
def fail_first_round(wait):
    if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
        return
    if os.environ["RANK"] == "0":
        open("ready", "w").close()
        wait()
    while not os.path.exists("ready"):
        time.sleep(0.01)
    os._exit(3)
def block():
    # Like a collective of NCCL, this native call never lets a Python handler run.
    hashlib.pbkdf2_hmac("sha256", b"", b"", 2**31 - 1)
"""
NOTICE = "starts over unless it resumes by itself"


class AutoResumeTests(AgentTestCase):
    def launch(self, options, code, *wrapper):
        self.directory = self.create_temp_dir()
        for name, text in (PACKAGES | {"train.py": code}).items():
            (self.directory / name).parent.mkdir(exist_ok=True)
            (self.directory / name).write_text(text)
        # The grace period is longer than the test waits.
        words = f"--auto-resume --nproc-per-node 2 --stop-grace 1h --restart-backoff 0 {options} --no-python".split()
        program = (*wrapper, sys.executable, str(self.directory / "train.py"))
        return self.command("launch", *words, *program, environ={"PYTHONPATH": str(self.directory)})

    def test_blocked_rank_is_killed_at_once_after_a_failure(self):
        code = START + "Trainer(lambda: fail_first_round(block)).train()"
        for options, wrapper, status in (
            ("--max-restarts 1", (), 0),
            ("--max-restarts 1 --no-probe", ("sh", "-c", '"$@"; exit $?', "sh"), 0),
            ("", (), 3),
        ):
            node = self.launch(options, code, *wrapper)
            self.assertEqual(node.wait(), status, node.err)
            self.assertEqual(node.lines("--stop-grace") + node.lines(NOTICE), [])

    def test_rank_with_its_own_handler_keeps_its_grace_period(self):
        handler = "signal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.5), print('saved'), sys.exit(143)))\n"
        node = self.launch("", START + handler + "Trainer(lambda: fail_first_round(lambda: time.sleep(600))).train()")
        self.assertEqual((node.wait(), node.out), (3, b"saved\n"), node.err)

    def test_planned_stop_lets_the_ranks_finish_their_step(self):
        work = """
def work():
    print("ready")
    while not signal.getsignal(signal.SIGTERM).received:
        time.sleep(0.01)
    time.sleep(0.5)
    print("finished the step")
Trainer(work).train()
print("published")
"""
        node = self.launch("--nproc-per-node 1", START + work)
        node.wait_for_output(b"ready")
        node.send_signal(signal.SIGTERM)
        self.assertNotEqual(node.wait(), 0)
        self.assertEqual(node.out, b"ready\nfinished the step\n", node.err)
        self.assertEqual(node.lines(NOTICE), [])

    def test_signals_are_unchanged_in_children_and_after_training(self):
        code = """
def check():
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
def work():
    if not os.fork():
        check()
        os._exit(0)
    assert os.wait()[1] == 0
Trainer(work).train()
check()
"""
        node = self.launch("", START + code)
        self.assertEqual(node.wait(), 0, node.err)

    def test_library_that_cannot_load_its_checkpoints_is_mentioned_at_the_first_launch(self):
        for version, count in (("4.46.3", 1), ("4.47.0", 0)):
            code = f"""
import torch, transformers
torch.__version__, transformers.__version__ = "2.6.0", "{version}"
os.environ.pop("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", None)
Trainer(lambda: None).train()
"""
            node = self.launch("--nproc-per-node 1", START + code)
            self.assertEqual((node.wait(), len(node.lines("transformers before 4.47"))), (0, count), node.err)

    def test_program_without_trainer_is_mentioned_once_if_it_fails(self):
        slow_first_rank = ("sh", "-c", '[ "$RANK" = 0 ] && exec sleep 600; exec "$@"', "sh")
        for wrapper in ((), slow_first_rank):
            node = self.launch("--max-restarts 2", "raise SystemExit(3)", *wrapper)
            self.assertEqual((node.wait(), len(node.lines(NOTICE))), (3, 1), node.err)

    def test_program_without_trainer_is_mentioned_once_at_a_stop(self):
        for handler in ("signal.SIG_DFL", "lambda *_: sys.exit(0)"):
            node = self.launch("", START + f"signal.signal(signal.SIGTERM, {handler}); print('ready'); time.sleep(600)")
            node.wait_for_output(b"ready")
            node.send_signal(signal.SIGTERM)
            node.wait()
            self.assertEqual(len(node.lines(NOTICE)), 1, node.err)

    def test_wrapper_that_hides_the_option_is_mentioned_once_instead(self):
        node = self.launch("--max-restarts 2", "raise SystemExit(3)", "env", "PYTHONPATH=")
        self.assertEqual(node.wait(), 3, node.err)
        self.assertEqual((len(node.lines("has not loaded --auto-resume")), node.lines(NOTICE)), (1, []), node.err)

    def test_program_without_trainer_notices_nothing(self):
        code = "import os, sys; print([name for name in (*os.environ, *sys.modules) if 'TRAINER' in name.upper()])"
        node = self.launch("--nproc-per-node 1", code)
        self.assertEqual((node.wait(), node.out, node.lines("resum")), (0, b"[]\n", []), node.err)

    def test_every_command_and_the_variable_enable_the_option(self):
        program = (sys.executable, "-c", "import sys; sys.exit(sys.meta_path[0]._status_file is None)")
        for words, environ, status in (
            ("run -n1 --auto-resume --", {}, 0),
            ("launch --no-python", {"FLODL_TW_AUTO_RESUME": "1"}, 0),
            ("launch --no-python", {}, 1),
        ):
            command = self.command(*words.split(), *program, environ=environ)
            self.assertEqual(command.wait(), status, command.err)
        launcher = self.start_launcher()
        agent = self.join(launcher.port, "alder", "--auto-resume", program=program)
        launcher.accept_host().run()
        agent.wait_for_log("rank 0 exited with code 0")

    def test_elastic_job_is_warned_about_its_global_batch(self):
        for nnodes, count in (("1:2", 1), ("1:1", 0)):
            rendezvous = f"--rdzv-endpoint 127.0.0.1:{free_port()} --rdzv-conf last_call_timeout=1"
            node = self.launch(f"--nnodes {nnodes} {rendezvous}", "")
            self.assertEqual((node.wait(), len(node.lines("global batch size"))), (0, count), node.err)

    def test_named_checkpoint_is_warned_about_once(self):
        program = ("sh", "-c", "exit 3", "sh", f"--resume_from_checkpoint={self.create_temp_dir()}")
        node = self.launch("--max-restarts 1", "", *program)
        self.assertEqual((node.wait(), len(node.lines("every restart or requeue rewinds"))), (3, 1), node.err)
