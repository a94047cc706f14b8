"""The cause of a round keeps its symptoms in the run record."""

import json

from flodl_tw.core.diagnosis.root_cause import is_consequence
from flodl_tw.core.error_path import format_callees, format_callers
from flodl_tw.core.failover.codec import build_reader
from flodl_tw.core.failover.format_1 import upgrade_format_1
from flodl_tw.core.failover.record import Record, decode_record, encode_record
from flodl_tw.core.failover.snapshot import capture_run, restore_round, restore_state
from flodl_tw.core.run.run import Run
from tests.compat import DATA
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import TIMEOUT, Cluster


class StoredFailureTests(InMemoryTestCase):
    def test_resumed_round_keeps_a_consequence(self):
        run = Cluster("ab").run
        member = next(iter(run.round.members))
        run.record_rank_error(member, 0, TIMEOUT)
        run.rank_exited(member, 0, 1)
        stored = decode_record(encode_record(Record(run=capture_run(run, 0)))).run
        resumed = Run(run.settings, bytes(16), lambda: 0, lambda: None, state=restore_state(stored, bytes(16)))
        restore_round(resumed, stored, "ab", 0)
        self.assertTrue(is_consequence(resumed.round.first_failure))

    def test_failure_that_was_stored_without_its_exception_gets_it_back(self):
        stored = (DATA / "c26de51e/records/final-failure.jsonl").read_bytes()
        values = json.loads(stored.splitlines()[1])
        del values["run"]["first_failure"]["raised"]
        failure = build_reader(Record)(upgrade_format_1(values)).run.first_failure
        self.assertEqual(failure.raised.type, "RuntimeError")
        self.assertEqual(failure, decode_record(stored).run.first_failure)

    def test_formatted_frames_of_format_1_become_fields_with_the_same_text(self):
        values = json.loads((DATA / "926b72d8/records/final-failure.jsonl").read_bytes().splitlines()[1])
        path = {"callees": ["p/b.py:2 in g", "…"], "callers": ["loop.a > loop.b"], "handled": ["OSError from c.py:3"]}
        stored = values["run"]["first_failure"]
        stored["raised"] |= {
            "line": "a.py:1 in f: g()",
            "path": dict(path),
            "without_warning": ["E", "m", "src/a.rs:1:2"],
        }
        stored["forks"] = ["p/b.py:2 in g"]

        failure = build_reader(Record)(upgrade_format_1(values)).run.first_failure
        error = failure.raised
        self.assertEqual((error.frame, failure.forks), (("f", "a.py", 1, "g()", False), error.path.callees[:1]))
        self.assertEqual(format_callees(error.path), path["callees"][::-1])
        self.assertEqual(format_callers(error.path), path["callers"])
        self.assertEqual(list(map(str, error.path.handled)), path["handled"])
        self.assertEqual(str(error.without_warning.frame), "src/a.rs:1:2")
