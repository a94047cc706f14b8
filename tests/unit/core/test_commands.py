"""The text of the printed commands. ``tests/loopback/cli/test_printed_commands.py`` runs them."""

from __future__ import annotations

import unittest

from flodl_tw.core.commands import HostRequirements, format_join_commands

FDL = "fdl join head:1 --bin PROGRAM"


class JoinCommandTests(unittest.TestCase):
    def test_each_requirement_adds_its_option(self) -> None:
        for required, options, others in (
            (HostRequirements(), "", [FDL]),
            (HostRequirements(token_file="my token"), " --token-file 'my token'", [f"{FDL} --token …"]),
            (
                HostRequirements(pin="ab", needs_certificate=True),
                " --tls-pin sha256:ab --tls-cert CERT --tls-key KEY",
                [],
            ),
            (HostRequirements(dataset_sig="HEX"), " --dataset-sig HEX", []),
            (HostRequirements(has_failover=True), " --master-addr rank0", []),
            (HostRequirements(has_store=False), " --master-addr rank0", [FDL]),
        ):
            with self.subTest(required=required):
                expected = (f"flodl-tw join head:1{options} -- PROGRAM", *others)
                self.assertEqual(format_join_commands("head:1", required), expected)

    def test_ipv6_address_is_not_a_shell_pattern(self) -> None:
        for command in format_join_commands("[fd00::1]:1", HostRequirements()):
            self.assertIn(" join '[fd00::1]:1' ", command)
