"""One-node jobs whose rank 0 serves the store can share a machine."""

import socket

from flodl_tw.launch.store_port import StorePort
from tests.loopback.agents import SH, AgentTestCase
from tests.loopback.process import until
from tests.support.ports import free_port


class StorePortTests(AgentTestCase):
    def create(self):
        port = StorePort()
        self.addCleanup(port.release)
        return port

    def test_first_job_keeps_the_default_in_every_round(self):
        default = free_port()
        jobs = [self.create(), self.create()]
        self.assertEqual([job.choose(default) == default for job in jobs * 2], [True, False] * 2)

    def test_port_of_another_program_is_avoided(self):
        with socket.create_server(("127.0.0.1", 0)) as server:
            default = server.getsockname()[1]
            self.assertNotEqual(self.create().choose(default), default)

    def test_jobs_get_different_ports_unless_one_is_explicit(self):
        done = self.create_temp_dir() / "done"
        argv = ("launch", "--standalone", "--no-python", *SH)
        script = f"echo $MASTER_PORT; until [ -e {done} ]; do sleep 0.1; done"
        environs = [{"FLODL_TW_MASTER_ADDR": "rank0", **extra} for extra in ({}, {}, {"MASTER_PORT": "7"})]
        jobs = [self.command(*argv, script, environ=environ) for environ in environs]
        until(lambda: all(job.out for job in jobs), "the ranks to start")
        done.touch()
        self.assertEqual([job.wait() for job in jobs], [0, 0, 0])
        first, second, explicit = (int(job.out) for job in jobs)
        self.assertNotEqual(first, second)
        self.assertEqual(explicit, 7)
