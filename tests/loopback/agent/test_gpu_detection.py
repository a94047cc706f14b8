"""GPU detection with fake vendor tools, and detection of the NCCL version installed with torch."""

from __future__ import annotations

import json
import os
import re
import signal
import tempfile
import unittest
from pathlib import Path
from typing import ClassVar
from unittest import mock

from flodl_tw.agent.gpu import detection
from flodl_tw.agent.gpu.detection import NO_TOOL, PIPE_BYTES, installed_nccl
from flodl_tw.agent.gpu.devices import Gpu, Inventory
from flodl_tw.agent.gpu.smi_parsers import parse_amd, parse_amd_smi, parse_nvidia
from tests.support.gpu_detection import H100, H100_ROW, MI300, MI300_GPU, TIMED_OUT, UUID, ProbeTestCase


class NvidiaSmiTests(ProbeTestCase):
    def test_gpus_are_listed_in_output_order(self) -> None:
        self.create_printing_tool("nvidia-smi", f"{H100_ROW}\n1, GPU-0a, Tesla T4, 15360, 7.5\n")
        self.assertEqual(
            self.inventory(),
            Inventory("NVIDIA", (H100, Gpu(1, "GPU-0a", "NVIDIA Tesla T4 (16GB, sm_75)", "sm75"))),
        )

    def test_query_is_retried_without_unsupported_compute_cap(self) -> None:
        self.tool(
            "nvidia-smi",
            'echo "$*" >>"$0.calls"',
            'case "$*" in',
            """*compute_cap*) echo 'Field "compute_cap" is not a valid field to query.'; echo; exit 2;;""",
            "esac",
            f"echo '0, {UUID}, Tesla V100-SXM2-16GB, 16160'",
        )
        self.assertEqual(
            self.inventory(), Inventory("NVIDIA", (Gpu(0, UUID, "NVIDIA Tesla V100-SXM2-16GB (16GB)", ""),))
        )
        self.assertEqual(len((self.directory / "nvidia-smi.calls").read_text().splitlines()), 2)

    def test_compute_cap_error_is_recognized_after_warning(self) -> None:
        self.tool(
            "nvidia-smi",
            'case "$*" in',
            "*compute_cap*) echo warning >&2; echo 'Field \"compute_cap\" is not a valid field to query.'; exit 2;;",
            "esac",
            f"echo '0, {UUID}, Tesla V100-SXM2-16GB, 16160'",
        )
        self.assertEqual(self.inventory().gpus, (Gpu(0, UUID, "NVIDIA Tesla V100-SXM2-16GB (16GB)", ""),))

    def test_corrupt_inforom_is_only_a_warning(self) -> None:
        warning = "WARNING: infoROM is corrupted at gpu 0000:3B:00.0"
        for line in (f"echo '{warning}'; exit 14", f"echo '{warning}' >&2; exit 14"):
            with self.subTest(line=line):
                self.create_printing_tool("nvidia-smi", f"{H100_ROW}\n", line)
                self.assertEqual(self.inventory(), Inventory("NVIDIA", (H100,), (f"nvidia-smi printed {warning!r}",)))

    def test_memory_is_rounded_to_advertised_size(self) -> None:
        cases = {
            81559: "80GB",  # H100
            81920: "80GB",  # A100
            40960: "40GB",
            143771: "141GB",  # H200
            183359: "180GB",  # B200
            97871: "96GB",  # GH200
            24564: "24GB",  # GeForce RTX 4090
            32607: "32GB",
            # ECC reserves one sixteenth of the memory.
            46068: "48GB",  # L40S
            23028: "24GB",  # A10
            15360: "16GB",  # T4
            11514: "12GB",
            # These sizes need no adjustment.
            22528: "22GB",
            16384: "16GB",
            11264: "11GB",
            10240: "10GB",
            6144: "6GB",
            64: "64MB",
        }
        for mib, logged in cases.items():
            with self.subTest(mib=mib):
                (gpu,) = parse_nvidia(f"0, {UUID}, NVIDIA X, {mib}, 9.0")
                self.assertEqual(gpu.label, f"NVIDIA X ({logged}, sm_90)")

    def test_other_failures_are_reported_without_retry(self) -> None:
        cases = [
            ("echo 'No devices were found'; exit 6", "status 6: No devices were found"),
            (
                "echo 'could not reach the driver' >&2; echo more >&2; exit 9",
                "status 9: could not reach the driver",
            ),
            ("exit 3", "status 3"),
            ("kill -KILL $$", "signal 9"),
            (f"echo '{H100_ROW}'; exit 255", f"status 255: {H100_ROW}"),
            (r"printf '\033[31mred\n'; exit 1", "status 1: ?[31mred"),
        ]
        for line, expected in cases:
            with self.subTest(line=line):
                calls = self.directory / "calls"
                calls.unlink(missing_ok=True)
                self.tool("nvidia-smi", f'echo >>"{calls}"', line)
                self.assert_no_gpus(self.inventory(), f"nvidia-smi .*{re.escape(expected)}:")
                self.assertEqual(calls.read_text(), "\n")

    def test_empty_output_yields_no_gpus(self) -> None:
        for line, note in (("echo warning >&2", "printed 'warning'"), ("true", "printed nothing")):
            with self.subTest(line=line):
                self.tool("nvidia-smi", line)
                self.assert_no_gpus(self.inventory(), note)

    def test_lost_gpu_is_skipped_with_note(self) -> None:
        lost = "1, [GPU is lost], [GPU is lost], [GPU is lost], [GPU is lost]"
        self.create_printing_tool("nvidia-smi", f"{H100_ROW}\n{lost}\n")
        self.assertEqual(self.inventory(), Inventory("NVIDIA", (H100,), (f"nvidia-smi printed {lost!r}",), lost=("1",)))

    def test_lost_nvidia_gpu_is_not_in_the_amd_inventory(self) -> None:
        self.tool("nvidia-smi", '[ "$1" = -L ] && exit 1', f"echo '{H100_ROW}, Enabled'", "exit 15")
        self.create_printing_tool("rocm-smi", json.dumps({"card0": MI300}))
        inventory = self.inventory()
        self.assertEqual((inventory.vendor, inventory.lost), ("AMD", ()))

    def test_rows_are_used_if_another_gpu_is_lost(self) -> None:
        for name, lost in (("1: 0000:91:00.0", "1"), ("0000:91:00.0", "0000:91:00.0")):
            line = f"Unable to determine the device handle for GPU{name}: Unknown Error"
            for status in (0, 15, 255):
                self.tool("nvidia-smi", f"echo '{H100_ROW}'; echo '{line}'; exit {status}")
                inventory = self.inventory()
                self.assertEqual((inventory.gpus, inventory.lost), ((H100,), (lost,)))

    def test_recovery_action_needs_a_second_query_only_if_the_driver_version_is_unknown(self) -> None:
        calls, version = self.directory / "calls", self.directory / "version"
        rejection = """*recovery*) echo 'Field "gpu_recovery_action" is not a valid field to query.'; exit 2;;"""
        self.tool("nvidia-smi", f'printf x >> "{calls}"', f'case "$*" in {rejection} esac', f"echo '{H100_ROW}'")
        for text, expected in (("", "xx"), ("550.54.15", "x")):
            calls.write_text("")
            version.write_text(text)
            with mock.patch.object(detection, "DRIVER_VERSION", version):
                self.assertEqual((self.inventory().gpus, calls.read_text()), ((H100,), expected))

    def test_binary_output_yields_short_printable_note(self) -> None:
        (self.directory / "garbage").write_bytes(bytes(range(1, 256)) * 300)
        self.tool("nvidia-smi", f'cat "{self.directory}/garbage"')
        inventory = self.inventory()
        self.assertEqual((inventory.vendor, inventory.gpus), (None, ()))
        (note,) = inventory.notes
        self.assertTrue(note.startswith("nvidia-smi printed '") and note.isprintable() and len(note) < 400, note)

    def test_endless_output_is_cut_off(self) -> None:
        for writer, line in (
            ("itself", f"exec yes '{H100_ROW}'"),
            ("a child", f"yes '{H100_ROW}'"),
            ("a background child", f"yes '{H100_ROW}' & wait"),
            ("stderr", "exec yes warning >&2"),
        ):
            with self.subTest(writer=writer):
                self.tool("nvidia-smi", line)
                self.assert_no_gpus(self.inventory(0.1), TIMED_OUT, timed_out=True)

    def test_output_at_size_limit_is_accepted(self) -> None:
        row = f"{H100_ROW}\n"
        self.create_printing_tool("nvidia-smi", "\n" * (PIPE_BYTES - len(row)) + row)
        self.assertEqual(self.inventory(), Inventory("NVIDIA", (H100,)))

    def test_child_that_keeps_the_pipes_open_is_not_waited_for(self) -> None:
        self.create_printing_tool("nvidia-smi", f"{H100_ROW}\n", f'sleep 1000 & echo $! >"{self.directory}/pid"')
        try:
            self.assertEqual(self.inventory(), Inventory("NVIDIA", (H100,)))
        finally:
            os.kill(int((self.directory / "pid").read_text()), signal.SIGKILL)

    def test_exec_failure_is_reported(self) -> None:
        (self.directory / "nvidia-smi").write_bytes(b"\x7fELF nothing")
        (self.directory / "nvidia-smi").chmod(0o755)
        self.assert_no_gpus(self.inventory(), "nvidia-smi.*Exec format error", has_no_tool=True)

    def test_partial_rows_are_parsed_and_invalid_rows_skipped(self) -> None:
        cases: list[tuple[str, Gpu | None]] = [
            (f"0, {UUID}, NVIDIA GB10, [N/A], 12.1", Gpu(0, UUID, "NVIDIA GB10 (sm_121)", "sm121")),
            (f"0, {UUID}, NVIDIA A100, 81920, [N/A]", Gpu(0, UUID, "NVIDIA A100 (80GB)", "")),
            ("0, [N/A], NVIDIA A100, [N/A], [N/A]", Gpu(0, "", "NVIDIA A100", "")),
            (f"  12 ,{UUID},nvidia x,40960.5,8.0\r", Gpu(12, UUID, "nvidia x (40GB, sm_80)", "sm80")),
            (f"0, {UUID}, [Unknown Error], 81920, 9.0", None),
            (f"0, {UUID}, , 81920, 9.0", None),
            (f"-1, {UUID}, NVIDIA A100, 81920, 9.0", None),
            (f"12345, {UUID}, NVIDIA A100, 81920, 9.0", None),
            (f"[N/A], {UUID}, NVIDIA A100, 81920, 9.0", None),
            (f"0, {UUID}, NVIDIA A100", None),
            (f"0, {UUID}, NVIDIA A100, 81920, 9.0, Disabled, None, more", None),
            ("WARNING: infoROM is corrupted at gpu 0000:3B:00.0", None),
            ("", None),
        ]
        for row, expected in cases:
            with self.subTest(row=row):
                self.assertEqual(parse_nvidia(row), [] if expected is None else [expected])

    def test_label_is_truncated_to_255_bytes(self) -> None:
        (gpu,) = parse_nvidia(f"0, {UUID}, {'µ' * 400}, 81920, 9.0")
        self.assertLessEqual(len(gpu.label.encode()), 255)


class RocmSmiTests(ProbeTestCase):
    def test_gpus_are_ordered_by_card_number(self) -> None:
        cards = {"card10": MI300, "card0": MI300, "system": {"Driver version": "6.7.0"}}
        self.create_printing_tool("rocm-smi", json.dumps(cards))
        self.assertEqual(
            self.inventory(),
            Inventory("AMD", (MI300_GPU, Gpu(10, MI300_GPU.uuid, MI300_GPU.label, MI300_GPU.arch))),
        )

    def test_gpus_are_ordered_by_node_id_like_hip(self) -> None:
        def named(name: str, **fields: str) -> dict[str, str]:
            return {"Card Series": name, **{key.replace("_", " "): value for key, value in fields.items()}}

        cases = [
            ([named("a", Node_ID="3"), named("b", Node_ID="2"), named("c", Node_ID="5")], "bac"),
            ([named("a", Node_ID="10"), named("b", Node_ID="9")], "ba"),
            # Missing or duplicate node IDs fall back to the tool's order.
            ([named("a", Node_ID="3"), named("b", Node_ID="3")], "ab"),
            ([named("a", Node_ID="3"), named("b", Node_ID="N/A")], "ab"),
            ([named("a", Node_ID="3"), named("b")], "ab"),
        ]
        for cards, expected in cases:
            with self.subTest(cards=cards):
                gpus = parse_amd(json.dumps({f"card{position}": card for position, card in enumerate(cards)}))
                wanted = [(index, f"AMD {name}") for index, name in enumerate(expected)]
                self.assertEqual([(gpu.index, gpu.label) for gpu in gpus], wanted)

    def test_leading_warning_and_nonzero_status_are_tolerated(self) -> None:
        warning = "\n\nWARNING: AMD GPU device(s) is/are in a low-power state. Check power control/runtime_status\n\n"
        self.create_printing_tool(
            "rocm-smi", f"{warning}{json.dumps({'card0': MI300})}\n\n", "echo libdrm >&2", "exit 2"
        )
        self.assertEqual(self.inventory(), Inventory("AMD", (MI300_GPU,)))

    def test_note_explains_missing_gpus(self) -> None:
        cases = [
            (
                "echo 'WARNING: No JSON data to report' >&2",
                "'WARNING: No JSON data to report'",
            ),
            ("echo 'no amdgpu in modules' >&2; exit 2", "status 2: no amdgpu in modules"),
            ("echo '{}'", "'{}'"),
            ("echo garbage", "'garbage'"),
            ("true", "nothing"),
        ]
        for line, expected in cases:
            with self.subTest(line=line):
                self.tool("rocm-smi", line)
                self.assert_no_gpus(self.inventory(), f"rocm-smi .*{re.escape(expected)}.*AMD")

    def test_field_names_of_each_release_are_parsed(self) -> None:
        cases: list[tuple[str, dict[str, object], Gpu]] = [
            ("6", dict(MI300), MI300_GPU),
            (
                "5, without an architecture",
                {
                    "Unique ID": "0x719d230578348e8c",
                    "VRAM Total Memory (B)": "68702699520",
                    "Card series": "Instinct MI210",
                    "Card model": "0x0c34",
                    "Card vendor": "Advanced Micro Devices, Inc. [AMD/ATI]",
                    "Card SKU": "D67301",
                },
                Gpu(0, "GPU-719d230578348e8c", "AMD Instinct MI210 (64GB)", ""),
            ),
            (
                "6.0, with gfx90a in decimal",
                {"Card Series": "AMD INSTINCT MI250 (MCM) OAM AC MBA", "GFX Version": "gfx9010"},
                Gpu(0, "", "AMD INSTINCT MI250 (MCM) OAM AC MBA (gfx90a)", "gfx90a"),
            ),
            (
                "6.2, with only a device name",
                {"Device Name": "Phoenix3", "Device ID": "0x1900", "Unique ID": "N/A", "GFX Version": "gfx1103"},
                Gpu(0, "", "AMD Phoenix3 (gfx1103)", "gfx1103"),
            ),
            (
                "hex IDs instead of names",
                {"Card series": "0x747e", "Card model": "0x7801", "Card SKU": "EXT94393", "Unique ID": "0x1f"},
                Gpu(0, "GPU-000000000000001f", "AMD EXT94393", ""),
            ),
            (
                "no name, and a numeric memory size",
                {"Card Series": "N/A", "Card SKU": "unknown", "VRAM Total Memory (B)": 17163091968},
                Gpu(0, "", "AMD GPU (16GB)", ""),
            ),
            (
                "unexpected value types",
                {"Card Series": None, "Unique ID": ["0x1"], "GFX Version": "gfx", "VRAM Total Memory (B)": "-1"},
                Gpu(0, "", "AMD None", ""),
            ),
        ]
        for release, fields, expected in cases:
            with self.subTest(release=release):
                self.assertEqual(parse_amd(json.dumps({"card0": fields})), [expected])

    def test_malformed_output_yields_no_gpus(self) -> None:
        deep = '{"card0": ' + "[" * 100_000
        for text in ("", "[]", "{", "null", '{"card0": 1}', '{"cardx": {}}', '{"card٣": {}}', deep, "x{}", "}"):
            with self.subTest(text=text[:20]):
                self.assertEqual(parse_amd(text), [])


class AmdSmiTests(ProbeTestCase):
    ASIC: ClassVar = {
        "market_name": "AMD Instinct MI300X OAM",
        "vendor_id": "0x1002",
        "asic_serial": "0x18F0D4B5A1C2E3F4",
        "target_graphics_version": "gfx942",
    }
    VRAM: ClassVar = {"type": "HBM", "size": {"value": 196592, "unit": "MB"}}

    def probe_with(self, static: object, listed: object) -> Inventory:
        for name, value in (("static", static), ("list", listed)):
            (self.directory / name).write_text(json.dumps(value))
        self.tool("amd-smi", f'exec cat "{self.directory}/$1"')
        return self.inventory()

    def test_bare_and_wrapped_lists_are_parsed(self) -> None:
        cards = [{"gpu": 0, "asic": self.ASIC, "vram": self.VRAM}]
        for static in (cards, {"gpu_data": cards}):
            self.assertEqual(self.probe_with(static, []), Inventory("AMD", (MI300_GPU,)))

    def test_leading_warning_is_ignored(self) -> None:
        cards = json.dumps([{"gpu": 0, "asic": self.ASIC, "vram": self.VRAM}])
        self.assertEqual(parse_amd_smi(f"[WARN] {{x}} of [y]\n{cards}", "[]"), [MI300_GPU])

    def test_gpus_are_ordered_by_node_id(self) -> None:
        other = {"market_name": "N/A", "target_graphics_version": "gfx90a", "asic_serial": "N/A"}
        cards = [{"gpu": 0, "asic": other, "vram": "N/A"}, {"gpu": 1, "asic": self.ASIC, "vram": self.VRAM}]
        nodes = [{"gpu": 0, "node_id": 3}, {"gpu": 1, "node_id": 2}]
        unknown = Gpu(1, "", "AMD GPU (gfx90a)", "gfx90a")
        self.assertEqual(self.probe_with(cards, nodes).gpus, (MI300_GPU, unknown))
        self.assertEqual([gpu.arch for gpu in self.probe_with(cards, [{"gpu": 0}]).gpus], ["gfx90a", "gfx942"])

    def test_malformed_output_yields_no_gpus(self) -> None:
        for text in (
            "",
            "{",
            "[",
            "null",
            "[1]",
            '{"gpu_data": 1}',
            '[{"gpu": "0"}]',
            '[{"gpu": -1}]',
            '[{"gpu": true}]',
        ):
            with self.subTest(text=text):
                self.assertEqual(parse_amd_smi(text, text), [])

    def test_empty_list_does_not_count_as_missing_tool(self) -> None:
        self.assertFalse(self.probe_with([], []).has_no_tool)

    def test_rocm_smi_is_preferred(self) -> None:
        self.create_printing_tool("rocm-smi", json.dumps({"card0": MI300}))
        self.tool("amd-smi", 'touch "$0.calls"')
        self.assertEqual(self.inventory().gpus, (MI300_GPU,))
        self.assertFalse((self.directory / "amd-smi.calls").exists())


class ToolLookupTests(ProbeTestCase):
    def test_standard_directories_are_searched_after_path(self) -> None:
        self.create_printing_tool("nvidia-smi", H100_ROW)
        self.environ["PATH"] = "/nonexistent"
        self.assertTrue(self.inventory().has_no_tool)
        with mock.patch.object(detection, "TOOL_DIRS", ("/nonexistent", str(self.directory))):
            self.assertEqual(self.inventory(), Inventory("NVIDIA", (H100,)))

    def test_unrunnable_tool_counts_as_missing(self) -> None:
        (self.directory / "nvidia-smi").write_bytes(b"\x7fELF")
        (self.directory / "nvidia-smi").chmod(0o755)
        self.assertTrue(self.inventory().has_no_tool)


class SlowToolTests(ProbeTestCase):
    def test_slow_tool_is_awaited_with_one_warning(self) -> None:
        self.create_printing_tool("nvidia-smi", H100_ROW, "exec sleep 0.5")
        with mock.patch.object(detection, "SLOW_WARNING_SECS", 0.05):
            self.assertEqual(self.inventory(60.0), Inventory("NVIDIA", (H100,)))
        (line,) = self.logged
        self.assertRegex(line, "nvidia-smi.*slow.*60 s")

    def test_default_timeout_and_warning_delay(self) -> None:
        self.assertEqual((detection.TOOL_TIMEOUT_SECS, detection.SLOW_WARNING_SECS), (60.0, 5.0))


class MultiVendorTests(ProbeTestCase):
    def test_missing_tools_yield_no_gpus_and_a_note(self) -> None:
        self.assertEqual(self.inventory(), Inventory(None, (), (NO_TOOL,), has_no_tool=True))

    def test_nvidia_is_preferred_and_amd_is_fallback(self) -> None:
        self.create_printing_tool("rocm-smi", json.dumps({"card0": MI300}))
        self.tool("nvidia-smi", "exit 9")
        inventory = self.inventory()
        self.assertEqual(inventory, Inventory("AMD", (MI300_GPU,), (mock.ANY,)))
        self.assertRegex(inventory.notes[0], "nvidia-smi.*status 9")
        self.create_printing_tool("nvidia-smi", H100_ROW)
        self.assertEqual(self.inventory(), Inventory("NVIDIA", (H100,)))

    def test_tools_do_not_inherit_flodl_variables(self) -> None:
        for name in ("nvidia-smi", "rocm-smi"):
            self.tool(name, 'env >"$0.env"', "exit 1")
        private = (
            "FLODL_JOIN_TOKEN",
            "FLODL_INTERNAL_AGENT_JSON",
            "FLODL_INTERNAL_CLUSTER_JSON",
            "FLODL_TW_TOKEN_FILE",
        )
        self.environ.update(dict.fromkeys(private, "00112233445566778899aabbccddeeff"), KEPT="1")
        self.inventory()
        for name in ("nvidia-smi", "rocm-smi"):
            inherited = (self.directory / f"{name}.env").read_text()
            self.assertNotIn("FLODL_", inherited)
            self.assertNotIn("00112233", inherited)
            self.assertIn("KEPT=1\n", inherited)

    def test_no_descriptors_leak(self) -> None:
        self.create_printing_tool("nvidia-smi", H100_ROW)
        self.tool("rocm-smi", "exit 1")
        before = len(os.listdir("/proc/self/fd"))
        self.inventory()
        self.assertLessEqual(len(os.listdir("/proc/self/fd")), before)


class InstalledNcclTests(unittest.TestCase):
    def site(self, *names: str, torch: bool = True) -> str:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        for name in names:
            (Path(directory.name) / name).mkdir()
        if torch:
            (Path(directory.name) / "torch").mkdir()
            (Path(directory.name) / "torch" / "__init__.py").touch()
        return directory.name

    def test_version_is_read_from_dist_info_next_to_torch(self) -> None:
        cases: list[tuple[tuple[str, ...], bool, tuple[int, int, int] | None]] = [
            (("nvidia_nccl_cu12-2.27.5.dist-info",), True, (2, 27, 5)),
            (("nvidia_nccl_cu13-2.28.9.dist-info", "nvidia"), True, (2, 28, 9)),
            (("nvidia_nccl_cu12-2.18.1.post1.dist-info",), True, (2, 18, 1)),
            (("nvidia_nccl_cu12-2.27.5.dist-info", "nvidia_nccl_cu13-2.27.5.dist-info"), True, (2, 27, 5)),
            (("nvidia_nccl_cu12-2.27.5.dist-info", "nvidia_nccl_cu13-2.28.9.dist-info"), True, None),
            (("nvidia_nccl_cu12-2.27.5.dist-info",), False, None),
            (("nvidia_nccl_cu12-2.27.dist-info", "nvidia_nccl_cu12-2.9999999999.1.dist-info"), True, None),
            (("nccl_cu12-2.27.5.dist-info", "torch-2.9.1.dist-info"), True, None),
            ((), True, None),
        ]
        for names, torch, expected in cases:
            with self.subTest(names=names, torch=torch):
                self.assertEqual(installed_nccl([self.site(*names, torch=torch)]), expected)

    def test_first_path_with_torch_and_nccl_wins(self) -> None:
        paths = [
            "/nowhere",
            "/dev/null",
            "nul\0",
            self.site("nvidia_nccl_cu12-2.1.1.dist-info", torch=False),
            self.site(),
            self.site("nvidia_nccl_cu12-2.27.5.dist-info"),
            self.site("nvidia_nccl_cu12-2.28.9.dist-info"),
        ]
        self.assertEqual(installed_nccl(paths), (2, 27, 5))

    def test_torch_directory_without_init_is_ignored(self) -> None:
        self.assertIsNone(installed_nccl([self.site("torch", "nvidia_nccl_cu12-2.27.5.dist-info", torch=False)]))
