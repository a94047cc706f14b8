"""The secrecy of tokens and keys."""

from unittest import TestCase

from flodl_tw.web.auth import AuthRequest, JobIdentity


class SecrecyTests(TestCase):
    def test_repr_of_a_request_omits_its_tokens(self):
        self.assertNotIn("secret", repr(AuthRequest("10.0.0.1", tokens=("secret",), view_keys=("secret",))))

    def test_repr_of_a_job_omits_its_operator_token(self):
        self.assertEqual(repr(JobIdentity("ab12", b"secret")), "JobIdentity(job_id='ab12')")
