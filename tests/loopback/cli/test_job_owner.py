"""The owner of a ``launch`` or ``run`` job can find and control it, and other users cannot."""

import os
import shlex
import shutil
import sys
import unittest
from dataclasses import replace
from unittest.mock import patch

from twisted.internet.task import deferLater

from flodl_tw.cli.client import RequestError, create_client
from flodl_tw.cli.discovery import ControllerFinder
from flodl_tw.config.reader import OptionReader
from flodl_tw.net.resolver import use_thread_resolver
from flodl_tw.storage.job_dir import JobDirectory
from flodl_tw.storage.user_token import load_user_token
from flodl_tw.testing import SimulatedClient, make_hello
from tests.loopback.agents import SH, TOKEN, AgentTestCase
from tests.loopback.process import LOOPBACK, WAIT, until
from tests.loopback.users import NOBODY, require_other_user, send
from tests.support.capabilities import can_change_user
from tests.support.ports import free_port
from tests.support.store_client import PING, PONG
from tests.support.waiting import ReactorTestCase, waits
from tests.unit.core.store.queries import HELLO


def post(port, path, *headers, user=None):
    return int(send(port, "\r\n".join((f"POST /{path} HTTP/1.0", *headers, "", "")).encode(), user).split()[1])


class JobTestCase(AgentTestCase):
    def setUp(self):
        self.environ = {"HOME": str(self.create_temp_dir())}
        self.jobs = JobDirectory(self.environ)

    def start_job(self, line="launch --no-python", **environ):
        self.job = self.command(*line.split(), *SH, "echo started; exec sleep 600", environ=self.environ | environ)
        self.job.wait_for_log("job ID: ")
        self.job.wait_for_output(b"started")
        return self.jobs.read_records(self.fail)[0]

    def cli(self, line, status=0):
        command = self.command(*line.split(), environ=self.environ)
        self.assertEqual(command.wait(), status, command.err)
        return command.out.decode() + command.err


class OwnerTests(JobTestCase):
    def test_owner_needs_no_token(self):
        for line in ("run -n 1 --", "launch --no-python"):
            job = self.start_job(line, SLURM_JOB_ID="77")
            self.assertEqual(post(job.port, "stacks"), 200)
            for header in ("Via: proxy", "Origin: http://other.example", "Host: other.example"):
                self.assertEqual(post(job.port, "abort", header), 403)
            self.assertIn("started", self.cli("logs --rank 0 --job 77"))
            self.assertIn("quarantined 'gpu7'", self.cli("exclude --job 77 gpu7"))
            self.assertEqual(self.cli("status --job 77").count(job.job_id), 1)
            self.assertRegex(self.cli("runs --job 77"), f"JOB .*\n.* {job.job_id} ")
            self.assertRegex(self.cli("jobs"), f"CAUSE\n{job.job_id} .* running ")
            self.cli(f"abort --job {job.job_id}")
            self.assertEqual(self.job.wait(), 1)
            self.assertRegex(self.cli("status --job 77", 1), f"has ended.*\njob {job.job_id}: aborted")

    def test_invalid_selections(self):
        self.assertIn("no such job", self.cli("status --job ../x", 1))
        self.assertIn("conflicts", self.cli("status localhost --job 7", 2))
        self.assertIn("--job ID NAME", self.cli("exclude node-a", 2))

    def test_hung_home_does_not_block_the_job(self):
        self.addCleanup(shutil.rmtree, self.jobs.get_fallback().path, ignore_errors=True)
        site = self.create_temp_dir()
        (site / "sitecustomize.py").write_text(
            "import sys, threading\n"
            "sys.addaudithook(lambda name, args: name == 'os.mkdir' and 'flodl-tw/jobs' in str(args[0])"
            " and threading.Event().wait())"
        )
        job = self.command(
            "launch", "--no-python", "true", environ=self.environ | {"PYTHONPATH": str(site)}, fresh=True
        )
        self.assertEqual((job.wait(), job.lines("job ID")), (0, []))

    def test_unwritable_home(self):
        self.environ = {"HOME": os.devnull}
        job = self.command("run", "-n", "1", "--", "sleep", "600", environ=self.environ)
        job.wait_for_log("cannot record the job")
        self.cli(f"abort {job.wait_for_log('dashboard: ').split()[-1]}")

    @unittest.skipUnless(can_change_user(), "only root can connect as another user")
    def test_other_users_are_refused_on_a_fixed_port(self):
        for token in ("", TOKEN):
            job = self.start_job(f"launch --master-port {free_port()} --no-python", FLODL_JOIN_TOKEN=token)
            for path in ("start", "abort", "restart", "exclude", "include", "check", "stacks", "logs"):
                self.assertEqual(post(job.port, path, user=NOBODY), 403, path)
            self.assertEqual([send(job.port, HELLO + PING, user) for user in (0, NOBODY)], [PONG, b""])
            hello = SimulatedClient(
                4, bytes.fromhex(token) or load_user_token(self.environ, has_other_hosts=False).value
            ).hello(make_hello("other"))
            self.assertIn(b"another user", send(job.port, hello, NOBODY))
            operator = f"Authorization: Bearer {self.jobs.read_token(job.job_id).hex()}"
            self.assertEqual(post(job.port, "stacks", operator, user=NOBODY), 200)
        self.assertEqual(post(job.port, "check", operator), 403)
        self.assertEqual(post(job.port, "stacks", f"Authorization: Bearer {TOKEN}", user=NOBODY), 200)

    def test_ranks_of_another_user_are_admitted_but_not_other_processes(self):
        program = (
            "import os, socket, sys, time\n"
            "store = socket.create_connection((os.environ['MASTER_ADDR'], int(os.environ['MASTER_PORT'])))\n"
            f"store.sendall({HELLO + PING!r}); print(os.getpid(), 'started', store.recv(64) == {PONG!r})\n"
            "time.sleep(600)"
        )
        script = shlex.join((*require_other_user(), sys.executable, "-c", program)) + "; exit"
        for options, nodes in (((), 1), (("--nnodes=2", f"--rdzv-endpoint={LOOPBACK}:{free_port()}"), 2)):
            jobs = [
                self.command("launch", *options, "--no-python", *SH, script, environ=self.environ) for _ in range(nodes)
            ]
            for job in jobs:
                job.wait_for_output(b"started True")
                # Once one node is killed, the other may stop its wrapper, and then be killed before it stops the rank.
                self.kill_on_cleanup(int(job.out.split()[0]))
            port = jobs[0].wait_for_port()
            self.assertEqual(send(port, HELLO + PING, NOBODY), b"")
            until(lambda jobs=jobs: any(job.lines("a rank in a container") for job in jobs), "the warning")


class DiscoveryTests(JobTestCase, ReactorTestCase):
    def setUp(self):
        from twisted.internet import reactor

        super().setUp()
        self.reactor = reactor
        # Resolve names as the commands do.
        self.addCleanup(reactor.installNameResolver, reactor.nameResolver)
        use_thread_resolver(reactor)

    @waits
    async def tearDown(self):
        # Let the reactor close the last connection.
        await deferLater(self.reactor, 0)

    async def find_port(self, address=None, default=None, c10d=None, token=None, changes_run=False):
        """Return the chosen port. The default ports are replaced, because a real job may be using them."""
        with patch.multiple(
            "flodl_tw.cli.discovery",
            read_controller_address=lambda options: (address or LOOPBACK, default or free_port()),
            C10D_PORT=c10d or free_port(),
            PROBE_SECS=WAIT,
        ):
            options = OptionReader({"address": address}, self.environ)
            client = await ControllerFinder(self.reactor, options, token, changes_run=changes_run).find()
        return int(client.address.rpartition(":")[2])

    @waits
    async def test_default_ports_come_before_jobs(self):
        first, port = self.start_job(), self.start().port
        self.assertEqual(await self.find_port(), first.port)
        self.assertEqual(await self.find_port(LOOPBACK), first.port)
        self.assertEqual(await self.find_port(default=port), port)
        self.assertEqual(await self.find_port(LOOPBACK, c10d=port), port)
        second = self.start_job()
        with self.assertRaisesRegex(RequestError, f"{second.job_id}.*{first.job_id}.*--job"):
            await self.find_port()

    @waits
    async def test_changing_a_run_never_falls_back_given_a_loopback_host_or_a_token(self):
        job = self.start_job()
        hosts = (LOOPBACK, "localhost", "127.0.0.2", "127.1", "0.0.0.0")
        for address, token in (*((host, None) for host in hosts), (None, bytes(16))):
            with self.assertRaisesRegex(RequestError, f"cannot reach .*--job ID .*{job.job_id}"):
                await self.find_port(address, c10d=job.port, token=token, changes_run=True)
            self.assertEqual(await self.find_port(address, token=token), job.port)
        self.assertEqual(await self.find_port(changes_run=True), job.port)
        self.assertEqual(await self.find_port(LOOPBACK, default=job.port, changes_run=True), job.port)

    def test_commands_do_not_reach_a_job_at_another_loopback_address(self):
        job = self.start_job()
        for line in ("abort {}", "restart {}", "start {}", "exclude {} a", "include {} a"):
            self.assertIn("use --job ID", self.cli(line.format(f"127.0.0.2:{job.port}"), 1))
        self.environ["FLODL_JOIN_TOKEN"] = TOKEN
        self.assertIn("aborted", self.cli(f"abort --job {job.job_id}"))

    @waits
    async def test_stale_entry_does_not_reach_the_job_that_has_its_port(self):
        job, stale_id = self.start_job(), "0" * 12
        self.jobs.add(replace(job, job_id=stale_id), bytes(16))
        self.assertIn("no response", self.cli(f"abort --job {stale_id}", 1))
        self.assertEqual(post(job.port, "abort", f"Flodl-Job: {stale_id}"), 409)
        client = create_client(self.reactor, LOOPBACK, job.port)
        client.bind_to_job(stale_id, bytes(16))
        with self.assertRaisesRegex(RequestError, "has ended"):
            await client.request("POST", "/abort")
        self.assertEqual(await self.find_port(), job.port)
