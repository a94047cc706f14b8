"""The output that hosts uploaded for the latest round and up to two earlier ones. It outlives hosts and runs."""

from __future__ import annotations

from collections import defaultdict
from functools import partial

from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.output_tail import OutputTail, archived_bytes_per_rank
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.status.report import Report
from flodl_tw.core.wire.requests import OutputChunk, decode_base64


class RoundOutput:
    def __init__(self, run_id: str, round_: Round) -> None:
        self.run_id = run_id
        self.number = round_.world.round
        self.world_size = round_.world.world_size
        self.members = round_.members
        self.is_cut_short = False
        """Whether a failure, a preemption or the job's stop has ended the round."""
        self.has_failed = False
        self.tails = defaultdict[int, OutputTail](partial(OutputTail, archived_bytes_per_rank(self.world_size)))
        self.fetched: dict[int, OutputTail] = {}
        """The output that was fetched for the report while the round ran. Hosts upload theirs only when it ends."""

    def merge_tails(self, rank: int) -> OutputTail:
        """Return all that is known of a rank's output. A dead host uploads none, and a large world's hosts little."""
        merged = OutputTail()
        known = [tails[rank] for tails in (self.fetched, self.tails) if rank in tails]
        for tail in known:
            start, data = tail.read(0)
            if tail.end > merged.end:
                merged.write_at(start, data)
        return merged

    def find_member(self, rank: int) -> Member | None:
        return next((member for member, ranks in self.members.items() if rank in ranks), None)


class OutputArchive:
    def __init__(self) -> None:
        self.latest: RoundOutput | None = None
        self._earlier: list[RoundOutput] = []
        """The last earlier round that was cut short. If it did not fail, its run's last failed round precedes it."""
        self._round: Round | None = None

    @property
    def rounds(self) -> list[RoundOutput]:
        """The kept rounds, oldest first."""
        return [output for output in (*self._earlier, self.latest) if output is not None]

    def observe(self, run: Run) -> None:
        """Track the run's rounds. Call after each evaluation."""
        has_failed_with_run = run.state.failure and run.round is self._round
        if self.latest and self._round and (self._round.first_failure or has_failed_with_run):
            self.latest.is_cut_short = True
        if run.round is not self._round:
            self._round = run.round
            if run.round is not None:
                if self.latest and self.latest.is_cut_short:
                    self._keep(self.latest)
                self.latest = RoundOutput(run.run_id, run.round)

    def _keep(self, ended: RoundOutput) -> None:
        failed = [output for output in self._earlier if output.has_failed and output.run_id == ended.run_id]
        self._earlier = [ended] if ended.has_failed else [*failed, ended]

    def update_result(self, report: Report) -> None:
        """Record whether the latest round has failed. Only the report can tell a failure from the effect of a stop."""
        latest = self.latest
        if latest and report.rounds and (report.run_id, report.restarts) == (latest.run_id, latest.number):
            latest.has_failed = report.rounds[-1].has_failed

    def record(self, member: Member, chunk: OutputChunk) -> None:
        """Store an upload. Ignore it unless its round is kept and its rank belongs to the host."""
        for output in self.rounds:
            if output.number == chunk.round and chunk.rank in output.members.get(member, ()):
                output.tails[chunk.rank].write_at(chunk.offset, decode_base64(chunk.data))
