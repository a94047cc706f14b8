"""A base class for tests that drive a ``Supervisor`` on a fake clock."""

import tempfile
from pathlib import Path

from twisted.internet import defer
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.batch.extra_run import ExtraRun
from flodl_tw.batch.result import Training
from flodl_tw.batch.supervisor import Supervisor
from tests.unit.batch.slurm import ENVIRON, FakeJob


class SupervisorTestCase(SynchronousTestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)

    def create_extra_run(self, requeues, program=("true",)):
        return ExtraRun(self.directory, {**ENVIRON, "SLURM_RESTART_COUNT": str(requeues)}, program)

    def start(self, requeues=0, **attributes):
        self.clock = Clock()
        self.job = FakeJob()
        vars(self.job).update(attributes)
        self.lines = []
        self.aborts = []
        self.is_listening = True
        self.srun = defer.Deferred()
        self.supervisor = Supervisor(
            self.clock,
            self.job,
            self.create_extra_run(requeues),
            2,
            defer.execute,
            self.abort,
            lambda: self.srun.callback(137),
            self.lines.append,
        )
        self.status = defer.Deferred.fromCoroutine(self.supervisor.run(self.srun))

    async def abort(self, reason):
        if self.is_listening:
            self.aborts.append(reason)
        return self.is_listening

    def wait(self, secs):
        self.clock.pump([1] * secs)

    def report(self, result, **fields):
        self.supervisor.handle_result(Training(result, step="7.1", **fields))

    def finish(self, result, srun_status, **fields):
        self.report(result, **fields)
        self.srun.callback(srun_status)

    def assert_ends(self, status, requeues=0):
        self.assertEqual((self.successResultOf(self.status), self.job.requeues), (status, requeues))
