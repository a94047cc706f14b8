"""The list of commands, and the suggestions after a typo."""

from __future__ import annotations

import os
import re
import unittest
from contextlib import redirect_stderr
from io import StringIO
from unittest.mock import patch

from flodl_tw.config.command_options import COMMANDS
from flodl_tw.config.help import ALL_COMMANDS
from flodl_tw.tap import Options
from tests.compat.api import run_cli


class HelpTests(unittest.TestCase):
    def test_overview_lists_every_command_once_with_launch_first(self) -> None:
        listed = re.findall(r"^  ([a-z]+)  ", run_cli("--help")[1], re.MULTILINE)
        self.assertEqual((listed[0], sorted(listed)), ("launch", sorted(ALL_COMMANDS)))

    def test_first_screen_of_launch_has_the_options_for_a_long_job(self) -> None:
        with patch.dict(os.environ, COLUMNS="80"):
            lines = run_cli("launch", "--help")[1].splitlines()
        listed = re.findall(r"^  --([a-z-]+)", "\n".join(lines[:24]), re.MULTILINE)
        self.assertLessEqual({"max-restarts", "hang-timeout", "warm-restart", "hostfile"}, set(listed))
        titles = [line for line in lines if re.fullmatch(r"\w.*:", line)]
        self.assertEqual(titles[-2:], ["Rarely needed:", "Ignored, with a warning:"])

    def test_option_of_twistd_after_the_plugin(self) -> None:
        for argument in ("-n", "--pidfile="):
            with redirect_stderr(StringIO()) as err, self.assertRaises(SystemExit) as caught:
                Options().parseOptions([argument])
            self.assertIn("goes before the plugin's name", f"{err.getvalue()}{caught.exception}")

    def assert_hint(self, line: str, hint: str) -> None:
        with redirect_stderr(StringIO()) as err:
            status, _ = run_cli(*line.split())
        self.assertEqual((status, err.getvalue().partition("; ")[2]), (2, f"{hint}\n"), line)

    def test_typos(self) -> None:
        for line, hint in (
            ("lanch train.py", "did you mean launch?"),
            ("controler", "did you mean controller?"),
            ("--verison", "did you mean --version?"),
            ("help", "did you mean --help?"),
            ("xyzzy", "flodl-tw --help lists the commands"),
            ("--nproc_per_node=2 train.py", "put a command first, such as flodl-tw launch"),
            ("launch --hang_timout=5 train.py", "did you mean --hang-timeout?"),
            ("launch -nnodes 2 train.py", "did you mean --nnodes?"),
            ("launch --restarts 2 train.py", "did you mean --max-restarts?"),
            ("launch --persist train.py", "--persist belongs to flodl-tw join"),
            ("launch --xyzzy train.py", "flodl-tw launch --help lists the options"),
            ("stop", "did you mean abort?"),
            ("kill 7", "did you mean abort?"),
            ("ps", "did you mean jobs?"),
            ("report 7", "to choose a job, use flodl-tw report --job ID"),
            ("launch --gpus 2 a.py", "use --nproc-per-node for the number of ranks on each host"),
            ("launch -n 2 a.py", "use --nproc-per-node for the number of ranks on each host"),
            ("launch -n2 a.py", "use --nproc-per-node for the number of ranks on each host"),
            ("launch --num_gpus=2 a.py", "use --nproc-per-node for the number of ranks on each host"),
            (
                "launch --num_processes 2 a.py",
                "use --nproc-per-node, which counts the ranks on each host, not in total",
            ),
            ("launch --exclude a a.py", "remove those hosts from --hostfile, or choose GPUs with --devices"),
            ("launch --ssh_port 2 a.py", "set Port for those hosts in ~/.ssh/config"),
            ("exclude --jobb=7 gpu-a", "did you mean --job?"),
        ):
            self.assert_hint(line, hint)

    def test_every_command_suggests_its_options(self) -> None:
        for name, command in COMMANDS.items():
            for option in command.options[:3]:
                self.assert_hint(f"{name} --{option.name}x=1 a", f"did you mean --{option.name}?")

    def test_plugin_suggests_its_options(self) -> None:
        with redirect_stderr(StringIO()) as err, self.assertRaises(SystemExit) as caught:
            Options().parseOptions(["--port", "1", "--traget-ranks=2"])
        self.assertIn("did you mean --target-ranks?", f"{err.getvalue()}{caught.exception}")
