"""Tests for device selection with visibility masks and ``--devices``."""

from __future__ import annotations

import unittest

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.agent.gpu.devices import (
    Device,
    DeviceSelection,
    Gpu,
    Inventory,
    select_by_index,
    select_cpu_devices,
    select_devices,
)
from flodl_tw.core.errors import SettingError, TemporaryError
from tests.unit.agent.gpu.gpus import CUDA, EIGHT, H100, MIG_A, MIG_B, UUIDS

HIP = "HIP_VISIBLE_DEVICES"
ROCR = "ROCR_VISIBLE_DEVICES"
MI300 = "AMD Instinct MI300X (192GB, gfx942)"
AMD = Inventory("AMD", tuple(Gpu(index, f"GPU-{index:016x}", MI300, "gfx942") for index in range(4)))
NONE = Inventory(None, (), ("nvidia-smi printed 'No devices'",))
NO_TOOLS = Inventory(None, (), ("no tools",), has_no_tool=True)

Row = tuple[int, str, str]


def rows(choice: DeviceSelection) -> list[Row]:
    return [(device.number, device.mask, device.label) for device in choice.devices]


def plain(*indexes: int, label: str = H100) -> list[Row]:
    return [(index, str(index), label) for index in indexes]


def opaque(number: int, name: str, label: str = H100) -> Row:
    return (number, name, f"{label} {name}")


def refusal(option: str | None, inventory: Inventory = EIGHT, **environ: str) -> str:
    try:
        choice = select_devices(option, inventory, environ)
    except SettingError as error:
        return str(error)
    raise AssertionError(f"{rows(choice)} was offered")


class Masks(unittest.TestCase):
    def test_selection_by_index_or_uuid(self) -> None:
        cases: list[tuple[str | None, str | None, list[Row]]] = [
            (None, None, plain(*range(8))),
            ("0,2", None, plain(0, 2)),
            ("2,0", None, plain(2, 0)),
            ("4,5", None, plain(4, 5)),
            (" 0, 1", None, plain(0, 1)),
            ("007", None, plain(7)),
            ("GPU-8932f937", None, [opaque(0, "GPU-8932f937")]),
            ("GPU-8932F937", None, [opaque(0, "GPU-8932F937")]),
            (f"{UUIDS[5]},{UUIDS[2]}", None, [opaque(0, UUIDS[5]), opaque(1, UUIDS[2])]),
            (f"{MIG_A},{MIG_B}", None, [opaque(0, MIG_A), opaque(1, MIG_B)]),
            # If a UUID's position collides with an index, it gets the next free number.
            (f"{UUIDS[3]},0", None, [opaque(1, UUIDS[3]), *plain(0)]),
            (f"1,{UUIDS[3]}", None, [*plain(1), opaque(0, UUIDS[3])]),
            (None, "all", plain(*range(8))),
            (None, " 1 , 3", plain(1, 3)),
            (None, UUIDS[3], [opaque(3, UUIDS[3])]),
            (None, MIG_A, [opaque(0, MIG_A)]),
            ("4,5", "all", plain(4, 5)),
            ("4,5", "1", plain(5)),
            ("4,5", "1,0", plain(5, 4)),
            ("4,5", UUIDS[5], [opaque(1, UUIDS[5])]),
            (f"{MIG_A},{MIG_B}", "1", [opaque(1, MIG_B)]),
            (f"{MIG_A},{MIG_B}", MIG_B, [opaque(1, MIG_B)]),
            (f"{MIG_A},{MIG_B}", MIG_B.lower().replace("mig-gpu", "MIG-GPU"), [opaque(1, MIG_B)]),
        ]
        for mask, option, expected in cases:
            with self.subTest(mask=mask, option=option):
                environ = {} if mask is None else {CUDA: mask}
                choice = select_devices(option, EIGHT, environ)
                self.assertEqual(rows(choice), expected)
                has_mig = any("MIG-" in device.mask for device in choice.devices)
                self.assertEqual((choice.libtorch, len(choice.notes)), ("sm90", has_mig))

    def test_mask_hiding_all_gpus_is_refused(self) -> None:
        for mask in ("", " ", "-1", "NoDevFiles", "-1,0", ",0", "-7"):
            for option in (None, "all", "0"):
                with self.subTest(mask=mask, option=option):
                    error = refusal(option, EIGHT, CUDA_VISIBLE_DEVICES=mask)
                    self.assertRegex(error, f"--devices '{option or 'all'}':.*{CUDA}={mask!r} .*--nproc")

    def test_empty_mask_differs_from_unset(self) -> None:
        for inventory, variable in ((EIGHT, CUDA), (AMD, CUDA), (AMD, HIP), (AMD, ROCR)):
            with self.subTest(vendor=inventory.vendor, variable=variable):
                self.assertEqual(len(select_devices(None, inventory, {}).devices), len(inventory.gpus))
                output = refusal(None, inventory, **{variable: ""})
                self.assertIn(f"{variable}='' hides", output)

    def test_terminator_hides_later_entries(self) -> None:
        for mask, left, last in (("0,-1,1", [0], 0), ("3,2,", [3, 2], 2), ("1,NoDevFiles,1,x", [1], 1)):
            with self.subTest(mask=mask):
                choice = select_devices(None, EIGHT, {CUDA: mask})
                self.assertEqual(rows(choice), plain(*left))
                (note,) = choice.notes
                self.assertRegex(note, f"{CUDA}={mask!r} .*after {last}")

    def test_mask_ends_at_its_first_invalid_entry_as_for_cuda(self) -> None:
        for mask, expected in (
            ("6,7,8,9", ["6", "7"]),
            ("1,9,2", ["1"]),
            ("1gpu2,+2ampere", ["1", "2"]),
            ("0 1", ["0"]),
            ("3,x,4", ["3"]),
            (f"{UUIDS[2]},GPU-ffffffff,{UUIDS[3]}", [UUIDS[2]]),
            (f"{UUIDS[2]},GPU-89", [UUIDS[2]]),
        ):
            with self.subTest(mask=mask):
                self.assertEqual(
                    [device.mask for device in select_devices(None, EIGHT, {CUDA: mask}).devices], expected
                )
        self.assertIn("there is no GPU 8", refusal(None, CUDA_VISIBLE_DEVICES="8,0"))

    def test_invalid_selection_is_refused(self) -> None:
        malformed = ("1gpu", "gpu-8932f937", "GPU-", "0 1", "٣", "1234567890", "0\n1")
        cases: list[tuple[str | None, str | None, str, str]] = [
            # Mask, option, the start of the problem (usually the offending entry), and a pattern for the rest.
            ("0,0", None, "0", "duplicate"),
            ("0,0,-1", None, "0", "duplicate"),
            ("1,01", None, "01", "duplicate"),
            (f"0,{UUIDS[0]}", None, UUIDS[0], "duplicate"),
            ("GPU-8932,GPU-8932f9", None, "GPU-8932f9", "duplicate"),
            ("MIG-aa/1/0,MIG-AA/1/0", None, "MIG-AA/1/0", "duplicate"),
            (None, "1,1", "1", "duplicate"),
            ("4,5", f"1,{UUIDS[5]}", UUIDS[5], "duplicate"),
            (None, "8", "8", "0-7"),
            ("4,5", "4", "4", f"0-1.*{CUDA}='4,5'"),
            ("6", "1", "1", f" 0,.*{CUDA}='6'"),
            *((None, option, repr(option), "number") for option in malformed),
            (None, "", "''", "number"),
            (None, "-1", "'-1'", "number"),
            (None, "all,1", "'all'", "number"),
            (None, "GPU-ffff", "no", "UUID"),
            (None, "GPU-89", "2", "UUID"),
            ("4,5", "GPU-8932f937", "GPU-8932f937", f"hidden.*{CUDA}='4,5'"),
            ("4,5", "MIG-aa", "MIG-aa", f"hidden.*{CUDA}='4,5'"),
        ]
        for mask, option, entry, pattern in cases:
            with self.subTest(mask=mask, option=option):
                error = refusal(option, EIGHT, **({} if mask is None else {CUDA: mask}))
                source = f"{CUDA} {mask!r}" if option is None else f"--devices {option!r}"
                self.assertIn(f"{source}: {entry} ", error)
                self.assertRegex(error, pattern)

    def test_long_mask_is_truncated_in_error(self) -> None:
        output = refusal(None, EIGHT, CUDA_VISIBLE_DEVICES="x" * 100_000)
        self.assertLess(len(output), 320)
        output = refusal(None, EIGHT, CUDA_VISIBLE_DEVICES=",".join(f"MIG-{entry:x}" for entry in range(20_000)))
        self.assertRegex(output, "20000 entries.* 256")

    def test_hip_and_rocr_masks_do_not_touch_nvidia_gpus(self) -> None:
        self.assertEqual(rows(select_devices(None, EIGHT, {HIP: "1", ROCR: "-1"})), plain(*range(8)))


class AmdMasks(unittest.TestCase):
    def test_rocr_and_hip_masks_compose(self) -> None:
        def amd(*indexes: int) -> list[Row]:
            return plain(*indexes, label=MI300)

        first, third, unknown = "GPU-0000000000000001", "GPU-0000000000000003", "GPU-00000000000000ff"
        cases: list[tuple[dict[str, str], str | None, list[Row]]] = [
            ({}, None, amd(0, 1, 2, 3)),
            ({HIP: "1,3"}, None, amd(1, 3)),
            ({CUDA: "2"}, None, amd(2)),
            ({HIP: "1", CUDA: "2,3"}, None, amd(1)),
            ({ROCR: "2,3"}, None, amd(2, 3)),
            ({ROCR: "2,3", HIP: "1"}, None, amd(3)),
            ({ROCR: "2,3", CUDA: "1,0"}, None, amd(3, 2)),
            ({ROCR: "1,2,3", HIP: "2,0"}, "1", amd(1)),
            # A known name becomes the index, which every release of HIP can read.
            ({ROCR: f"{third},{first}"}, None, amd(3, 1)),
            ({ROCR: f"{third},{first}", HIP: "1"}, None, amd(1)),
            ({ROCR: f"0,{third}"}, "1", amd(3)),
            ({ROCR: "2,3", HIP: third}, None, amd(3)),
            ({}, third, amd(3)),
            ({ROCR: f"2,{unknown}"}, None, [*amd(2), opaque(1, unknown, MI300)]),
            ({ROCR: f"2,{unknown}", HIP: "1"}, None, [opaque(0, unknown, MI300)]),
        ]
        for environ, option, expected in cases:
            with self.subTest(environ=environ, option=option):
                choice = select_devices(option, AMD, environ)
                self.assertEqual(rows(choice), expected)
                self.assertEqual((choice.libtorch, choice.notes), ("gfx942", ()))

    def test_error_identifies_offending_mask(self) -> None:
        first = "GPU-0000000000000001"
        cases = [
            ({ROCR: "2,3", HIP: "2"}, f"{HIP}='2' hides every GPU, because there is no GPU 2; "),
            ({ROCR: "2,3", HIP: first}, f"{HIP} '{first}': {first} .*hidden.*{ROCR}='2,3'; "),
            ({ROCR: "-1", HIP: "0"}, f"--devices 'all': .*{ROCR}='-1' hides"),
            ({ROCR: "0,0"}, f"{ROCR} '0,0': 0 .*duplicate"),
            ({ROCR: f"1,{first}"}, f"{ROCR} '1,{first}': {first} .*duplicate"),
            ({HIP: "", CUDA: "0"}, f"--devices 'all': .*{HIP}='' hides"),
        ]
        for environ, pattern in cases:
            with self.subTest(environ=environ):
                output = refusal(None, AMD, **environ)
                self.assertRegex(output, pattern)

    def test_notes_of_both_masks_are_kept(self) -> None:
        choice = select_devices(None, AMD, {ROCR: "2,3,-1", HIP: "0,-1"})
        self.assertEqual(rows(choice), plain(2, label=MI300))
        rocr, hip = choice.notes
        self.assertRegex(rocr, f"{ROCR}='2,3,-1' .*after 3")
        self.assertRegex(hip, f"{HIP}='0,-1' .*after 0")

    def test_uuid_is_accepted_if_inventory_has_none(self) -> None:
        nameless = Inventory("AMD", tuple(Gpu(index, "", MI300, "gfx942") for index in range(2)))
        self.assertEqual(rows(select_devices("GPU-aa", nameless, {})), [opaque(0, "GPU-aa", MI300)])


class Hello(unittest.TestCase):
    def test_label_truncation_keeps_uuid(self) -> None:
        name = "MIG-" + "f" * 200
        for label in ("G" * 255, "µ" * 127):
            with self.subTest(label=label):
                (device,) = select_devices(None, Inventory("NVIDIA", (Gpu(0, "", label, ""),)), {CUDA: name}).devices
                self.assertTrue(device.label.endswith(f" {name}"))
                self.assertTrue(label.startswith(device.label.removesuffix(f" {name}")))
                self.assertIn(len(device.label.encode()), (254, 255))

    def test_mixed_gpus_use_vendor_as_mig_label(self) -> None:
        mixed = Inventory("NVIDIA", (Gpu(0, "", "NVIDIA A100", "sm80"), Gpu(1, "", "NVIDIA T4", "sm75")))
        self.assertEqual(rows(select_devices(None, mixed, {CUDA: MIG_A})), [opaque(0, MIG_A, "NVIDIA")])

    def test_first_device_determines_libtorch(self) -> None:
        mixed = Inventory(
            "NVIDIA", (Gpu(0, UUIDS[0], "a", "sm80"), Gpu(1, UUIDS[1], "b", "sm75"), Gpu(2, UUIDS[2], "c", ""))
        )
        cases = [(None, "sm80"), ("1", "sm75"), ("1,0", "sm75"), (UUIDS[1], "sm75"), ("2", "sm80"), (MIG_A, "sm80")]
        for option, expected in cases:
            with self.subTest(option=option):
                self.assertEqual(select_devices(option, mixed, {}).libtorch, expected)

    def test_unknown_architecture_falls_back_to_cpu(self) -> None:
        choice = select_devices(None, Inventory("NVIDIA", (Gpu(0, "", "NVIDIA T4", ""),)), {})
        self.assertEqual(choice.libtorch, "cpu")
        (note,) = choice.notes
        self.assertRegex(note, "NVIDIA.*cpu.*--libtorch")

    def test_inventory_with_index_gaps(self) -> None:
        gaps = Inventory("NVIDIA", tuple(Gpu(index, "", H100, "sm90") for index in (0, 2, 3)), ("GPU 1 is lost",))
        self.assertEqual(rows(select_devices("2", gaps, {})), plain(2))
        self.assertEqual(rows(select_devices("1", gaps, {CUDA: "0,3"})), plain(3))
        self.assertEqual(select_devices(None, gaps, {}).notes, ("GPU 1 is lost",))
        self.assertRegex(refusal("1", gaps), "--devices '1':.* 0, 2-3")

    def test_more_than_256_devices_are_refused(self) -> None:
        names = [f"MIG-{number:04x}" for number in range(257)]
        devices = select_devices(None, EIGHT, {CUDA: ",".join(names[:256])}).devices
        self.assertEqual([device.number for device in devices], list(range(256)))
        self.assertRegex(refusal(None, EIGHT, CUDA_VISIBLE_DEVICES=",".join(names)), "257 entries.* 256")


class WithoutGpus(unittest.TestCase):
    def test_cpu_devices_hide_gpus(self) -> None:
        self.assertEqual(select_cpu_devices(2), DeviceSelection((Device(0, "-1", ""), Device(1, "-1", "")), "cpu"))

    def test_nproc_limits(self) -> None:
        self.assertEqual([device.number for device in select_cpu_devices(256).devices], list(range(256)))
        for count in (0, -1, 257):
            with self.subTest(count=count), self.assertRaises(SettingError) as raised:
                select_cpu_devices(count)
            self.assertIn(f"--nproc {count}: out of range", str(raised.exception))

    def test_error_includes_source(self) -> None:
        for text in ("8", "GPU-ffff"):
            with self.subTest(text), self.assertRaises(SettingError) as raised:
                select_devices(text, EIGHT, {}, source="fdl.yml: join.devices (line 4)")
            self.assertIn(f"fdl.yml: join.devices (line 4) '{text}':", str(raised.exception))

    def test_empty_inventory_is_refused_regardless_of_mask(self) -> None:
        for environ in ({}, {CUDA: MIG_A}, {CUDA: "0"}, {CUDA: "-1"}, {CUDA: "nonsense"}):
            for option in (None, "0"):
                with self.subTest(environ=environ, option=option):
                    error = refusal(option, NONE, **environ)
                    self.assertRegex(error, f"--devices '{option or 'all'}':.*{NONE.notes[0]}.*--nproc")

    def test_tool_timeout_is_temporary(self) -> None:
        inventory = Inventory(None, (), ("nvidia-smi timed out",), timed_out=True)
        with self.assertRaises(TemporaryError) as raised:
            select_devices("0", inventory, {})
        self.assertIn(inventory.notes[0], str(raised.exception))


class WithoutTools(unittest.TestCase):
    def test_explicit_devices_are_accepted_unverified(self) -> None:
        cases: list[tuple[dict[str, str], str | None, list[Row], str]] = [
            ({}, "0,2", plain(0, 2, label=""), "--devices='0,2'"),
            ({CUDA: "4,5"}, None, plain(4, 5, label=""), f"{CUDA}='4,5'"),
            ({CUDA: "4,5"}, "1", plain(5, label=""), "--devices='1'"),
            ({CUDA: MIG_A}, None, [opaque(0, MIG_A, "GPU")], f"{CUDA}='{MIG_A}'"),
            ({}, UUIDS[0], [opaque(0, UUIDS[0], "GPU")], f"--devices='{UUIDS[0]}'"),
            ({ROCR: "2,3", HIP: "1"}, None, plain(3, label=""), f"{HIP}='1'"),
            ({ROCR: "2,3", CUDA: "0"}, None, plain(2, label=""), f"{CUDA}='0'"),
        ]
        for environ, option, expected, named in cases:
            with self.subTest(environ=environ, option=option):
                choice = select_devices(option, NO_TOOLS, environ)
                self.assertEqual((rows(choice), choice.libtorch), (expected, "cpu"))
                self.assertEqual(choice.notes[0], "no tools")
                self.assertIn(f"{named} is not verified", choice.notes[1])

    def test_explicit_devices_are_required(self) -> None:
        for option in (None, "all"):
            self.assertRegex(refusal(option, NO_TOOLS), "--devices 'all':.*no tools.*--nproc")
        self.assertIn("no tools; CUDA_VISIBLE_DEVICES='-1'", refusal(None, NO_TOOLS, **{CUDA: "-1"}))

    def test_invalid_selection_is_refused(self) -> None:
        self.assertIn("'nonsense' hides every GPU", refusal(None, NO_TOOLS, **{CUDA: "nonsense"}))
        self.assertIn("0-1", refusal("5", NO_TOOLS, **{CUDA: "0,1"}))
        self.assertIn("0 is a duplicate", refusal("0,0", NO_TOOLS))


class SelectionByIndex(unittest.TestCase):
    def test_launcher_indexes_are_not_validated(self) -> None:
        choice = select_by_index((5, 4, 200), EIGHT)
        self.assertEqual(rows(choice), [*plain(5, 4), (200, "200", "")])
        self.assertEqual((choice.libtorch, choice.notes), ("sm90", ()))

    def test_labels_are_empty_without_inventory(self) -> None:
        self.assertEqual(
            select_by_index((1, 0), NONE), DeviceSelection((Device(1, "1", ""), Device(0, "0", "")), "cpu", NONE.notes)
        )

    def test_empty_selection(self) -> None:
        self.assertEqual(select_by_index((), NONE), DeviceSelection((), "cpu", NONE.notes))


ENTRIES = st.one_of(
    st.integers(-2, 300).map(str),
    st.sampled_from(
        ["", " ", "all", "NoDevFiles", "GPU-", "GPU-89", "0x1", "٣", "²", "\udc80", "0\n1", *UUIDS, MIG_A, MIG_B]
    ),
    st.integers(0, 400).map(lambda number: f"MIG-{number:x}"),
    st.text(max_size=6),
)
MASKS = st.lists(ENTRIES, max_size=8).map(",".join) | st.integers(0, 400).map(
    lambda count: ",".join(f"MIG-{number:x}" for number in range(count))
)
GPUS = st.lists(
    st.builds(
        Gpu,
        st.integers(0, 255) | st.integers(0, 9),
        st.sampled_from(["", *UUIDS]),
        st.text(max_size=60),
        st.sampled_from(["", "sm90"]),
    ),
    max_size=12,
)
INVENTORIES = st.sampled_from([EIGHT, AMD, NONE, NO_TOOLS]) | st.builds(
    lambda vendor, gpus: Inventory(vendor, tuple(gpus)), st.sampled_from(["NVIDIA", "AMD"]), GPUS
)


class SelectionProperties(unittest.TestCase):
    @given(
        st.none() | MASKS,
        INVENTORIES,
        st.dictionaries(st.sampled_from([CUDA, HIP, ROCR]), MASKS),
    )
    def test_any_input_yields_valid_selection_or_setting_error(
        self, option: str | None, inventory: Inventory, environ: dict[str, str]
    ) -> None:
        try:
            choice = select_devices(option, inventory, environ)
        except SettingError as error:
            output = str(error)
            self.assertTrue(output.isprintable(), output)
            self.assertLess(len(output), 1000)
            return
        numbers = [device.number for device in choice.devices]
        self.assertEqual(len(set(numbers)), len(numbers))
        self.assertTrue(set(numbers) <= set(range(256)))
        self.assertTrue(1 <= len(numbers) <= 256)
        masks = [device.mask for device in choice.devices]
        self.assertEqual(len(set(masks)), len(masks))
        for device in choice.devices:
            self.assertLessEqual(len(device.label.encode()), 255)
            self.assertTrue(device.mask == str(device.number) or device.label.endswith(f" {device.mask}"))


class LostGpuTests(unittest.TestCase):
    def select(self, indexes: tuple[int, ...], lost: str, mask: str | None) -> str:
        inventory = Inventory("NVIDIA", tuple(Gpu(n, f"GPU-a{n}", H100, "sm90") for n in indexes), lost=(lost,))
        choice = select_devices(None, inventory, {} if mask is None else {CUDA: mask})
        self.assertEqual(len(select_devices(mask, inventory, {}).devices), len(choice.devices))
        return ",".join(device.mask for device in choice.devices)

    def test_hidden_lost_gpu_is_ignored(self) -> None:
        for indexes, lost, mask in (((0, 2), "1", "0,2"), ((0, 1), "1", "0"), ((0, 1), "0000:91:00.0", "GPU-a1")):
            self.assertEqual(self.select(indexes, lost, mask), mask)

    def test_lost_gpu_that_may_be_selected_is_named(self) -> None:
        for indexes, lost, mask in (
            ((0, 1), "2", None),
            ((0, 2), "1", "0,1"),
            ((0, 2), "1", "GPU-a1"),
            ((0, 1), "1", "1"),
            ((0, 1), "0000:91:00.0", "0"),
        ):
            with self.assertRaisesRegex(TemporaryError, f"has lost GPU {lost};"):
                self.select(indexes, lost, mask)
