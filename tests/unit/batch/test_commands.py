"""From the command line and the variables of ``batch`` to the command of its launchers."""

import shlex
import unittest
from unittest import mock

from flodl_tw.cli.main import _dispatch
from flodl_tw.config.batch_options import CHOSEN
from flodl_tw.config.command_options import COMMANDS
from flodl_tw.core.errors import SettingError, UsageError
from flodl_tw.launch.arguments import split_arguments
from tests.unit.batch.slurm import ENVIRON


def build(line, environ=ENVIRON, **variables):
    with mock.patch("flodl_tw.cli.batch._supervise") as supervise, mock.patch("sys.argv", ["/opt/bin/flodl-tw"]):
        _dispatch(["batch", *shlex.split(line)], {**environ, **variables}, None)
    return supervise.call_args.args[3]


def read_launch(line, **variables):
    """Return the arguments as ``launch`` reads them."""
    command = build(line, **variables)
    own, rest = split_arguments(command[command.index("launch") + 1 :])
    return [*own, *rest]


class CommandTests(unittest.TestCase):
    def test_defaults(self):
        self.assertEqual(
            shlex.join(build("-- python train.py", SLURM_CPUS_PER_TASK="8")),
            "srun --export=ALL --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task=8 /opt/bin/flodl-tw launch "
            "--no-python --nnodes=2:2 --rdzv-endpoint=node1:20007 --rdzv-id=7 --rdzv-conf=last_call_timeout=60 "
            "--max-restarts=3 -- python train.py",
        )

    def test_options_and_variables_replace_the_defaults(self):
        for line, variables in (
            ("--max_restarts 0 --min-nodes 1", {"FLODL_TW_MAX_RESTARTS": "9"}),
            ("", {"FLODL_TW_MAX_RESTARTS": "0", "FLODL_TW_MIN_NODES": "1"}),
            ("--min-nodes=1", {"PET_MAX_RESTARTS": "0"}),
        ):
            self.assertLessEqual({"--max-restarts=0", "--nnodes=1:2"}, set(read_launch(f"{line} -- true", **variables)))

    def test_other_options_and_the_program_are_passed_on(self):
        arguments = read_launch("--auto-resume -t 3 --role='a b' --rdzv-conf join_timeout=9 -- run -- --nnodes")
        expected = {"--auto-resume", "--tee=3", "--role=a b", "--rdzv-conf=last_call_timeout=60,join_timeout=9"}
        self.assertLessEqual(expected, set(arguments))
        self.assertEqual(arguments[-3:], ["run", "--", "--nnodes"])

    def test_launcher_reads_a_module_and_accelerate_launch_itself(self):
        for line, is_direct in (("-m -- train", False), ("-- accelerate launch a.py", False), ("-- accelerate", True)):
            self.assertEqual("--no-python" in read_launch(line), is_direct, line)

    def test_words_of_srun_precede_the_launcher(self):
        for words, expected in (
            ("apptainer exec 'my image'", ["apptainer", "exec", "my image"]),
            ("--label", ["--label"]),
        ):
            for command in (build(f'--srun "{words}" -- true'), build("-- true", FLODL_TW_SRUN=words)):
                self.assertEqual(command[5 : command.index("launch")], [*expected, "flodl-tw"])

    def test_variables_for_other_commands_are_accepted(self):
        variables = {"FLODL_TW_MASTER_ADDR": "rank0", "FLODL_TW_CLUSTER": "a.yml", "FLODL_JOIN_TOKEN": "ab" * 16}
        self.assertEqual(build("-- true", **variables), build("-- true"))


class RefusalTests(unittest.TestCase):
    def test_every_option_of_launch_is_accepted_or_refused(self):
        launch, batch = ({option.name for option in COMMANDS[name].options} for name in ("launch", "batch"))
        self.assertEqual(launch - batch, set(CHOSEN))

    def test_options_that_batch_chooses(self):
        for name, reason in CHOSEN.items():
            with mock.patch("flodl_tw.cli.main.log"), self.assertRaisesRegex(UsageError, f"--{name}: {reason}"):
                build(f"--{name.replace('-', '_')} 1 -- true")

    def test_bad_settings(self):
        for line, variables, message in (
            ("-- true", {"FLODL_TW_NNODES": "1"}, "FLODL_TW_NNODES '1': .*--min-nodes"),
            ("-- true", {"FLODL_TW_TOKEN_FILE": "a"}, "FLODL_TW_TOKEN_FILE 'a': .*creates a token"),
            ("--rdzv-conf is_host=1 -- true", {}, "remove is_host"),
            ("--hang-timeout soon -- true", {}, "--hang-timeout 'soon'"),
            ("--min-nodes 3 -- true", {}, "only 2 nodes"),
            ("--min-nodes 1 -- accelerate launch a.py", {}, "needs all nodes"),
            ("-- true", {"FLODL_TW_SRUN": "'a"}, "no closing quotation"),
            ("--", {}, "PROGRAM: it is missing"),
            ("-- --hang-timeout=10m python a.py", {}, "PROGRAM '--hang-timeout': .*before the --"),
            ("-- srun python a.py", {}, "PROGRAM 'srun': batch runs srun itself"),
            ("--srun 'srun --label' -- true", {}, "--srun 'srun --label': batch runs srun itself"),
            ("-- true", {"SLURM_JOB_ID": ""}, "not a Slurm allocation"),
            ("-- true", {"SLURMD_NODENAME": ""}, "not the job's batch script"),
            ("-- true", {"SLURM_NTASKS": "8"}, "SLURM_NTASKS '8': .*--ntasks-per-node=1"),
            ("-- true", {"SLURM_NTASKS_PER_NODE": "4"}, "one task on each node"),
            ("-- true", {"SLURM_NTASKS_PER_GPU": "1"}, "one task on each node"),
        ):
            with self.subTest(message), self.assertRaisesRegex(SettingError, message):
                build(line, **variables)
