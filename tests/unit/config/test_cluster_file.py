"""Tests for parsing and validating cluster files."""

from __future__ import annotations

import json
import os
import tempfile
import unittest
from itertools import chain, pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import yaml
from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.config.cluster_file import KNOWN_KEYS, read_cluster_file
from flodl_tw.config.yaml_document import MAX_BYTES, MAX_DEPTH
from flodl_tw.core.errors import SettingError
from flodl_tw.core.membership.world import WorkerFields
from flodl_tw.settings import ControllerSettings
from tests.support.cluster_files import FILE, TOKEN, ClusterFileTestCase, summarize, texts

SAMPLE = Path(__file__).parent / "cluster" / "fdl.yml"
SAMPLE_SUMMARY = (
    {
        "port": "1337",
        "min-rank-start": "4",
        "target-ranks": "6",
        "join-timeout": "300",
        "max-join-timeout": "900",
        "start": "hybrid",
    },
    {
        "gpu-a": WorkerFields(
            "eth0", "/srv/train", "precompiled/cu128", "/data/imagenet", 0.25, {"NCCL_P2P_DISABLE": "1"}
        ),
        "gpu-b": WorkerFields(
            "eth0", "/srv/train", gpu_ram_share=0.5, environ={"NCCL_P2P_DISABLE": "1", "NCCL_DEBUG": "WARN"}
        ),
    },
    (None, False, WorkerFields(gpu_ram_share=0.25, environ={"NCCL_P2P_DISABLE": "1"})),
)

DEFAULTS = (None, False, WorkerFields())

BARE = "controller:\n  host: head\n  join:\n    discovery: true\n    min_rank_start: 2\n"


def sample() -> dict[str, Any]:
    found = yaml.safe_load(SAMPLE.read_text())
    assert isinstance(found, dict)
    return found


class ReadingTests(ClusterFileTestCase):
    def test_sample_file(self) -> None:
        self.assertEqual(summarize(read_cluster_file(str(SAMPLE))), SAMPLE_SUMMARY)

    def test_size_limit_leaves_room_for_5000_hosts(self) -> None:
        # The roster and the limit are both scaled down by 50.
        hosts = [f"gpu-{number:04d}.cluster" for number in range(100)]
        workers = [{"host": host, "local_devices": [0], "nccl_socket_ifname": "eth0", "path": "/"} for host in hosts]
        with mock.patch("flodl_tw.config.yaml_document.MAX_BYTES", MAX_BYTES // 50):
            read = self.read(json.dumps({"controller": {"host": "head"}, "workers": workers}))
        self.assertEqual((list(read.roster), texts(read)["target-ranks"]), (hosts, "100"))

    def test_the_roster_keeps_the_order_of_the_file(self) -> None:
        self.assertEqual(list(read_cluster_file(str(SAMPLE)).roster), ["gpu-a", "gpu-b"])

    def test_equivalent_formats(self) -> None:
        document = sample()
        shapes = {
            "the block, YAML": yaml.safe_dump(document["cluster"], sort_keys=False),
            "the block, JSON": json.dumps(document["cluster"]),
            "fdl.json": json.dumps(document, indent=2),
            "JSON indented with tabs": json.dumps(document, indent="\t"),
            "JSON without a space": json.dumps(document, separators=(",", ":")),
            "Windows line ends": SAMPLE.read_text().replace("\n", "\r\n"),
            "a byte order mark": "\ufeff" + SAMPLE.read_text(),
            "tabs before values and comments": SAMPLE.read_text().replace("head.lab", "\t head.lab\t# the head"),
        }
        for name, text in shapes.items():
            with self.subTest(name):
                self.assertEqual(summarize(self.read(text)), SAMPLE_SUMMARY)

    def test_other_top_level_keys_of_an_fdl_file_are_ignored(self) -> None:
        for text in ("join: {token: [1]}\n", "publish: 3\n", "ctroller: &x [*x]\n", "commands: {a: b, a: c}\n"):
            with self.subTest(text):
                self.assertIn("a", self.read(text + FILE).roster)

    def test_defaults(self) -> None:
        read = self.read(
            "controller: {host: h}\nworkers: [{host: a, local_devices: [0], nccl_socket_ifname: '', path: /}]"
        )
        self.assertEqual(
            summarize(read),
            ({"port": "1337", "min-rank-start": "1", "target-ranks": "1"}, {"a": WorkerFields("", "/")}, DEFAULTS),
        )

    def test_null_value_is_unset(self) -> None:
        emptied = FILE.replace("port: 1400", "port:").replace("tunnel: false", "tunnel: ~").replace("{C: d}", "null")
        read = self.read(emptied.replace("      start: auto\n", ""))
        self.assertEqual(texts(read), {"port": "1337", "min-rank-start": "3", "target-ranks": "3"})

    def test_unused_keys_are_accepted(self) -> None:
        plain = summarize(self.read(FILE))
        unused = {
            "    port: 1400\n": ("    path: x\n", "    docker: x\n", "    arch: x\n", "    data_path: x\n"),
            "      tunnel: false\n": (
                *("      docker: x\n", "      ssh:\n"),
                *(f"      ssh: {{{key}: x}}\n" for key in KNOWN_KEYS["ssh"]),
            ),
        }
        for anchor, lines in unused.items():
            for line in lines:
                with self.subTest(line):
                    self.assertEqual(summarize(self.read(FILE.replace(anchor, anchor + line))), plain)

    def test_scalars_follow_yaml_1_2(self) -> None:
        for text in ("no", "on", "010", "1_000", "1:30", "'1'"):
            with self.subTest(text):
                read = self.read(FILE.replace("host: a", f"host: {text}"))
                self.assertIn(text.strip("'"), read.roster)
        for text, port in (("0x50", 80), ("0o17", 15), ("+80", 80)):
            with self.subTest(text):
                self.assertEqual(texts(self.read(FILE.replace("1400", text)))["port"], str(port))

    def test_ram_share_accepts_nonnegative_numbers(self) -> None:
        for text, share in (("0", 0.0), ("1", 1.0), ("1.5", 1.5), (".5", 0.5), ("5e-1", 0.5)):
            with self.subTest(text):
                self.assertEqual(self.read(FILE.replace("share: 0.5", f"share: {text}")).walk_in.gpu_ram_share, share)

    def test_worker_env_overrides_cluster_env(self) -> None:
        read = self.read(FILE.replace("env: {A: b}", "env: {A: b, C: 2, E: true}"))
        self.assertEqual(
            [fields.environ for fields in read.roster.values()], [{"C": "d"}, {"C": "2", "A": "b", "E": "true"}]
        )
        self.assertEqual(read.walk_in.environ, {"C": "d"})

    def test_ignored_keys_are_listed_with_lines(self) -> None:
        self.assertEqual(self.read(FILE).notes, ())
        text = FILE.replace("port: 1400", "path: /srv").replace("tunnel: false", "ssh: {target: a}")
        text = "inherit-from: base.yml\n" + text.replace("{C: d}", "{C: d, RANK: '0', CUDA_VISIBLE_DEVICES: '1'}")
        inherits, unused = (note.replace(f"{self.directory}/", "") for note in self.read(text).notes)
        self.assertIn("--cluster fdl.yml: inherit-from (line 1): not supported", inherits)
        keys = "cluster.controller.path (line 5), cluster.workers[0].ssh (line 14), "
        variables = "cluster.env.RANK (line 21), cluster.env.CUDA_VISIBLE_DEVICES (line 21)"
        self.assertEqual(unused, f"--cluster fdl.yml: flodl-tw ignores {keys}{variables}")
        self.assertEqual(self.read(text).walk_in.environ, {"C": "d"})

    def test_ignored_key_list_is_truncated(self) -> None:
        workers = "".join(
            f"- {{host: h{number}, local_devices: [0], nccl_socket_ifname: e, path: x, docker: y}}\n"
            for number in range(20)
        )
        (note,) = self.read(f"{BARE}workers:\n{workers}").notes
        self.assertTrue(note.endswith("workers[7].docker (line 14) and 12 more"), note)

    def test_notes_become_controller_warnings(self) -> None:
        read = self.read("inherit-from: base.yml\n" + FILE)
        settings = ControllerSettings.from_options({"cluster": self.directory / "fdl.yml"})
        self.assertEqual(settings.warnings, read.notes)
        self.assertEqual(settings.run.launch.walk_in.environ, {"C": "d"})

    def test_aliases_are_resolved(self) -> None:
        text = FILE.replace("path: /srv\n      tunnel", "path: &p /data\n      tunnel")
        text = text.replace("path: /srv\n      env", "path: *p\n      env")
        self.assertEqual([fields.path for fields in self.read(text).roster.values()], ["/data", "/data"])

    def test_token_is_parsed_and_omitted_from_repr(self) -> None:
        for text in (TOKEN, TOKEN.upper(), f"'{TOKEN}'", "1" * 32, "1" * 15 + "e" + "1" * 16):
            with self.subTest(text):
                read = self.read(BARE + f"    token: {text}\n")
                self.assertEqual(read.token, bytes.fromhex(text.strip("'")))
                self.assertNotIn("token", repr(read))
                self.assertNotIn(text.strip("'"), repr(read))


class WindowTests(ClusterFileTestCase):
    def join(self, *lines: str, file: str = FILE, start: str | None = None) -> tuple[str | None, ...]:
        """Return the quorum, target and start mode."""
        text = file.replace("      start: auto\n", "".join(f"      {line}\n" for line in lines))
        found = texts(self.read(text, start))
        return found.get("min-rank-start"), found.get("target-ranks"), found.get("start")

    def test_quorum_and_target_default_to_the_ranks_of_the_roster(self) -> None:
        self.assertEqual(self.join(), ("3", "3", None))
        self.assertEqual(self.join("min_rank_start: 2"), ("2", "3", None))
        self.assertEqual(self.join("target_ranks: 5"), ("3", "5", None))
        self.assertEqual(self.join("start: hybrid"), ("3", "3", "hybrid"))
        self.assertEqual(self.join("start: manual", start="hybrid"), ("3", "3", "manual"))

    def test_manual_mode_has_no_target(self) -> None:
        self.assertEqual(self.join("start: manual"), ("3", None, "manual"))
        self.assertEqual(self.join("target_ranks: 5", start="manual"), ("3", None, None))

    def test_discovery_needs_no_workers(self) -> None:
        for workers in ("", "workers: []\n", "workers:\n"):
            with self.subTest(workers):
                self.assertEqual(
                    summarize(self.read(BARE + workers)), ({"port": "1337", "min-rank-start": "2"}, {}, DEFAULTS)
                )
        self.assertEqual(self.join("discovery: true", "min_rank_start: 1"), ("1", None, None))

    def test_ranks_default_to_one_per_device(self) -> None:
        text = FILE.replace("      ranks: [0, 1]\n", "").replace("ranks: [2]", "ranks: []")
        self.assertEqual(self.join(file=text.replace("devices: all", "devices: [3, 1, 2]")), ("5", "5", None))

    def test_quorum_is_required_if_rank_count_is_unknown(self) -> None:
        text = FILE.replace("      ranks: [0, 1]\n", "").replace("      ranks: [2]\n", "")
        self.assertEqual(self.join("min_rank_start: 2", file=text), ("2", None, None))
        refusal = self.refused_join("start: auto", file=text)
        self.assertIn("cluster.controller.join.min_rank_start (line 5): missing key", refusal)

    def test_farm_overlay(self) -> None:
        read = self.read(
            "cluster:\n"
            "  controller:\n"
            "    host: 127.0.0.1   # overridden anyway\n"
            "    port: 1337\n"
            "    path: /srv/farm\n"
            "    join:\n"
            "      discovery: true\n"
            "      min_rank_start: 1\n"
            "      start: manual\n"
            "      join_timeout: 600\n"
            "      max_join_timeout: 1200\n"
            "      tunnel_only: true\n"
            f"      token: {TOKEN}\n\n"
            "  workers: []\n\n"
            "# commands:\n#   train:\n"
        )
        window = {"min-rank-start": "1", "start": "manual", "join-timeout": "600", "max-join-timeout": "1200"}
        self.assertEqual(
            summarize(read),
            ({"port": "1337", "interface": "127.0.0.1", **window}, {}, (bytes.fromhex(TOKEN), False, WorkerFields())),
        )

    def test_a_tunnelled_cluster_binds_loopback(self) -> None:
        every = FILE.replace("tunnel: false", "tunnel: true").replace("env: {A: b}", "tunnel: true")
        table = (
            ("tunnel_only", BARE + "    tunnel_only: true\n", True),
            ("every worker", every, True),
            ("one of two workers", FILE.replace("tunnel: false", "tunnel: true"), False),
            ("none", FILE, False),
            ("no worker at all", BARE, False),
            ("tunnel_only: false", BARE + "    tunnel_only: false\n", False),
        )
        for name, text, loopback in table:
            with self.subTest(name):
                self.assertIs("interface" in self.read(text).options, loopback)

    def test_window_conflicts_include_source(self) -> None:
        join = "--cluster fdl.yml: cluster.controller.join"
        table: tuple[tuple[tuple[str, ...], str], ...] = (
            (
                ("start: manual", "target_ranks: 4"),
                f"{join}.target_ranks (line 7) 4: it has no effect with --start manual",
            ),
            (
                ("min_rank_start: 3", "target_ranks: 2"),
                f"{join}.target_ranks (line 7) 2: the minimum is --min-rank-start, 3",
            ),
            (("target_ranks: 2",), f"{join}.target_ranks (line 6) 2: the minimum is --min-rank-start, 3"),
            (
                ("min_rank_start: 4",),
                "--cluster fdl.yml: the number of ranks 3: the minimum is --min-rank-start, 4",
            ),
            (
                ("join_timeout: 20", "max_join_timeout: 10"),
                f"{join}.max_join_timeout (line 7) 10: the minimum is --join-timeout, 20 s",
            ),
            (
                ("max_join_timeout: 299",),
                f"{join}.max_join_timeout (line 6) 299: the minimum is --join-timeout, 300 s",
            ),
            (
                ("discovery: true",),
                f"{join}.min_rank_start (line 5): missing key",
            ),
        )
        for lines, expected in table:
            with self.subTest(lines):
                self.assertIn(expected, self.refused_join(*lines))

    def test_invalid_join_values(self) -> None:
        counts = "expected an integer from 1 to 2147483648;"
        seconds = "expected an integer from 1 to 31622400;"
        table = (
            ("min_rank_start: 0", f"'0': {counts}"),
            ("min_rank_start: true", "is true: expected an integer"),
            ("min_rank_start: 1.5", "is 1.5: expected an integer"),
            ("target_ranks: -1", f"'-1': {counts}"),
            ("join_timeout: -1", f"'-1': {seconds}"),
            ("max_join_timeout: 99999999", f"'99999999': {seconds}"),
            ("join_timeout: 5x", "is '5x': expected an integer"),
            ("join_timeout: 1e2", "is 1e2: expected an integer"),
            ("start: operator", "is 'operator': the choices are auto, manual, hybrid;"),
            ("start: true", "is true: the choices are"),
            ("discovery: maybe", "is 'maybe': expected true or false"),
            ("tunnel_only: [true]", "is a list: expected true or false"),
            ("min_rank_start: {a: b}", "is a mapping: expected an integer"),
            ("min_rank_start: !!int many", "is many: invalid or oversized integer"),
            ("discovery: !!bool perhaps", "is perhaps: expected true or false"),
            ("start: !mine auto", "is 'auto': expected a string"),
            ("token: abc", ": expected 32 hex digits, got 3 characters"),
            ("token: [1]", ": expected a string of"),
        )
        for line, expected in table:
            with self.subTest(line):
                path = f"cluster.controller.join.{line.split(':')[0]} (line 6)"
                found = expected if expected.startswith(":") else f" {expected}"
                self.assertIn(f"--cluster fdl.yml: {path}{found}", self.refused_join(line))


class RefusalTests(ClusterFileTestCase):
    def test_invalid_cluster_and_worker_values(self) -> None:
        ports = "expected an integer from 0 to 65535;"
        text = "expected a string"
        ranks = "ranks must cover 0 to 2 exactly once"
        table = (
            ("port: 1400", "port: 70000", f"controller.port (line 4) '70000': {ports}"),
            ("port: 1400", "port: 1337.5", "controller.port (line 4) is 1337.5: expected an integer"),
            (
                "port: 1400",
                "port: " + "9" * 5000,
                "controller.port (line 4) is (not shown): invalid or oversized integer",
            ),
            ("host: head", "host: 7", f"controller.host (line 3) is 7: {text}"),
            ("host: head", "path: /", "controller.host (line 2): missing key"),
            (
                "host: head",
                'host: "\\ud800"',
                "controller.host (line 3) is '\\ud800': contains a NUL",
            ),
            ("host: head", 'host: "a\\0"', "controller.host (line 3) is 'a\\x00': contains a NUL"),
            ("- host: a", "- path: /x", "workers[0].path (line 12): duplicate key, first on line 8;"),
            (
                "- host: a",
                "- docker: x",
                "workers[0].host (line 8): missing key",
            ),
            (
                "- host: a",
                "- host: b",
                "workers[1].host (line 14) is 'b': duplicate host",
            ),
            ("[0, 1]\n      local", "0\n      local", "workers[0].ranks (line 9) is 0: expected a list"),
            ("ranks: [0, 1]", "ranks: [0, 0]", "workers[0].ranks[1] (line 9) is 0: duplicate value;"),
            (
                "ranks: [0, 1]",
                "ranks: [0, -1]",
                "workers[0].ranks[1] (line 9) is -1: expected an integer from 0 to 2147483648;",
            ),
            ("ranks: [0, 1]", "ranks: [0, a]", "workers[0].ranks[1] (line 9) is 'a': expected an integer"),
            ("ranks: [2]", "ranks: [1]", f"workers (line 7): {ranks}"),
            ("ranks: [2]", "ranks: [4]", f"workers (line 7): {ranks}"),
            ("ranks: [2]", "ranks: []", "workers (line 7): ranks must cover 0 to 1 exactly once"),
            ("ranks: [2]", "docker: x", "workers (line 7): ranks must cover 0 to 1 exactly once"),
            (
                "devices: [0, 1]",
                "devices: [3, 3]",
                "workers[0].local_devices[1] (line 10) is 3: duplicate value",
            ),
            (
                "devices: [0, 1]",
                "devices: [0, 256]",
                "local_devices[1] (line 10) is 256: expected an integer from 0 to 255;",
            ),
            (
                "devices: [0, 1]",
                "devices: []",
                "workers[0].local_devices (line 10): no devices",
            ),
            ("devices: all", "devices: every", "workers[1].local_devices (line 16) is 'every': expected a list of"),
            ("devices: all", "devices: {a: 0}", "workers[1].local_devices (line 16) is a mapping: expected a list"),
            (
                "devices: all",
                "devices:",
                "workers[1].local_devices (line 14): missing key",
            ),
            ("tunnel: false", "tunnel: nope", "workers[0].tunnel (line 13) is 'nope': expected true or false"),
            ("tunnel: false", "arch: [x]", f"workers[0].arch (line 13) is a list: {text}"),
            (
                "tunnel: false",
                "gpu_ram_share: half",
                "workers[0].gpu_ram_share (line 13) is 'half': expected a number",
            ),
            ("{C: d}", "x", "cluster.env (line 20): expected a mapping, got a string"),
            ("{C: d}", "{C: [d]}", "cluster.env.C (line 20) is a list: expected a string"),
            ("{C: d}", "{C-D: d}", "cluster.env (line 20): invalid rank environment: 'C-D'"),
            ("{C: d}", f"{{{TOKEN}: d}}", "cluster.env (line 20): invalid rank environment: "),
            (
                "{C: d}",
                f"{{C: {'x' * 16384}}}",
                "cluster.env (line 20): invalid rank environment: 16385",
            ),
            (
                "{A: b}",
                f"{{A: {'x' * 16382}}}",
                "workers[1].env (line 19): combined with the cluster's env, 16385 bytes",
            ),
            ("gpu_ram_share: 0.5", "[a]: b", "cluster (line 21): keys must be strings; put it in quotes"),
            ("gpu_ram_share: 0.5", "1: b", "cluster (line 21): keys must be strings"),
            (
                "gpu_ram_share: 0.5",
                "gpu_ram_share: 0.5\n  gpu_ram_share: 1",
                "cluster.gpu_ram_share (line 22): duplicate key, first on line 21;",
            ),
            ("share: 0.5", "share: -0.1", "cluster.gpu_ram_share (line 21) is -0.1: must be finite"),
            ("share: 0.5", "share: .nan", "cluster.gpu_ram_share (line 21) is .nan: "),
            ("share: 0.5", "share: .inf", "cluster.gpu_ram_share (line 21) is .inf: "),
            ("share: 0.5", "share: 1e999", "cluster.gpu_ram_share (line 21) is 1e999: must be finite"),
            (
                "share: 0.5",
                "share: true",
                "cluster.gpu_ram_share (line 21) is true: expected a number",
            ),
        )
        for old, new, expected in table:
            with self.subTest(f"{old} -> {new}"[:80]):
                self.assertEqual(FILE.count(old), 1, "the text to replace must be unique")
                self.assertIn(expected, self.refused(FILE.replace(old, new)))

    def test_unknown_key_suggests_closest_match(self) -> None:
        table = (
            ("  env: {C: d}", "  worker: []", "cluster.worker (line 20): unknown key; did you mean workers?"),
            ("port: 1400", "prt: 1", "cluster.controller.prt (line 4): unknown key; did you mean port?"),
            (
                "      start: auto",
                "      min_rank: 2",
                "cluster.controller.join.min_rank (line 6): unknown key; did you mean min_rank_start?",
            ),
            ("tunnel: false", "tunel: true", "cluster.workers[0].tunel (line 13): unknown key; did you mean tunnel?"),
            (
                "tunnel: false",
                "ssh: {usr: x}",
                "cluster.workers[0].ssh.usr (line 13): unknown key; did you mean user?",
            ),
            (
                "port: 1400",
                "zzz: 1",
                "cluster.controller.zzz (line 4): unknown key; valid keys are host, port, join, path, docker, "
                "arch, data_path",
            ),
        )
        for old, new, expected in table:
            with self.subTest(new):
                self.assertEqual(
                    f"--cluster fdl.yml: {expected}", self.refused(FILE.replace(old, new))[: 20 + len(expected) - 1]
                )
        self.assertIn(
            "fdl.yml: controler (line 1): unknown key; did you mean controller?", self.refused("controler: {}")
        )
        self.assertIn("fdl.yml: clutser (line 1): unknown key; did you mean cluster?", self.refused("clutser: {}"))

    def test_key_paths_in_bare_block(self) -> None:
        self.assertIn("fdl.yml: controller.port (line 6) is a: ", self.refused(BARE + "  port: !!int a\n"))
        self.assertIn("fdl.yml: workers[0] (line 6): expected a mapping", self.refused(BARE + "workers: [a]\n"))
        self.assertIn("fdl.yml: controller (line 1): missing key", self.refused("workers: []\n"))

    def test_missing_keys(self) -> None:
        table = (
            ("cluster: {}", "cluster.controller (line 1): missing key"),
            ("cluster: 3", "cluster (line 1): expected a mapping, got an integer"),
            ("\ncluster:\n  controller:\n", "cluster.controller (line 2): missing key"),
            ("controller: {host: h}", "workers (line 1): missing key"),
            ("controller: {host: h}\nworkers: []", "workers (line 1): missing key"),
            ("controller: {host: h}\nworkers: {a: b}", "workers (line 2) is a mapping: expected a list"),
        )
        for text, expected in table:
            with self.subTest(text):
                self.assertIn(f"--cluster fdl.yml: {expected}", self.refused(text))

    def test_malformed_file(self) -> None:
        nest = "[" * (MAX_DEPTH + 1)
        table: tuple[tuple[str | bytes, str], ...] = (
            ("", "--cluster fdl.yml: the file is empty"),
            ("# nothing\n", "--cluster fdl.yml: the file is empty"),
            ("~", "--cluster fdl.yml: the file is empty"),
            ("- a", "fdl.yml (line 1): expected a mapping, got a list"),
            ("\nwords", "fdl.yml (line 2): expected a mapping, got a string"),
            ("{}", "fdl.yml: controller (line 1): missing key"),
            (
                "description: x\ncommands: {}",
                "fdl.yml (line 1): no cluster: block",
            ),
            ("cluster:\n", "fdl.yml (line 1): no cluster: block"),
            (b"a: b\nc: \xff", "fdl.yml (line 2): not valid UTF-8"),
            (b"a: b\nc: \x07", "fdl.yml (line 2): invalid YAML or JSON: illegal character #x0007; correct"),
            ("a: b\nc: [d", "fdl.yml (line 2): invalid YAML or JSON: expected ',' or ']'"),
            ("a: b\n\tc: d", "fdl.yml (line 2): invalid YAML or JSON: "),
            (
                "a: 'b",
                "fdl.yml (line 1): invalid YAML or JSON: found unexpected end of stream; correct that line",
            ),
            ("a: *nowhere", "fdl.yml (line 1): invalid YAML or JSON: found undefined alias"),
            ('a: "\\UFFFFFFFF"', "invalid YAML or JSON: invalid escape"),
            ("a: b\n---\nc: d", "fdl.yml (line 3): found another document"),
            ("a:\n" + nest, f"fdl.yml (line 2): invalid YAML or JSON: nesting exceeds {MAX_DEPTH}"),
            ("a: " + "[\n" * 100_000, "nesting exceeds"),
            (b"#" * (MAX_BYTES + 1), f"--cluster fdl.yml: exceeds {MAX_BYTES} bytes"),
        )
        for content, expected in table:
            with self.subTest(content[:40]):
                self.assertIn(expected, self.refused(content))

    def test_unreadable_file(self) -> None:
        pipe = str(self.directory / "pipe.yml")
        os.mkfifo(pipe)
        table = (
            (pipe, "pipe.yml: cannot be read (not a regular file); check the path"),
            (str(self.directory / "none.yml"), "none.yml: cannot be read (No such file or directory); check the path"),
            (str(self.directory), "cannot be read (Is a directory); check the path"),
            ("a\0b", "--cluster 'a\\x00b': cannot be read (embedded null byte); check the path"),
        )
        for path, expected in table:
            with self.subTest(path), self.assertRaises(SettingError) as caught:
                read_cluster_file(path)
            self.assertIn(expected, str(caught.exception))

    def test_nested_aliases_are_not_expanded(self) -> None:
        names = "abcdefghijklmnopqrstuvwxyz"
        lines = ["a: &a [x, x, x, x, x, x, x, x, x]"]
        lines += [f"{name}: &{name} [{', '.join([f'*{last}'] * 9)}]" for last, name in pairwise(names)]
        bomb = "\n".join(lines) + "\n"
        self.assertEqual(list(self.read(bomb + FILE).roster), ["a", "b"])
        self.assertIn(
            "cluster.workers[0] (line 25): expected a mapping",
            self.refused(bomb + "cluster: {controller: {host: h}, workers: *z}"),
        )
        self.assertIn("cluster (line 1): expected a mapping", self.refused("cluster: &c [*c]"))
        self.assertIn(
            "controller.host (line 2) is a mapping: expected a string",
            self.refused(BARE.replace("host: head", "host: &e {x: *e}", 1)),
        )


class SecretTests(ClusterFileTestCase):
    def test_errors_never_leak_token(self) -> None:
        locations = (
            f"token:{TOKEN}",
            f"token: {TOKEN}00",
            f"token: {TOKEN[:-1]}",
            f"token: [{TOKEN}]",
            f"token: {{{TOKEN}: a}}",
            f"token: '{TOKEN}",
            f"token: *{TOKEN}",
            f"token: !{TOKEN}!a b",
            f"token: %{TOKEN}",
            f"token: @{TOKEN}",
            f"token: {TOKEN}: a",
            f"token: {TOKEN}\n      token: {TOKEN}",
            f"tokn: {TOKEN}",
            f"{TOKEN}: token",
            f"? {TOKEN}\n      : token",
            f"start: {TOKEN}",
            f"min_rank_start: {TOKEN}",
            f"discovery: {'1' * 32}",
        )
        for location in locations:
            with self.subTest(location):
                refusal = self.refused_join(location)
                self.assertNotIn(TOKEN[:24], refusal)
                self.assertNotIn("1" * 24, refusal)
        for text in (f"token:{TOKEN}", f"{{token:{TOKEN}}}", f"[{TOKEN}]"):
            with self.subTest(text):
                self.refused(FILE.replace("join:\n      start: auto", f"join: {text}"))


FRAGMENTS = st.sampled_from(
    [line + "\n" for line in FILE.splitlines()]
    + [
        "      ",
        "  ",
        "- ",
        ": ",
        "? ",
        "[",
        "]",
        "{",
        "}",
        ", ",
        "&a ",
        "*a ",
        "!!int ",
        "!x ",
        "| \n",
        "> \n",
        "\t",
        "\n",
    ]
    + [
        "#",
        "'",
        '"',
        "\\",
        "%YAML 1.2\n",
        "--- ",
        "...\n",
        "<<: ",
        "~",
        "0x",
        ".5",
        "true",
        "all",
        "ssh: ",
        "token: ",
        "\0",
    ]
)


class ArbitraryTests(unittest.TestCase):
    def check(self, content: bytes) -> None:
        with tempfile.NamedTemporaryFile() as file:
            file.write(content)
            file.flush()
            try:
                read_cluster_file(file.name)
            except SettingError as error:
                self.assertTrue(str(error).isprintable(), str(error))

    @given(st.binary(max_size=200))
    def test_bytes(self, content: bytes) -> None:
        self.check(content)

    @given(st.lists(st.one_of(FRAGMENTS, FRAGMENTS, st.text(max_size=5)), max_size=40))
    def test_yaml_fragments(self, pieces: list[str]) -> None:
        self.check("".join(pieces).encode("utf-8", "surrogatepass"))

    @given(st.integers(0, len(FILE)), st.integers(0, 12), st.one_of(FRAGMENTS, st.text(max_size=8)))
    def test_mutated_valid_file(self, at: int, cut: int, piece: str) -> None:
        self.check((FILE[:at] + piece + FILE[at + cut :]).encode("utf-8", "surrogatepass"))

    @given(
        st.recursive(
            st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
            lambda inner: (
                st.lists(inner, max_size=4)
                | st.dictionaries(st.sampled_from([*chain(*KNOWN_KEYS.values())]), inner, max_size=6)
            ),
            max_leaves=20,
        )
    )
    def test_json_of_any_shape(self, value: object) -> None:
        self.check(json.dumps(value).encode())
        self.check(json.dumps({"cluster": value}, indent="\t").encode())
