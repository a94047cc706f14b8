"""An in-memory world whose first host reports steps."""

from flodl_tw.core.wire.extensions import Ready
from flodl_tw.core.wire.steps import StepReport
from tests.unit.core.run.reporting import ReportingWorld


class SteppingWorld(ReportingWorld):
    def send(self, step, *, rank=0, **fields):
        values = {"round": self.round, "start_step": 0, "total_steps": 100, "secs_per_step": 2.0, **fields}
        host = self.hosts[rank]
        host.send(host.talk.encode_extension(StepReport(first_step=values["start_step"] or 0, step=step, **values)))

    def end_round(self):
        self.run.request_restart("a test")
        self.harness.turn()

    def form(self):
        for host in self.hosts:
            host.messages()
            host.send(host.talk.encode_extension(Ready(self.round)))
        self.harness.turn()
        self.start_round(self.round + 1)

    def restart(self):
        self.end_round()
        self.form()
