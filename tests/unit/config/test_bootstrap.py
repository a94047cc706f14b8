"""Tests for parsing the bootstrap object from flodl's launcher."""

from __future__ import annotations

import json
import sys
import unittest
from typing import Any

from flodl_tw.agent.settings import AgentSettings, read_agent_settings
from flodl_tw.config.bootstrap import Bootstrap, read_bootstrap
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError

SALT = "00112233445566778899aabbccddeeff"
PLAIN: dict[str, Any] = {"host": "gpu-a", "controller_host": "10.0.0.100", "controller_port": 1337}
HINT = "fdl join --bin"
PORT = "integer.*1 to 65535"
DEVICE = r"\[0\].*0 to 255"
DEVICES = "list.*0 to 255"

INVALID_FIELDS: tuple[tuple[str, Any, str], ...] = (
    ("host", 1, "string"),
    ("host", ["gpu-a"], "string"),
    ("controller_host", None, "string"),
    ("controller_host", True, "string"),
    ("controller_port", None, PORT),
    ("controller_port", True, PORT),
    ("controller_port", "1337", PORT),
    ("controller_port", 1337.0, PORT),
    ("controller_port", 0, PORT),
    ("controller_port", -1, PORT),
    ("controller_port", 65536, PORT),
    ("local_devices", 0, DEVICES),
    ("local_devices", {"0": 1}, DEVICES),
    ("local_devices", [True], DEVICE),
    ("local_devices", [-1], DEVICE),
    ("local_devices", [256], DEVICE),
    ("local_devices", [0.0], DEVICE),
    ("gpu_ram_share", "0.5", "number"),
    ("gpu_ram_share", True, "number"),
    ("salt_hex", 5, "string"),
    ("libtorch", 5, "string"),
    ("run_id", {}, "string"),
)
INVALID_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("controller_port", 10**4000),
    ("local_devices", [10**400]),
    ("salt_hex", 10**31),
    ("controller_host", ""),
    ("controller_host", "gpu a"),
    ("controller_host", "http://gpu-a"),
    ("controller_host", "[::1]"),
    ("controller_host", "gpu-a]:1"),
    ("controller_host", "a\nb"),
    ("controller_host", "x" * 300),
    ("host", "\ud800"),
    ("run_id", "\udfff"),
    ("libtorch", "\ud800"),
    ("dataset_sig_hex", "ab"),
    ("model_sig_hex", "zz" * 32),
    ("gpu_ram_share", float("nan")),
    ("gpu_ram_share", float("inf")),
    ("gpu_ram_share", -0.5),
    ("gpu_ram_share", 0),
    ("gpu_ram_share", 1e300),
    ("gpu_ram_share", 10**400),
    ("salt_hex", SALT[:31]),
    ("salt_hex", SALT + "00"),
    ("salt_hex", "g" * 32),
)
INVALID_JSON = (
    b"",
    b"{",
    b"[" * 100_000,
    b'{"host":' * 50_000,
    b"\xff\xfe\x00",
    b'{"host":"\xff"}',
    b'{"controller_port":' + b"9" * 5000 + b"}",
    b"'x'",
)


def to_hex_json(spec: object) -> str:
    return json.dumps(spec).encode().hex()


def parse(text: str) -> AgentSettings:
    bootstrap = read_bootstrap(text)
    return read_agent_settings(OptionReader(bootstrap.options, {}), [sys.executable], token=bootstrap.token)[0]


class TestBootstrap(unittest.TestCase):
    def test_all_keys_are_parsed(self) -> None:
        spec = {
            "host": "gpu-a",
            "controller_host": "10.0.0.100",
            "controller_port": 1337,
            "salt_hex": SALT,
            "local_devices": [4, 0, 255],
            "libtorch": "precompiled/cu128",
            "dataset_sig_hex": "ab" * 32,
            "run_id": "night 7",
            "data_path": "/data",
            "gpu_ram_share": 0.5,
            "model_sig_hex": "cd" * 32,
            "unknown_key": [{}],
        }
        bootstrap = read_bootstrap(to_hex_json(spec))
        self.assertEqual(
            bootstrap,
            Bootstrap(
                {
                    "host": "gpu-a",
                    "libtorch": "precompiled/cu128",
                    "dataset-sig": "ab" * 32,
                    "run-id": "night 7",
                    "data-path": "/data",
                    "model-sig": "cd" * 32,
                    "controller": "10.0.0.100:1337",
                    "gpu-ram-share": "0.5",
                },
                bytes.fromhex(SALT),
                (4, 0, 255),
            ),
        )
        settings = parse(to_hex_json(spec))
        self.assertEqual(settings.token, bytes.fromhex(SALT))
        self.assertEqual((settings.controller, settings.gpu_ram_share), (("10.0.0.100", 1337), 0.5))

    def test_absent_and_null_keys_are_unset(self) -> None:
        optional = ("salt_hex", "local_devices", "libtorch", "dataset_sig_hex", "run_id", "data_path", "gpu_ram_share")
        expected = Bootstrap({"host": "gpu-a", "controller": "10.0.0.100:1337"})
        self.assertEqual(read_bootstrap(to_hex_json(PLAIN)), expected)
        self.assertEqual(read_bootstrap(to_hex_json({**PLAIN, **dict.fromkeys(optional)})), expected)
        self.assertEqual(read_bootstrap(to_hex_json({**PLAIN, "salt_hex": "", "local_devices": []})), expected)

    def test_ipv6_controller_round_trips(self) -> None:
        self.assertEqual(
            parse(to_hex_json({**PLAIN, "controller_host": "fe80::1%eth0"})).controller, ("fe80::1%eth0", 1337)
        )

    def test_ram_share_round_trips(self) -> None:
        for share in (0.1, 1 / 3, 1e-7, 5e-324, 0.00012345678901234567, 1, 1023.9999999999999, 1.0):
            with self.subTest(share):
                self.assertEqual(parse(to_hex_json({**PLAIN, "gpu_ram_share": share})).gpu_ram_share, share)

    def test_repr_omits_token(self) -> None:
        bootstrap = read_bootstrap(to_hex_json({**PLAIN, "salt_hex": SALT}))
        self.assertNotIn(SALT, repr(bootstrap))
        self.assertNotIn(repr(bootstrap.token), repr(bootstrap))


class TestHostileBootstraps(unittest.TestCase):
    def refused(self, text: str) -> str:
        with self.assertRaises(SettingError) as caught:
            parse(text)
        line = str(caught.exception)
        self.assertTrue(line.isprintable(), line)
        self.assertLess(len(line), 600)
        for length in range(8, len(SALT) + 1, 8):
            self.assertNotIn(SALT[:length], line)
        return line

    def test_error_identifies_invalid_key(self) -> None:
        for key, value, reason in INVALID_FIELDS:
            with self.subTest(key, value=str(value)[:20]):
                line = self.refused(to_hex_json({**PLAIN, "salt_hex": SALT, key: value}))
                self.assertRegex(line, f"^FLODL_INTERNAL_AGENT_JSON.* {key}.*{reason}.*{HINT}")

    def test_invalid_option_value_is_refused(self) -> None:
        for key, value in INVALID_OPTIONS:
            with self.subTest(key, value=str(value)[:20]):
                self.refused(to_hex_json({**PLAIN, "salt_hex": SALT, key: value}))

    def test_invalid_encoding_is_refused(self) -> None:
        objects = (to_hex_json(value) for value in ([], "x", 1, None, True, [PLAIN], SALT))
        for text in ("", "xyz", SALT[:31], json.dumps(PLAIN), "é", *objects, *(data.hex() for data in INVALID_JSON)):
            with self.subTest(text[:20]):
                self.assertRegex(self.refused(text), f"^FLODL_INTERNAL_AGENT_JSON.*hex.*{HINT}")
