"""Ranks reach the store through their agents' tunnels, over TLS and plaintext, for two rounds."""

from __future__ import annotations

import re

from flodl_tw.core.store.wire import Opcode
from tests.loopback.agents import COMMAND_TIMEOUT, PYTHON, AgentTestCase
from tests.loopback.process import LOOPBACK
from tests.support.certificates import issue_certificate, read_pin, write_pair
from tests.unit.core.store.queries import HELLO, many, q

# Waits for the other rank's key. In round 0, rank 1 then fails and rank 0 waits to be stopped.
RANK = """
import os, socket, sys
rank, number = int(os.environ["RANK"]), os.environ["TORCHELASTIC_RESTART_COUNT"]
store = socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
store.sendall(bytes.fromhex(sys.argv[1 + rank]))
assert store.recv(1) == bytes(1)
print("met", number, os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"], flush=True)
if number == "0":
    if rank:
        sys.exit(1)
    store.recv(1)
"""


class StoreTunnelTests(AgentTestCase):
    def test_each_round_uses_a_new_tunnel_port(self) -> None:
        certificate, key = write_pair(self.create_temp_dir(), "controller", issue_certificate(None, "controller"))
        controller = self.start(
            *("--interface", LOOPBACK, "--target-ranks", "2", "--max-restarts", "1", "--store-admission", "agent"),
            *("--tls-cert", certificate, "--tls-key", key),
        )
        queries = [
            (HELLO + q(Opcode.SET, b"/%d" % rank, b"x") + many(Opcode.WAIT, b"/%d" % (1 - rank))).hex()
            for rank in range(2)
        ]
        program = (*PYTHON, RANK, *queries)
        hosts = [
            self.join(controller.port, "a", "--tls-pin", read_pin(certificate), program=program),
            self.join(controller.port, "b", program=program),
        ]
        for host in hosts:
            self.assertEqual(host.wait(), 0)
            found = re.findall(rb"met (\d) 127\.0\.0\.1 (\d+)\n", host.out)
            self.assertEqual([number for number, _ in found], [b"0", b"1"])
            self.assertEqual(len({port for _, port in found} | {b"%d" % controller.port}), 3)
        self.assertEqual(controller.wait(COMMAND_TIMEOUT), 0)
