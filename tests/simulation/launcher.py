"""A ``launch`` process that has the controller. Its real ``Job`` decides when it exits, and with which status."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred, succeed

from flodl_tw.launch import node
from flodl_tw.launch.job import Job
from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.launch.reporting import JobReporter
from tests.simulation.machines import Node
from tests.simulation.plan import JOIN_SECS


class Launcher(Node):
    def __init__(self, job, name, size, node_rank):
        self.exit_status = None
        super().__init__(job, name, size, node_rank)
        console = self.agent.console
        hooks = self.agent.hooks
        agents = SimpleNamespace(run=self._run_agent, handle_signal=self.agent.handle_signal, show_log=succeed)
        agents.sink = self.lines
        self._job = Job(agents, hooks, JobReporter(self.clock, hooks.registration, self.agent.settings, console))
        self.running = Deferred.fromCoroutine(self._job.run())
        self.running.addCallbacks(self._exit, job.violations.append)

    def create_hooks(self, console):
        job = self.cluster
        rendezvous = Rendezvous(None, job.plan.nnodes, "none", JOIN_SECS, 2, is_host=True)
        hooks = node.Node(self.clock, rendezvous, job.settings, console, {}, can_rename=False)
        hooks.server = hooks.registration._server = job.process.server
        hooks.registration._directories = []
        return hooks

    @property
    def status(self):
        return self.exit_status

    def handle_signal(self, number):
        self._job.handle_signal(number)

    async def _run_agent(self):
        await self.result
        return [self.outcome]

    def _exit(self, status):
        self.exit_status = status
        self.cluster.crash()
