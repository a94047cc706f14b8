import netrc

import comm
import metrics
from harness import inject


class TrackerHook:
    @comm.leader_only
    def before_run(self, runner):
        if inject("no-login"):
            self.login = netrc.netrc("tracker-login")


class EvaluationHook:
    def after_step(self, runner):
        if runner.step % 5 == 0:
            self.score = comm.share(self.evaluate(runner))

    @comm.leader_only
    def evaluate(self, runner):
        count = 30_000 if inject("many-boxes", runner.step) else 4
        return metrics.count_matches(metrics.predict(runner.model.module, count))

    @comm.leader_only
    def after_run(self, runner):
        model = runner.model if inject("wrapped-model") else runner.model.module
        boxes = metrics.predict(model, 4)
        print("matches:", metrics.count_matches(boxes))
