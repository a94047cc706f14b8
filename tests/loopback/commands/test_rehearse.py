"""``flodl-tw rehearse`` against a real controller."""

from __future__ import annotations

import re
import signal
import subprocess

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, TOKEN, AgentTestCase, is_stopped, script
from tests.loopback.process import LOOPBACK, until
from tests.support.ports import free_port


class RehearseTests(AgentTestCase):
    def test_a_fleet_forms_its_world_and_the_bad_hosts_are_refused(self) -> None:
        controller = self.start("--target-ranks", "256", "--after-run", "hold", environ={"FLODL_JOIN_TOKEN": TOKEN})
        command = self.command(
            *("rehearse", f"{LOOPBACK}:{controller.port}", "--bad", "nccl,vendor,dataset,duplicate", "--secs", "600"),
            environ={"FLODL_JOIN_TOKEN": TOKEN, "FLODL_TW_HOSTS": "32"},
        )
        command.wait_for_output(b"256 ranks on 32 hosts; training for 600 s\n")
        controller.wait_for_state(COMMAND_TIMEOUT, phase="training", joined_ranks=256, joined_hosts=32)
        for member in controller.state()["members"]:
            self.assertRegex(member["host"], r"^rehearsal-[0-9]{2}$")
        self.assertEqual(command.children(), [])
        command.send_signal(signal.SIGTERM)
        self.assertEqual((command.wait(), command.err), (0, ""))
        controller.wait_for_state(COMMAND_TIMEOUT, phase="done")
        refused = re.findall(r"^(.*) was refused as expected: ([a-z-]+): ", command.out.decode(), re.MULTILINE)
        self.assertEqual(
            sorted(refused),
            [
                ("a second rehearsal-01", "duplicate-host"),
                ("rehearsal-bad-dataset", "dataset-mismatch"),
                ("rehearsal-bad-nccl", "nccl-mismatch"),
                ("rehearsal-bad-vendor", "vendor-mismatch"),
            ],
        )
        for _, code in refused:
            controller.wait_for_log(code)
        self.assertRegex(command.out, rb"training finished.*\n.*passed\n\Z")

    def test_second_signal_disconnects_the_hosts(self) -> None:
        controller = self.start("--target-ranks", "4")
        command = self.command("rehearse", f"{LOOPBACK}:{controller.port}", "--hosts", "2", "--gpus", "2")
        command.wait_for_output(b"world formed")
        # Queue both signals while it is stopped, or it could exit cleanly between them.
        command.send_signal(signal.SIGSTOP)
        until(lambda: is_stopped(command.pid), "the process to stop", COMMAND_TIMEOUT)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCONT):
            command.send_signal(number)
        self.assertEqual((command.wait(), controller.wait(COMMAND_TIMEOUT)), (1, 1))
        self.assertRegex(command.err, r"\A.*failed: .*SIGTERM\n\Z")
        self.assertRegex(controller.log, "host 'rehearsal-0[12]' disconnected .* ranks [02]-[13]")

    def test_abort_fails_the_rehearsal_with_its_reason(self) -> None:
        controller = self.start("--min-rank-start", "99")
        command = self.command("rehearse", f"{LOOPBACK}:{controller.port}")
        command.wait_for_output(b"for the world")
        abort = self.command("abort", f"{LOOPBACK}:{controller.port}", "--reason", "fire drill")
        self.assertEqual((abort.wait(), command.wait()), (0, 1))
        self.assertRegex(command.err, r"\A.*failed: .*operator: fire drill\n\Z")
        self.assertEqual(controller.wait(COMMAND_TIMEOUT), 1)

    def test_exits_if_output_is_unwritable(self) -> None:
        argv = [script("flodl-tw"), "rehearse", f"{LOOPBACK}:{free_port()}", "--hosts", "1"]
        with open("/dev/full", "wb") as full:
            done = subprocess.run(
                argv,
                stdout=full,
                stderr=full,
                env={**BASE, "FLODL_NET_TIMEOUT_SCALE": "0.1"},
                timeout=COMMAND_TIMEOUT,
                check=False,
            )
        self.assertEqual(done.returncode, 1)
