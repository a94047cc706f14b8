"""Real torch process groups on the controller's store."""

from __future__ import annotations

import json
from typing import Any

from tests.loopback.process import LOOPBACK, Twistd, body_of, until
from tests.real.torch.cases import LONG, PROGRAMS, Newest, Oldest
from tests.real.torch.world_reports import expected_reports
from tests.support.transcripts import read_cause
from tests.unit.core.store.queries import HELLO, Opcode, q


def get_store(controller: Twistd) -> Any:
    return json.loads(body_of(controller.http(b"GET /store.json HTTP/1.0\r\n\r\n")))["store"]


class Worlds:
    def test_rearmed_controller_starts_with_an_empty_store(self: Any) -> None:
        controller = self.start("--target-ranks", "1", "--after-run", "rearm")
        # Other tests start ranks in new interpreters only with the newest torch.
        for fresh in (isinstance(self, Oldest), False):
            controller.wait_for_state(phase="waiting", joined_ranks=0)
            agent = self.host(controller.port, "gpu-a", 1, program=self.program("world.py", fresh=fresh))
            self.assertEqual(self.wait_for_reports(agent), expected_reports(self.version, 1))

    def test_rank_exception_reaches_agents_log_and_status(self: Any) -> None:
        controller = self.start("--target-ranks", "2", "--after-run", "hold")
        program = self.program("raises.py")
        agents = [self.host(controller.port, "gpu-a", 1, program=program)]
        controller.wait_for_state(joined_ranks=1)
        agents.append(self.host(controller.port, "gpu-b", 1, program=program))

        def waited_for() -> dict[str, int]:
            store = get_store(controller)
            return {} if store is None else {each["key"]: each["clients"] for each in store["waiting"]}

        until(lambda: waited_for() == {"/go": 1, "/never": 1}, "waits for both keys", LONG)
        self.assertEqual(get_store(controller)["workers"], 2)
        status = self.command("status", f"{LOOPBACK}:{controller.port}")
        self.assertEqual(status.wait(), 0, status.err)
        self.assertRegex(status.out.decode(), r"store: 2 of 2 ranks .*, \d+ keys, \d+ bytes")
        self.assertRegex(status.out.decode(), r"1 client waiting for /never, \d+ s so far")
        self.connect(controller, data=HELLO + q(Opcode.SET, b"/go", b""))

        self.assertEqual([agent.wait(LONG) for agent in agents], [1, 1])
        line = (
            (PROGRAMS / "raises.py").read_text().splitlines().index('        raise LabelError("batch 7 has no labels")')
        )
        error = f"LabelError: batch 7 has no labels, at {PROGRAMS / 'raises.py'}:{line + 1} in main: raise LabelError"
        self.assertIn(error, controller.log)
        for agent in agents:
            # The tests' fork server is among the callers.
            place = rf"raises.py:{line + 1} in main: .*\n(    called from .*\n)*"
            self.assertRegex(read_cause(agent.err), place + "  LabelError: batch 7 has no")
        status = self.command("status", f"{LOOPBACK}:{controller.port}")
        self.assertEqual(status.wait(), 0, status.err)
        self.assertEqual(status.out.decode().count("LabelError: batch 7 has no labels"), 1, status.out)
        self.assertRegex(status.out.decode(), "failed.*rank 1")


class OldestWorldTests(Worlds, Oldest):
    def test_run_trains_with_ddp(self) -> None:
        # test_resume.py does this with the newest torch.
        command = self.run_world("-n", "2", "--hosts", "2", program=self.program("world.py"))
        self.assertEqual(self.wait_for_reports(command), expected_reports(self.version, 1, 1))


class NewestWorldTests(Worlds, Newest):
    pass
