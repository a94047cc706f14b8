"""Failover with real processes."""

from __future__ import annotations

import os
import signal

from tests.loopback.process import alive, until
from tests.support.certificates import issue_certificate, write_pair
from tests.support.failover import ENVIRON, RANK, FailoverTestCase
from tests.support.ports import free_port


class FailoverTests(FailoverTestCase):
    def test_kill_and_upgrade_with_client_certificates_and_waiting_clients(self) -> None:
        state, port, authority = self.create_temp_dir(), free_port(), issue_certificate(None, "authority")
        ca = write_pair(state, "ca", authority)[0]
        certificate, key = write_pair(state, "host", issue_certificate(authority, "localhost"))
        tls = ("--tls-cert", certificate, "--tls-key", key)
        options = ("--resume-timeout=10m", "--target-ranks=1", "--after-run=hold", "--tls-client-ca", ca, *tls)
        controller = self.start_controller(state, port, *options).listening()
        target = (f"localhost:{port}", "--tls-ca", ca)
        join = ("--host=localhost", "--nproc=1", "--master-addr=rank0", *tls)
        agent = self.command("join", *target, *join, "--", *RANK, environ=ENVIRON)
        rank = self.wait_for_rank(agent)
        watch, events = self.command("status", "--watch", *target), self.command("events", "--follow", *target)
        watch.wait_for_output(b"failover: resumable")
        events.wait_for_output(b"training")
        self.kill(controller)
        controller = self.start_controller(state, port, *options)
        events.wait_for_output(b"has resumed")
        os.kill(controller.pid, signal.SIGTERM)
        controller.wait()
        self.assertTrue(alive(rank))
        os.kill(rank, signal.SIGTERM)
        controller = self.start_controller(state, port, *options)
        self.assertEqual((agent.wait(), watch.wait()), (0, 0), agent.err + watch.err)
        (summary,) = state.glob("*/runs/*.json")
        until(lambda: '"phase": "done", "failure": null' in summary.read_text(), "the result in the history")
        self.kill(controller)
        (record,) = state.glob("*/record.jsonl")
        record.write_text("damaged")
        controller = self.start_controller(state, port, *options)
        self.assertEqual(controller.wait(), 2)
        self.assertIn(str(record), controller.stderr)
