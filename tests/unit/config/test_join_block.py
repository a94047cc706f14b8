"""Tests for the ``join:`` block of an fdl.yml file."""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from flodl_tw.agent.gpu.visibility import GpuView
from flodl_tw.agent.settings import AgentSettings, read_agent_settings
from flodl_tw.config.command_options import DEVICES
from flodl_tw.config.join_block import IGNORED_KEYS, KEYS, read_join_file
from flodl_tw.config.reader import OptionReader
from flodl_tw.config.yaml_document import MAX_BYTES
from flodl_tw.core.errors import SettingError
from tests.support.agent_settings import OTHER, TOKEN, FileTestCase

FILE = f"""\
description: a farm's worker
commands:
  train: {{run: cargo run}}
join:
  controller: gpu-head:1400
  token: {TOKEN}
  host: gpu-a
  devices: [0, 2]
  persist: true
  data_path: /data/imagenet
  gpu_ram_share: 0.5
  args: [--model, lenet, --lr, 1e-4, --epochs, 3, --amp, true, '']
"""
ARGS = ["--model", "lenet", "--lr", "1e-4", "--epochs", "3", "--amp", "true", ""]
MODES: tuple[tuple[int, bool], ...] = ((0o600, False), (0o400, False), (0o640, True), (0o604, True), (0o644, True))
INVALID_LINES: tuple[tuple[str, str], ...] = (
    # A line of the block, and the error that follows its location.
    ("host: ''", " is '': must not be blank"),
    ("host: [a]", " is a list: expected a string"),
    ("devices: [256]", "[0] (line 4) is 256: expected an integer from 0 to 255;"),
    ("devices: [0, -1]", "[1] (line 4) is -1: expected an integer from 0 to 255;"),
    ("devices: [1, 1]", "[1] (line 4) is 1: duplicate value;"),
    ("devices: [GPU-1]", "[0] (line 4) is 'GPU-1': expected an integer"),
    ("persist: maybe", " is 'maybe': expected true or false"),
    ("data_path: ' '", " is ' ': must not be blank"),
    ("gpu_ram_share: 'half'", " is 'half': expected a number"),
    (
        "gpu_ram_share: -1",
        " is -1: must be finite",
    ),
    (
        "gpu_ram_share: .inf",
        " is .inf: must be finite",
    ),
    ("gpu_ram_share: 1025", " '1025': expected a number from 0 to 1024;"),
    ("gpu_ram_share: 0", " '0': it must be above 0; give a fraction such as 0.5"),
    ("args: [a, ~]", "[1] (line 4) is '~': expected a string"),
    ('args: ["a\\0b"]', "[0] (line 4) is 'a\\x00b': contains a NUL"),
    ("token: abc", " (not shown): expected 32 hex digits, got 3 characters"),
    ("token: a", " (not shown): expected 32 hex digits, got 1 character;"),
    ("token: ''", " (not shown): expected 32 hex digits, got 0 characters"),
    ("token: [1]", ": expected a string of"),
    ("controler: gpu-b", ": unknown key; did you mean controller?"),
    ("min_rank_start: 2", ": unknown key; valid keys are controller, token, host, devices, persist, "),
    ("host: a\n  host: b", " (line 5): duplicate key, first on line 4;"),
)
MALFORMED_FILES: tuple[tuple[str | bytes, str], ...] = (
    ("", ": the file is empty"),
    ("# join:\n", ": the file is empty"),
    ("\ncommands: {}\n", " (line 2): no join: block"),
    ("join:\n", " (line 1): no join: block"),
    ("cluster: {controller: {join: {token: x}}}", " (line 1): no join: block"),
    ("join: [a]", ": join (line 1): expected a mapping, got a list"),
    ("join: gpu-head", ": join (line 1): expected a mapping, got a string"),
    ("- a", " (line 1): expected a mapping, got a list"),
    ("a: b\njoin: [c", " (line 2): invalid YAML or JSON: expected ',' or ']'"),
    (b"a: b\nc: \xff", " (line 2): not valid UTF-8"),
    (bytes(MAX_BYTES + 1), f": exceeds {MAX_BYTES} bytes"),
)
LEAKS: tuple[str, ...] = (
    f"token:{TOKEN}",
    f"token: {TOKEN}0",
    f"token: [{TOKEN}]",
    f"token: '{TOKEN}",
    f"tokn: {TOKEN}",
    f"{TOKEN}: token",
    f"devices: {TOKEN}",
    f"devices: [{TOKEN}]",
    f"persist: {TOKEN}",
    f"gpu_ram_share: {TOKEN}",
    f"controller: '{TOKEN} {TOKEN}'",
    f"controller: x:{TOKEN}",
    f"args: {TOKEN}'",
)


class TestReading(FileTestCase):
    def test_reads_only_join_block(self) -> None:
        file = self.read(FILE)
        self.assertEqual(
            {name: value.text for name, value in file.options.items()},
            {
                "host": "gpu-a",
                "devices": "0,2",
                "persist": "True",
                "data-path": "/data/imagenet",
                "gpu-ram-share": "0.5",
            },
        )
        self.assertEqual((file.controller(), file.token()), (("gpu-head", 1400), bytes.fromhex(TOKEN)))
        self.assertEqual(file.args, tuple(ARGS))
        self.assertEqual(file.options["gpu-ram-share"].source, f"--fdl-yml {self.path}: join.gpu_ram_share (line 11)")

    def test_repr_omits_token(self) -> None:
        self.assertNotIn(TOKEN, repr(self.read(FILE)))

    def test_port_defaults_to_1337(self) -> None:
        for text, expected in (
            ("gpu-head", ("gpu-head", 1337)),
            ("10.0.0.100:29500", ("10.0.0.100", 29500)),
            ("'[fd00::1]:80'", ("fd00::1", 80)),
            ("'fd00::1'", ("fd00::1", 1337)),
        ):
            with self.subTest(text):
                self.assertEqual(self.read_settings(f"join: {{controller: {text}}}").controller, expected)

    def test_devices_are_a_list_or_all(self) -> None:
        for text, expected in (("[3]", "3"), ("[0x1, 0]", "1,0"), ("all", "all"), ("[]", None), ("", None)):
            with self.subTest(text):
                file = self.read(f"join:\n  devices: {text}\n")
                self.assertEqual(OptionReader({}, {}, file.options)[DEVICES], expected)

    def test_strings_accept_numbers_and_are_not_expanded(self) -> None:
        settings = self.read_settings("join: {controller: a, host: 12, data_path: ~/$HOME/../data}")
        self.assertEqual((settings.host, settings.data_path), ("12", str(Path("~/$HOME/../data").absolute())))

    def test_ram_share_round_trips(self) -> None:
        for text in ("0.1", "1e-7", "1", "5e-324", "+.5", "0x10"):
            with self.subTest(text):
                share = self.read_settings(f"join: {{controller: a, gpu_ram_share: {text}}}").gpu_ram_share
                self.assertEqual(share, float(int(text, 0)) if text.startswith("0x") else float(text))

    def test_null_value_is_unset(self) -> None:
        keys = ("token", "host", "devices", "persist", "data_path", "gpu_ram_share", "args")
        block = "".join(f"  {key}:\n" for key in keys)
        environ = {"FLODL_HOST_NAME": "gpu-b"}
        self.assertEqual(
            self.read_settings(f"join:\n  controller: a\n{block}", {}, environ),
            AgentSettings(("a", 1337), "gpu-b", (sys.executable,), has_default_grace=True, gpu_view=GpuView.OWN),
        )

    def test_json_and_aliases(self) -> None:
        self.assertEqual(self.read_settings('{"join": {"controller": "a:5", "host": "b"}}').host, "b")
        self.assertEqual(self.read_settings("x: &x {controller: a, host: c}\njoin: *x\n").host, "c")


class TestPrecedence(FileTestCase):
    OVERRIDES = (
        # Option, field, value in the file, override, parsed override.
        ("host", "host", "gpu-a", "gpu-b", "gpu-b"),
        ("data-path", "data_path", "/data/imagenet", "/other", "/other"),
        ("gpu-ram-share", "gpu_ram_share", 0.5, "0.25", 0.25),
        ("persist", "persist", True, "0", False),
    )

    def test_options_and_environment_override_file(self) -> None:
        for option, field, file_value, text, value in self.OVERRIDES:
            with self.subTest(option):
                variable = f"FLODL_TW_{option.upper().replace('-', '_')}"
                self.assertEqual(getattr(self.read_settings(FILE), field), file_value)
                self.assertEqual(getattr(self.read_settings(FILE, {option: None}, {variable: ""}), field), file_value)
                self.assertEqual(getattr(self.read_settings(FILE, {}, {variable: text}), field), value)
                if option != "persist":
                    self.assertEqual(getattr(self.read_settings(FILE, {option: text}, {variable: "x"}), field), value)

    def test_persist_can_be_enabled_over_file(self) -> None:
        off = FILE.replace("persist: true", "persist: false")
        self.assertIs(self.read_settings(off).persist, False)
        self.assertIs(self.read_settings(off, {"persist": True}).persist, True)
        self.assertIs(self.read_settings(off, {}, {"FLODL_TW_PERSIST": "1"}).persist, True)

    def test_file_host_overrides_machine_name(self) -> None:
        self.assertEqual(self.read_settings(FILE, {}, {"FLODL_HOST_NAME": "gpu-b"}).host, "gpu-a")

    def test_explicit_controller_overrides_file(self) -> None:
        for content in (FILE, "join: {controller: 'a:b:c'}", "join: {ssh: {target: a}, controller: b}"):
            with self.subTest(content):
                self.assertEqual(self.read_settings(content, {"controller": "gpu-b"}).controller, ("gpu-b", 29500))

    def test_explicit_token_overrides_file(self) -> None:
        other = self.file(OTHER)
        for content in (FILE, FILE.replace(TOKEN, "set-by-the-image")):
            for options, environ in (
                ({"token-file": other}, {"FLODL_JOIN_TOKEN": TOKEN}),
                ({}, {"FLODL_TW_TOKEN_FILE": other}),
                ({}, {"FLODL_JOIN_TOKEN": OTHER}),
            ):
                with self.subTest(environ=environ):
                    self.assertEqual(self.read_settings(content, options, environ).token, bytes.fromhex(OTHER))
        settings = self.read_settings(FILE)
        self.assertEqual(settings.token, bytes.fromhex(TOKEN))
        assert settings.read_token is not None
        Path(self.path).write_text(FILE.replace(TOKEN, OTHER))
        self.assertEqual(settings.read_token(), bytes.fromhex(OTHER))


class TestArguments(FileTestCase):
    def test_file_arguments_are_default(self) -> None:
        self.assertEqual(self.read(FILE).command(["python"]), (["python", *ARGS], []))

    def test_program_arguments_override_file_with_note(self) -> None:
        program, notes = self.read(FILE).command(["python", "train.py"])
        self.assertEqual(program, ["python", "train.py"])
        (note,) = notes
        self.assertIn(f"{self.path}: join.args (line 12): ignored", note)

    def test_a_file_without_arguments_adds_none(self) -> None:
        for program in (["python"], ["python", "train.py"], []):
            with self.subTest(program):
                self.assertEqual(self.read("join: {controller: a}").command(program), (program, []))
        self.assertEqual(self.read(FILE).command([]), ([], []))


class TestNotes(FileTestCase):
    def test_readable_token_warns(self) -> None:
        for mode, warned in MODES:
            with self.subTest(mode=oct(mode)):
                self.read(FILE)
                self.path.chmod(mode)
                notes = read_join_file(str(self.path), "--fdl-yml").notes
                self.assertEqual([str(self.path) in note and "chmod 600" in note for note in notes], [True] * warned)
                self.path.chmod(0o600)

    def test_readable_file_without_token_does_not_warn(self) -> None:
        self.read("join: {controller: a}")
        self.path.chmod(0o644)
        self.assertEqual(read_join_file(str(self.path), "--fdl-yml").notes, ())

    def test_ignored_keys_are_listed(self) -> None:
        block = "join: {bin: b, source: {from: x}, libtorch: auto, data_source: 's', sig_probe: false, host: a}"
        self.assertEqual(
            self.read(block).notes,
            (f"--fdl-yml {self.path}: join (line 1): flodl-tw ignores bin, source, libtorch, data_source, sig_probe",),
        )

    def test_inherit_from_warns(self) -> None:
        (note,) = self.read("inherit-from: base.yml\njoin: {host: a}").notes
        self.assertIn("inherit-from (line 1): not supported", note)
        self.assertEqual(self.read("inherit-from:\njoin: {host: a}").notes, ())


class TestInvalidFiles(FileTestCase):
    def test_error_includes_key_and_line(self) -> None:
        for line, expected in INVALID_LINES:
            with self.subTest(line):
                key = line.split(":")[0]
                location = key if expected.startswith(("[", " (line")) else f"{key} (line 4)"
                self.assertIn(
                    f"--fdl-yml fdl.yml: join.{location}{expected}",
                    self.get_error(f"a: b\njoin:\n  controller: c\n  {line}\n"),
                )

    def test_invalid_controller_address(self) -> None:
        problem = "expected HOST or HOST:PORT"
        for text, shown in (
            ("''", "''"),
            ("':9000'", "':9000'"),
            ("a:0", "'a:0'"),
            ("a:b", "'a:b'"),
            ("'a b'", "'a b'"),
            ("[a]", "a list"),
        ):
            with self.subTest(text):
                self.assertIn(
                    f"--fdl-yml fdl.yml: join.controller (line 2) is {shown}: {problem}",
                    self.get_error(f"join:\n  controller: {text}\n"),
                )

    def test_ssh_tunnel_is_refused(self) -> None:
        self.assertIn(
            "--fdl-yml fdl.yml: join.ssh (line 3): flodl-tw does not open SSH tunnels",
            self.get_error("join:\n  controller: 127.0.0.1\n  ssh: {target: gpu-head}\n"),
        )

    def test_controller_is_required(self) -> None:
        error = "HOST[:PORT]: it is missing; "
        self.assertIn(error, self.get_error("join: {host: a}"))
        self.assertIn(error, self.refused({"controller": None}))

    def test_malformed_file(self) -> None:
        for content, expected in MALFORMED_FILES:
            with self.subTest(content[:40]), self.assertRaises(SettingError) as caught:
                self.read(content, "FLODL_TW_FDL_YML")
            self.assertIn(f"FLODL_TW_FDL_YML {self.path}{expected}", str(caught.exception))

    def test_unreadable_file(self) -> None:
        for path, expected in (
            (str(self.directory / "none.yml"), "none.yml: cannot be read (No such file or directory)"),
            (str(self.directory), "cannot be read (Is a directory)"),
            (TOKEN, "--fdl-yml (not shown): cannot be read (No such file or directory)"),
            ("/dev/zero", "--fdl-yml /dev/zero: cannot be read (not a regular file)"),
        ):
            with self.subTest(path), self.assertRaises(SettingError) as caught:
                read_join_file(path, "--fdl-yml")
            self.assertIn(expected, str(caught.exception))

    @settings(deadline=None)
    @given(
        st.dictionaries(
            st.sampled_from((*KEYS, *IGNORED_KEYS)),
            st.recursive(
                st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=12),
                lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
                max_leaves=6,
            ),
        )
    )
    def test_any_block_parses_or_raises_setting_error(self, block: dict[str, Any]) -> None:
        with contextlib.suppress(SettingError):
            file = self.read(json.dumps({"join": block}))
            program, _ = file.command([sys.executable])
            agent, _ = read_agent_settings(OptionReader({}, {}), program, file=file)
            self.assertEqual(agent.program[1:], file.args)
            self.assertTrue(agent.host.strip())

    def test_errors_never_leak_token(self) -> None:
        for line in LEAKS:
            with self.subTest(line):
                controller = "" if line.startswith("controller") else "  controller: a\n"
                self.assertNotIn(TOKEN[:24], self.get_error(f"join:\n{controller}  {line}\n"))
