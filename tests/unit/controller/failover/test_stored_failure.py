"""The cause of a round keeps its symptoms in the run record."""

from dataclasses import replace

from flodl_tw.core.diagnosis.root_cause import is_consequence
from flodl_tw.core.failover.record import Record, decode_record, encode_record
from flodl_tw.core.failover.snapshot import capture_run, restore_round, restore_state
from flodl_tw.core.run.run import Run
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import TIMEOUT, Cluster


class StoredFailureTests(InMemoryTestCase):
    def test_current_and_older_records_keep_a_consequence(self):
        run = Cluster("ab").run
        member = next(iter(run.round.members))
        run.record_rank_error(member, 0, TIMEOUT)
        run.rank_exited(member, 0, 1)
        current = capture_run(run, 0)
        older = replace(current, first_failure=replace(current.first_failure, raised=None))
        for record in (current, older):
            stored = decode_record(encode_record(Record(run=record))).run
            resumed = Run(run.settings, bytes(16), lambda: 0, lambda: None, state=restore_state(stored, bytes(16)))
            restore_round(resumed, stored, "ab", 0)
            self.assertTrue(is_consequence(resumed.round.first_failure))
