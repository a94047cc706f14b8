"""When a one-node job leaves its endpoint to another job."""

from dataclasses import replace

from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.launch.shared_endpoint import EndpointClaim
from tests.loopback.process import ProcessTestCase, free_port


class EndpointClaimTests(ProcessTestCase):
    def needs_free_port(self, port, run_id, **fields):
        claim = EndpointClaim()
        self.addCleanup(claim._job.release)
        self.addCleanup(claim._port.release)
        job = Rendezvous(("127.0.0.1", port), (1, 1), run_id, 600, 30, None, can_move=True)
        return claim.needs_free_port(replace(job, **fields))

    def test_only_another_job_moves_before_the_first_has_bound_the_port(self):
        port = free_port()
        self.assertEqual([self.needs_free_port(port, run_id) for run_id in "aab"], [False, False, True])
        self.assertFalse(self.needs_free_port(port, "c", can_move=False))
        self.assertFalse(self.needs_free_port(port, "a", endpoint=("localhost", port)))

    def test_jobs_stay_with_a_separate_controller(self):
        port = self.start().port
        self.assertEqual([self.needs_free_port(port, run_id) for run_id in "ab"], [False, False])
