"""The ``address`` of ``jobs --json``."""

import json
import time

from flodl_tw.core.status.report import Stop
from tests.unit.cli.stored_jobs import A, StoredJobTestCase

ELSEWHERE = {"machine": "another"}


class AddressTests(StoredJobTestCase):
    def find_address(self, result, *, age=0, remote_hosts=(), has_ended=False, **fields):
        self.directory.remove(A)
        self.began_at = time.time() - age - 6
        self.add(A, result, **fields)
        path = self.directory.path / A / "job.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"remote_hosts": remote_hosts}))
        (self.directory.path / A / "token").touch()
        if has_ended:
            self.directory.mark_ended(A)
        return self.list_jobs()[0]["address"]

    def test_live_job(self):
        self.assertEqual(self.find_address("running"), "[::1]:1")
        self.assertEqual(self.find_address("running", remote_hosts=["head", "far"]), "head:1")
        self.assertEqual(self.find_address("failed", remote_hosts=["head"], stop=Stop(1, 600)), "head:1")

    def test_job_that_has_ended_or_was_killed(self):
        self.assertIsNone(self.find_address("done", has_ended=True))
        self.assertIsNone(self.find_address("running", writer={"start_ticks": 0}))

    def test_job_on_another_machine_must_be_recent_and_reachable(self):
        self.assertEqual(self.find_address("running", writer=ELSEWHERE, remote_hosts=["head"]), "head:1")
        self.assertIsNone(self.find_address("running", writer=ELSEWHERE, remote_hosts=["head"], age=200))
        self.assertIsNone(self.find_address("running", writer=ELSEWHERE))
