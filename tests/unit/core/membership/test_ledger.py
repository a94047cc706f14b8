"""Admission checks, compatibility constraints and departures."""

from __future__ import annotations

import unittest
from typing import Any

from flodl_tw.core.membership.constraints import (
    CONSTRAINTS,
    DATASET_CONSTRAINT,
    MODEL_CONSTRAINT,
    NCCL_CONSTRAINT,
    RUN_ID_CONSTRAINT,
    VENDOR_CONSTRAINT,
    VERSION_CONSTRAINT,
    Constraint,
    Offer,
    gpu_vendor,
)
from flodl_tw.core.membership.ledger import CHECKS, Ledger, Member, check_version
from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.core.wire.refusals import Refusal, RefusalCode

SIG_A = bytes(range(32))
SIG_B = bytes(range(32, 64))
ZEROS = bytes(32)

VALID: dict[str, Any] = {
    "host": "gpu-a",
    "local_devices": b"\0\1",
    "gpus": ("NVIDIA H100 (80GB, sm_90)",) * 2,
    "libtorch": "precompiled/cu128",
    "dataset_sig": SIG_A,
    "run_id": "0123456789ab",
    "nccl_version": (2, 23, 4),
    "model_sig": SIG_B,
}


def offer(host: str = "gpu-a", *, version: int = 4, address: str = "10.0.0.1", **fields: Any) -> Offer:
    """Build a valid offer, overridden by ``fields``."""
    options = JoinOptions(node_rank=fields.pop("node_rank", None))
    return Offer(Hello(**{**VALID, "host": host, **fields}), version, address, options=options)


def observed(ledger: Ledger) -> dict[str, Any]:
    roster = list(ledger.roster())
    return {
        "ranks": ledger.joined_ranks,
        "hosts": ledger.joined_hosts,
        "moves": ledger.moves,
        "roster": roster,
        "by name": [ledger.member(member.host) for member, _ in roster],
        "expected": {
            constraint.name: (ledger.expected(constraint), ledger.setter(constraint)) for constraint in CONSTRAINTS
        },
    }


class LedgerTestCase(unittest.TestCase):
    def admitted(self, ledger: Ledger, sent: Offer, now: float = 0.0) -> Member:
        outcome = ledger.check_offer(sent, now) or ledger.admit(sent, now)
        assert isinstance(outcome, Member), outcome
        return outcome

    def refused(self, ledger: Ledger, sent: Offer, now: float = 0.0) -> Refusal:
        """Return the refusal, asserting that it is printable and left the ledger unchanged."""
        before = observed(ledger)
        outcome = ledger.check_offer(sent, now) or ledger.admit(sent, now)
        assert isinstance(outcome, Refusal), outcome
        self.assertEqual(observed(ledger), before)
        self.assertTrue(outcome.reason.startswith(f"{outcome.code.value}: "), outcome.reason)
        self.assertTrue(outcome.reason.isprintable(), outcome.reason)
        return outcome


# Each row fails one check. "gpu-a" (10.0.0.1) joined at 0 s, and the offer arrives at 7.5 s.
# name, offer overrides, refusal code, fragments of the reason
ADMISSION: tuple[tuple[str, dict[str, Any], RefusalCode, tuple[str, ...]], ...] = (
    ("blank host", {"host": " \t "}, RefusalCode.BAD_HOST, ("' \\t '", "blank", "set a host name")),
    ("label too long", {"libtorch": 248 * "x" + "/rocm6.2"}, RefusalCode.BAD_LABEL, ("256 bytes", "the limit is 255")),
    ("no device", {"local_devices": b""}, RefusalCode.NO_DEVICES, ("offers no device", "visible")),
    (
        "too many devices",
        {"local_devices": bytes(range(256)) + b"\0"},
        RefusalCode.TOO_MANY_DEVICES,
        ("257 devices", "the limit per host is 256"),
    ),
    ("a device twice", {"local_devices": b"\3\7\7\3"}, RefusalCode.REPEATED_DEVICE, ("device 7 twice",)),
    (
        "another version",
        {"version": 2},
        RefusalCode.VERSION_MISMATCH,
        ("protocol version 2", "this run has 4", "'gpu-a'", "install one release on every host"),
    ),
    (
        "a name that is taken",
        {"host": "gpu-a"},
        RefusalCode.DUPLICATE_HOST,
        ("'gpu-a'", "10.0.0.1", "7 s earlier", "stale", "--host"),
    ),
    (
        "another dataset",
        {"host": "gpu-b", "dataset_sig": SIG_B},
        RefusalCode.DATASET_MISMATCH,
        ("'gpu-b' has dataset signature 20212223…", "this run has 00010203…", "'gpu-a'", "refetch"),
    ),
    (
        "another vendor",
        {"libtorch": "builds/gfx1100"},
        RefusalCode.VENDOR_MISMATCH,
        ("'gpu-b' has GPU vendor 'AMD'", "this run has 'NVIDIA'", "'gpu-a'", "controller --backend cpu"),
    ),
    (
        "another run",
        {"run_id": "abcdefghijkl"},
        RefusalCode.RUN_MISMATCH,
        ("'gpu-b' has run id 'abcdefgh…'", "this run has '01234567…'", "'gpu-a'", "rerun fdl join"),
    ),
    (
        "another NCCL",
        {"nccl_version": (2, 24, 1)},
        RefusalCode.NCCL_MISMATCH,
        ("'gpu-b' has NCCL version 2.24", "this run has 2.23", "'gpu-a'", "NCCL 2.23 on 'gpu-b'"),
    ),
    (
        "another model",
        {"model_sig": SIG_A},
        RefusalCode.MODEL_MISMATCH,
        ("'gpu-b' has model signature 00010203…", "this run has 20212223…", "'gpu-a'", "rebuild the program"),
    ),
    ("a taken node rank", {"node_rank": 0}, RefusalCode.DUPLICATE_NODE_RANK, ("'gpu-b' has --node-rank 0", "'gpu-a'")),
    (
        "more ranks than are free",
        {"local_devices": b"\0\1"},
        RefusalCode.TOO_MANY_RANKS,
        (
            "'gpu-b' offers 2 devices",
            "1 of 3 ranks is free",
            "--target-ranks",
            "offer 1 or fewer (--devices or --nproc)",
        ),
    ),
)


class TestAdmissionOrder(LedgerTestCase):
    def with_gpu_a(self, max_ranks: int | None = None) -> Ledger:
        ledger = Ledger(max_ranks=max_ranks)
        self.admitted(ledger, offer("gpu-a", node_rank=0))
        return ledger

    def test_valid_host_is_admitted(self) -> None:
        ledger = self.with_gpu_a()
        member = self.admitted(ledger, offer("gpu-b", address="10.0.0.2"), 7.5)
        self.assertEqual((member.host, member.size, member.joined_at), ("gpu-b", 2, 7.5))
        self.assertEqual(member.accepted_ranks, range(2, 4))

    def test_checks_run_in_order(self) -> None:
        for index, (name, _, code, parts) in enumerate(ADMISSION):
            fields: dict[str, Any] = {"host": "gpu-b"}
            for _, change, _, _ in reversed(ADMISSION[index:]):
                fields |= change
            with self.subTest(name):
                refusal = self.refused(self.with_gpu_a(3), offer(address="10.0.0.2", **fields), 7.5)
                self.assertEqual(refusal.code, code)
                for part in parts:
                    self.assertIn(part, refusal.reason)

    def test_each_check_fails_by_itself(self) -> None:
        for name, change, code, _ in ADMISSION:
            with self.subTest(name):
                refusal = self.refused(self.with_gpu_a(3), offer(**{"host": "gpu-b", **change}))
                self.assertEqual(refusal.code, code)

    def test_every_check_has_its_row(self) -> None:
        self.assertEqual(len(ADMISSION), len(CHECKS))
        self.assertEqual(len({code for _, _, code, _ in ADMISSION}), len(CHECKS))

    def test_signatures_and_ids_are_truncated_to_eight_characters(self) -> None:
        for _, change, code, _ in ADMISSION[-7:-2]:
            with self.subTest(code=code):
                reason = self.refused(self.with_gpu_a(), offer(**{"host": "gpu-b", **change})).reason
                for long in (SIG_A.hex()[:9], SIG_B.hex()[:9], "012345678", "abcdefghi"):
                    self.assertNotIn(long, reason)

    def test_hint_suspects_the_first_host_until_another_agrees(self) -> None:
        ledger, odd = self.with_gpu_a(), offer("odd", nccl_version=(2, 24, 1))
        setter_hint = "if 'gpu-a'"
        self.assertIn(setter_hint, self.refused(ledger, odd).text)
        self.admitted(ledger, offer("gpu-b"))
        self.assertNotIn(setter_hint, self.refused(ledger, odd).text)

    def test_full_world_refusal_is_retryable(self) -> None:
        ledger = self.with_gpu_a(2)
        refusal = self.refused(ledger, offer("gpu-b", local_devices=b"\0"))
        self.assertRegex(refusal.text, "'gpu-b'.*1 device.*0 of 2 ranks")
        self.assertIn("wait", refusal.hint)
        self.assertTrue(refusal.code.retry)

    def test_check_offer_does_not_modify_the_ledger(self) -> None:
        ledger = self.with_gpu_a()
        before = observed(ledger)
        self.assertIsNone(ledger.check_offer(offer("gpu-b"), 7.5))
        self.assertEqual(ledger.next_ranks(offer("gpu-b")), range(2, 4))
        self.assertEqual(observed(ledger), before)
        self.assertEqual(self.admitted(ledger, offer("gpu-b")).accepted_ranks, range(2, 4))

    def test_unsupported_version_is_refused(self) -> None:
        for version in (2, 4):
            self.assertIsNone(check_version(version))
        for version in (0, 1, 3, 5, 6, 2**32 - 1):
            refusal = check_version(version)
            assert refusal is not None
            self.assertIs(refusal.code, RefusalCode.UNSUPPORTED_VERSION)
            self.assertRegex(refusal.problem, f"version {version},.*2 and 4")

    def test_refused_first_hello_sets_no_expectation(self) -> None:
        ledger = Ledger()
        self.refused(ledger, offer("wrong", local_devices=b"", dataset_sig=SIG_B, libtorch="rocm6.2", version=2))
        self.assertEqual([ledger.expected(constraint) for constraint in CONSTRAINTS], [None] * len(CONSTRAINTS))
        self.admitted(ledger, offer("gpu-a"))

    def test_every_device_gets_a_rank(self) -> None:
        ledger = Ledger()
        self.assertEqual(self.admitted(ledger, offer(local_devices=bytes(range(256)))).accepted_ranks, range(256))
        self.assertEqual(
            self.admitted(ledger, offer("b", local_devices=bytes(range(9)))).accepted_ranks, range(256, 265)
        )


VENDORS = (
    ("precompiled/cu128", "NVIDIA"),
    ("cu118", "NVIDIA"),
    ("cu1", "NVIDIA"),
    ("cu12-custom", "NVIDIA"),
    ("builds/sm61-sm120", "NVIDIA"),
    ("sm_90", None),
    ("rocm6.2", "AMD"),
    ("precompiled/rocm7.0", "AMD"),
    ("gfx1100", "AMD"),
    ("builds/gfx942-gfx1100", "AMD"),
    ("cpu", None),
    ("cpu-x", None),
    ("precompiled/cpu", None),
    ("", None),
    ("/", None),
    ("precompiled/cuda", None),
    ("cu", None),
    ("sm", None),
    ("rocm", None),
    ("gfx", None),
    ("xcu128", None),
    ("CU128", None),
    ("cu128/other", None),
    ("rocm6.2/cu128", "NVIDIA"),
    ("cu128/rocm6.2", "AMD"),
    ("cu\u0661", None),
)

# name, ledger options, overrides of the first and second host (both are admitted)
COMPATIBLE: tuple[tuple[str, dict[str, Any], dict[str, Any], dict[str, Any]], ...] = (
    ("mixed vendors, cpu backend", {"nccl": False}, {"libtorch": "cu128"}, {"libtorch": "rocm6.2"}),
    ("mixed NCCL, cpu backend", {"nccl": False}, {"nccl_version": (2, 23, 4)}, {"nccl_version": (2, 24, 1)}),
    ("the second has no run id", {}, {"run_id": "r"}, {"run_id": None}),
    ("the first has no run id", {}, {"run_id": None}, {"run_id": "r"}),
    ("the second has no NCCL", {}, {"nccl_version": (2, 23, 4)}, {"nccl_version": None}),
    ("the first has no NCCL", {}, {"nccl_version": None}, {"nccl_version": (2, 23, 4)}),
    ("the second has no model", {}, {"model_sig": SIG_A}, {"model_sig": None}),
    ("the first has no model", {}, {"model_sig": None}, {"model_sig": SIG_A}),
    ("no model, and one is configured", {"model_sig": SIG_B}, {"model_sig": None}, {"model_sig": None}),
    ("the patch of NCCL differs", {}, {"nccl_version": (2, 23, 4)}, {"nccl_version": (2, 23, 9)}),
    ("libtorch differs within a vendor", {}, {"libtorch": "cu118"}, {"libtorch": "builds/sm120"}),
    ("labels and devices differ", {}, {"gpus": ("A",)}, {"gpus": (), "local_devices": b"\7"}),
    *((f"libtorch {label!r} joins NVIDIA", {}, {}, {"libtorch": label}) for label, vendor in VENDORS if not vendor),
    *(
        (f"AMD joins libtorch {label!r}", {}, {"libtorch": label}, {"libtorch": "rocm6"})
        for label, v in VENDORS
        if not v
    ),
)

# name, overrides of the first and second host, refusal code or None
AGREEMENT: tuple[tuple[str, dict[str, Any], dict[str, Any], RefusalCode | None], ...] = (
    ("2.23 and 2.24", {"nccl_version": (2, 23, 4)}, {"nccl_version": (2, 24, 1)}, RefusalCode.NCCL_MISMATCH),
    ("2.9 and 2.18", {"nccl_version": (2, 9, 9)}, {"nccl_version": (2, 18, 9)}, RefusalCode.NCCL_MISMATCH),
    ("2.18 and 2.9", {"nccl_version": (2, 18, 9)}, {"nccl_version": (2, 9, 9)}, RefusalCode.NCCL_MISMATCH),
    ("2.23 and 3.23", {"nccl_version": (2, 23, 4)}, {"nccl_version": (3, 23, 4)}, RefusalCode.NCCL_MISMATCH),
    ("0.0 and 0.0", {"nccl_version": (0, 0, 0)}, {"nccl_version": (0, 0, 1)}, None),
    ("0.0 and 2.23", {"nccl_version": (0, 0, 0)}, {"nccl_version": (2, 23, 4)}, RefusalCode.NCCL_MISMATCH),
    ("an empty run id and another", {"run_id": ""}, {"run_id": "r"}, RefusalCode.RUN_MISMATCH),
    ("run ids that differ in case", {"run_id": "r"}, {"run_id": "R"}, RefusalCode.RUN_MISMATCH),
    ("zeros and zeros", {"dataset_sig": ZEROS}, {"dataset_sig": ZEROS}, None),
    ("zeros and a dataset", {"dataset_sig": ZEROS}, {"dataset_sig": SIG_A}, RefusalCode.DATASET_MISMATCH),
    ("a dataset and zeros", {"dataset_sig": SIG_A}, {"dataset_sig": ZEROS}, RefusalCode.DATASET_MISMATCH),
    ("model zeros and a model", {"model_sig": ZEROS}, {"model_sig": SIG_A}, RefusalCode.MODEL_MISMATCH),
    ("AMD and NVIDIA", {"libtorch": "gfx90a"}, {"libtorch": "sm90"}, RefusalCode.VENDOR_MISMATCH),
    ("AMD and AMD", {"libtorch": "gfx90a"}, {"libtorch": "rocm6.2"}, None),
    ("version 2 and 4", {"version": 2}, {"version": 4}, RefusalCode.VERSION_MISMATCH),
    ("version 2 and 2", {"version": 2}, {"version": 2}, None),
)


class TestAgreement(LedgerTestCase):
    def test_vendor_is_derived_from_the_libtorch_label(self) -> None:
        for label, vendor in VENDORS:
            with self.subTest(label):
                self.assertEqual(gpu_vendor(label), vendor)

    def test_absent_or_ignored_values_do_not_block_admission(self) -> None:
        for name, options, first, second in COMPATIBLE:
            with self.subTest(name):
                ledger = Ledger(**options)
                self.admitted(ledger, offer("gpu-a", **first))
                self.admitted(ledger, offer("gpu-b", **second))

    def test_constraint_values_are_compared(self) -> None:
        for name, first, second, code in AGREEMENT:
            with self.subTest(name):
                ledger = Ledger()
                self.admitted(ledger, offer("gpu-a", **first))
                if code is None:
                    self.admitted(ledger, offer("gpu-b", **second))
                else:
                    self.assertEqual(self.refused(ledger, offer("gpu-b", **second)).code, code)

    def test_first_member_that_reports_a_value_sets_it(self) -> None:
        ledger = Ledger()
        self.admitted(ledger, offer("silent", run_id=None))
        reporter = self.admitted(ledger, offer("reporter", run_id="r"))
        self.assertIs(ledger.setter(RUN_ID_CONSTRAINT), reporter)
        self.assertIn("set by 'reporter'", self.refused(ledger, offer("gpu-c", run_id="other")).reason)

    def test_cpu_backend_expects_no_vendor_and_no_nccl(self) -> None:
        ledger = Ledger(nccl=False)
        self.admitted(ledger, offer())
        self.assertEqual(
            [constraint for constraint in CONSTRAINTS if ledger.expected(constraint) is None],
            [VENDOR_CONSTRAINT, NCCL_CONSTRAINT],
        )
        self.assertEqual(self.refused(ledger, offer("gpu-b", run_id="other")).code, RefusalCode.RUN_MISMATCH)


CONFIGURED: tuple[tuple[str, Constraint, RefusalCode], ...] = (
    ("dataset_sig", DATASET_CONSTRAINT, RefusalCode.DATASET_MISMATCH),
    ("model_sig", MODEL_CONSTRAINT, RefusalCode.MODEL_MISMATCH),
)


class TestConfigured(LedgerTestCase):
    def test_configured_signature_applies_to_the_first_host(self) -> None:
        for name, constraint, code in CONFIGURED:
            for value in (SIG_A, ZEROS):
                with self.subTest(name, value=value[:2]):
                    ledger = Ledger(**{name: value})
                    refusal = self.refused(ledger, offer(**{name: SIG_B}))
                    self.assertEqual(refusal.code, code)
                    self.assertIn(f"has {constraint.name} 20212223…, this run has {value.hex()[:8]}…", refusal.reason)
                    self.assertIn("set by the operator", refusal.reason)

    def test_configured_signature_survives_departures(self) -> None:
        for name, constraint, code in CONFIGURED:
            with self.subTest(name):
                ledger = Ledger(**{name: SIG_A})
                for _ in range(2):
                    ledger.remove(self.admitted(ledger, offer(**{name: SIG_A})))
                self.assertEqual((ledger.expected(constraint), ledger.setter(constraint)), (SIG_A, None))
                self.assertEqual(self.refused(ledger, offer(**{name: SIG_B})).code, code)

    def test_configured_signature_stays_attributed_to_the_operator(self) -> None:
        for name, _, _ in CONFIGURED:
            with self.subTest(name):
                ledger = Ledger(**{name: SIG_A})
                self.admitted(ledger, offer(**{name: SIG_A}))
                self.assertIn("set by the operator", self.refused(ledger, offer("gpu-b", **{name: SIG_B})).reason)


# name, offer overrides, refusal code or None
EDGES: tuple[tuple[str, dict[str, Any], RefusalCode | None], ...] = (
    ("one device", {"local_devices": b"\xff"}, None),
    ("256 devices", {"local_devices": bytes(range(256))}, None),
    ("257 devices", {"local_devices": bytes(range(256)) + b"\0"}, RefusalCode.TOO_MANY_DEVICES),
    ("300 devices", {"local_devices": bytes(300)}, RefusalCode.TOO_MANY_DEVICES),
    ("device 0 twice", {"local_devices": b"\0\0"}, RefusalCode.REPEATED_DEVICE),
    ("a name of one byte", {"host": "a"}, None),
    ("a name of 255 bytes", {"host": "h" * 255}, None),
    ("a name of 256 bytes", {"host": "h" * 256}, RefusalCode.BAD_HOST),
    ("a name of 255 bytes in 128 characters", {"host": "ü" * 127 + "h"}, None),
    ("a name of 256 bytes in 128 characters", {"host": "ü" * 128}, RefusalCode.BAD_HOST),
    ("a name of 256 bytes in 64 characters", {"host": "😀" * 64}, RefusalCode.BAD_HOST),
    ("no name", {"host": ""}, RefusalCode.BAD_HOST),
    ("a name of blanks", {"host": "   "}, RefusalCode.BAD_HOST),
    ("a name of other blanks", {"host": "\u00a0\u2003"}, RefusalCode.BAD_HOST),
    ("a name with blanks around", {"host": " gpu a "}, None),
    ("a name with quotes and markup", {"host": '<b>"\\'}, None),
    ("a name in another script", {"host": "サーバー"}, None),
    ("a name with a newline", {"host": "a\nb"}, RefusalCode.BAD_HOST),
    ("a name with a newline at its end", {"host": "a\n"}, RefusalCode.BAD_HOST),
    ("a name with a carriage return", {"host": "a\rb"}, RefusalCode.BAD_HOST),
    ("a name with NUL", {"host": "a\0"}, RefusalCode.BAD_HOST),
    ("a name with a tab", {"host": "a\tb"}, RefusalCode.BAD_HOST),
    ("a name with ESC", {"host": "\x1b[31mred"}, RefusalCode.BAD_HOST),
    ("a name with DEL", {"host": "a\x7f"}, RefusalCode.BAD_HOST),
    ("a name with the first C1", {"host": "a\x80"}, RefusalCode.BAD_HOST),
    ("a name with the one-byte CSI", {"host": "a\x9b31m"}, RefusalCode.BAD_HOST),
    ("a name with a line separator", {"host": "a\u2028b"}, RefusalCode.BAD_HOST),
    ("a name that is invisible", {"host": "\u200b\ufeff"}, RefusalCode.BAD_HOST),
    ("a name with a right-to-left override", {"host": "a\u202eb"}, RefusalCode.BAD_HOST),
    ("a name with an isolate", {"host": "a\u2066b"}, RefusalCode.BAD_HOST),
    ("a name with a right-to-left mark", {"host": "a\u200fb"}, RefusalCode.BAD_HOST),
    ("no label", {"gpus": ()}, None),
    ("256 labels", {"gpus": ("x",) * 256}, None),
    ("257 labels", {"gpus": ("x",) * 257}, RefusalCode.BAD_LABEL),
    ("a label of 255 bytes", {"gpus": ("", "x" * 255)}, None),
    ("a label of 256 bytes", {"gpus": ("", "x" * 256)}, RefusalCode.BAD_LABEL),
    ("a label of 256 bytes in 128 characters", {"gpus": ("ü" * 128,)}, RefusalCode.BAD_LABEL),
    ("a label with control characters", {"gpus": ("\x1b[2J\n\x9b\u202e",)}, None),
    ("a long label with control characters", {"gpus": ("\x1b\n" * 200,)}, RefusalCode.BAD_LABEL),
    ("a libtorch of 255 bytes", {"libtorch": "x" * 255}, None),
    ("a libtorch of 256 bytes", {"libtorch": "x" * 256}, RefusalCode.BAD_LABEL),
    ("a run id of 255 bytes", {"run_id": "x" * 255}, None),
    ("a run id of 256 bytes", {"run_id": "x" * 256}, RefusalCode.BAD_LABEL),
    ("a run id of 256 bytes in 128 characters", {"run_id": "ü" * 128}, RefusalCode.BAD_LABEL),
)
SENT_NAMES = ("GPU1", "gpu1", "gpu1 ", "node.a", "node.b", "node", "ü", "u\u0308")


class TestEdges(LedgerTestCase):
    def test_each_limit_holds_at_its_edge(self) -> None:
        for name, change, code in EDGES:
            with self.subTest(name):
                ledger = Ledger()
                if code is None:
                    self.admitted(ledger, offer(**change))
                else:
                    self.assertEqual(self.refused(ledger, offer(**change)).code, code)

    def test_host_keeps_its_name_as_sent(self) -> None:
        ledger = Ledger()
        self.admitted(ledger, offer(" gpu a "))
        self.assertEqual([member.host for member, _ in ledger.roster()], [" gpu a "])
        self.assertIsNone(ledger.member("gpu a"))

    def test_limit_refusal_includes_value_and_limit(self) -> None:
        for change, parts in (
            ({"host": "ü" * 128}, ("'" + "ü" * 100 + "…'", "256 bytes", "the limit is 255", "shorten it")),
            ({"host": "a\x1bb"}, (r"'a\x1bb'", "unprintable", "remove")),
            ({"gpus": ("x",) * 257}, ("'gpu-a'", "257 GPU labels", "the limit is 256")),
            ({"gpus": ("x" * 300,)}, ("'gpu-a'", "'" + "x" * 100 + "…'", "300 bytes", "the limit is 255")),
        ):
            reason = self.refused(Ledger(), offer(**change)).reason
            for part in parts:
                with self.subTest(part=part):
                    self.assertIn(part, reason)

    def test_names_are_compared_as_sent(self) -> None:
        ledger = Ledger()
        for name in SENT_NAMES:
            self.admitted(ledger, offer(name))
        self.assertEqual([member.host for member, _ in ledger.roster()], list(SENT_NAMES))
        for name in SENT_NAMES:
            with self.subTest(name):
                self.assertEqual(self.refused(ledger, offer(name)).code, RefusalCode.DUPLICATE_HOST)

    def test_duplicate_host_refusal_has_address_age_and_hint(self) -> None:
        ledger = Ledger()
        self.admitted(ledger, offer("localhost", address="10.0.0.9"), 1.5)
        reason = self.refused(ledger, offer("localhost", address="10.0.0.10"), 62.4).reason
        for part in ("'localhost'", "10.0.0.9", "60 s earlier", "stale", "(--host NAME"):
            self.assertIn(part, reason)

    def test_id_with_control_characters_is_escaped_in_the_reason(self) -> None:
        ledger = Ledger()
        self.admitted(ledger, offer(run_id="\x1b[31m\n"))
        reason = self.refused(ledger, offer("gpu-b", run_id="\u202e\x9b")).reason
        self.assertIn(r"has run id '\u202e\x9b', this run has '\x1b[31m\n'", reason)


# Hosts c, a, b and d hold 2, 1, 3 and 1 devices, in this order.
# name, departing hosts in order, resulting roster
DEPARTURES: tuple[tuple[str, str, tuple[tuple[str, range], ...]], ...] = (
    ("none", "", (("c", range(2)), ("a", range(2, 3)), ("b", range(3, 6)), ("d", range(6, 7)))),
    ("the first", "c", (("a", range(1)), ("b", range(1, 4)), ("d", range(4, 5)))),
    ("one in the middle", "b", (("c", range(2)), ("a", range(2, 3)), ("d", range(3, 4)))),
    ("the last", "d", (("c", range(2)), ("a", range(2, 3)), ("b", range(3, 6)))),
    ("the first and the last", "cd", (("a", range(1)), ("b", range(1, 4)))),
    ("all but one", "acd", (("b", range(3)),)),
    ("all", "bdac", ()),
)
DEVICES = {"c": 2, "a": 1, "b": 3, "d": 1}

# constraint, two conflicting values
VALUES: tuple[tuple[Constraint, dict[str, Any], dict[str, Any]], ...] = (
    (VERSION_CONSTRAINT, {"version": 2}, {"version": 4}),
    (DATASET_CONSTRAINT, {"dataset_sig": SIG_A}, {"dataset_sig": SIG_B}),
    (VENDOR_CONSTRAINT, {"libtorch": "cu128"}, {"libtorch": "rocm6.2"}),
    (RUN_ID_CONSTRAINT, {"run_id": "one"}, {"run_id": "two"}),
    (NCCL_CONSTRAINT, {"nccl_version": (2, 23, 4)}, {"nccl_version": (2, 24, 1)}),
    (MODEL_CONSTRAINT, {"model_sig": SIG_A}, {"model_sig": SIG_B}),
)
MINIMAL_HELLO: dict[str, Any] = {"libtorch": "cpu", "run_id": None, "nccl_version": None, "model_sig": None}


class TestDepartures(LedgerTestCase):
    def test_ranks_are_compacted_in_admission_order(self) -> None:
        for name, leaving, roster in DEPARTURES:
            with self.subTest(name):
                ledger = Ledger()
                members = {
                    host: self.admitted(ledger, offer(host, local_devices=bytes(range(size))))
                    for host, size in DEVICES.items()
                }
                for host in leaving:
                    ledger.remove(members[host])
                self.assertEqual([(member.host, ranks) for member, ranks in ledger.roster()], list(roster))
                self.assertEqual(
                    (ledger.joined_hosts, ledger.joined_ranks), (len(roster), sum(len(r) for _, r in roster))
                )
                self.assertEqual([ledger.member(host) for host in leaving], [None] * len(leaving))
                self.assertEqual(ledger.moves, len(leaving))
                self.assertEqual(members["d"].accepted_ranks, range(6, 7))

    def test_rejoining_host_gets_the_last_ranks(self) -> None:
        ledger = Ledger()
        members = {
            host: self.admitted(ledger, offer(host, local_devices=bytes(range(DEVICES[host])))) for host in "cab"
        }
        ledger.remove(members["a"])
        back = self.admitted(ledger, offer("a"), 9.0)
        self.assertEqual(back.accepted_ranks, range(5, 7))
        self.assertEqual(
            [(member.host, ranks) for member, ranks in ledger.roster()],
            [("c", range(2)), ("b", range(2, 5)), ("a", range(5, 7))],
        )

    def test_constraint_passes_to_the_next_host_when_its_setter_leaves(self) -> None:
        for constraint, value, other in VALUES:
            with self.subTest(constraint.name):
                ledger = Ledger()
                setter = self.admitted(ledger, offer("setter", **value))
                if constraint is not VERSION_CONSTRAINT and constraint is not DATASET_CONSTRAINT:
                    self.admitted(ledger, offer("silent", **MINIMAL_HELLO))
                second = self.admitted(ledger, offer("second", **value))
                self.admitted(ledger, offer("third", **value))
                self.assertIn("set by 'setter'", self.refused(ledger, offer("x", **other)).reason)
                ledger.remove(setter)
                refusal = self.refused(ledger, offer("x", **other))
                self.assertEqual(refusal.code, constraint.code)
                self.assertIn("set by 'second'", refusal.reason)
                self.assertNotIn("'setter'", refusal.reason)
                self.assertIs(ledger.setter(constraint), second)

    def test_rejoining_host_does_not_become_the_setter_again(self) -> None:
        ledger = Ledger()
        setter = self.admitted(ledger, offer("setter"))
        self.admitted(ledger, offer("second"))
        ledger.remove(setter)
        self.admitted(ledger, offer("setter"))
        self.assertIn("set by 'second'", self.refused(ledger, offer("x", run_id="other")).reason)

    def test_constraint_is_dropped_with_its_last_host(self) -> None:
        for constraint, value, other in VALUES:
            with self.subTest(constraint.name):
                ledger = Ledger()
                first = self.admitted(ledger, offer("first", **value))
                second = self.admitted(ledger, offer("second", **value))
                if constraint is not VERSION_CONSTRAINT and constraint is not DATASET_CONSTRAINT:
                    self.admitted(ledger, offer("silent", **MINIMAL_HELLO))
                ledger.remove(second)
                self.assertEqual(self.refused(ledger, offer("x", **other)).code, constraint.code)
                ledger.remove(first)
                self.assertEqual((ledger.expected(constraint), ledger.setter(constraint)), (None, None))
                self.admitted(ledger, offer("x", **other))
                self.assertEqual(self.refused(ledger, offer("late", **value)).code, constraint.code)

    def test_host_without_values_leaves_constraints_unchanged(self) -> None:
        ledger = Ledger()
        self.admitted(ledger, offer("reporter"))
        silent = self.admitted(ledger, offer("silent", **MINIMAL_HELLO))
        before = observed(ledger)["expected"]
        ledger.remove(silent)
        after = observed(ledger)["expected"]
        for constraint in (VENDOR_CONSTRAINT, RUN_ID_CONSTRAINT, NCCL_CONSTRAINT, MODEL_CONSTRAINT):
            self.assertEqual(after[constraint.name], before[constraint.name])

    def test_only_a_member_can_depart_and_only_once(self) -> None:
        ledger = Ledger()
        departed = self.admitted(ledger, offer("gpu-a"))
        ledger.remove(departed)
        self.admitted(ledger, offer("gpu-a"))
        foreign = self.admitted(Ledger(), offer("gpu-z"))
        before = observed(ledger)
        for member in (departed, foreign):
            with self.subTest(member.host), self.assertRaisesRegex(ValueError, f"^'{member.host}' is not a member$"):
                ledger.remove(member)
        self.assertEqual(observed(ledger), before)

    def test_cpu_backend_drops_constraints_on_departure(self) -> None:
        ledger = Ledger(nccl=False)
        ledger.remove(self.admitted(ledger, offer("a", libtorch="cu128")))
        self.admitted(ledger, offer("b", libtorch="rocm6.2", nccl_version=(9, 9, 9), run_id="other"))
        self.assertEqual(ledger.joined_hosts, 1)
