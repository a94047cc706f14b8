"""The end of a lockout, the request for a token, and the secrecy of tokens."""

from unittest import TestCase

from twisted.internet.task import Clock

from flodl_tw.limits import MAX_WRONG_TOKENS
from flodl_tw.web.auth import MINUTE, AuthRateLimiter, AuthRequest, HttpError, JobIdentity, authorize
from tests.support.in_memory import TOKEN


class AuthorizeTests(TestCase):
    def setUp(self):
        self.clock = Clock()
        self.limiter = AuthRateLimiter(self.clock.seconds)

    def find_error(self, **fields):
        request = AuthRequest("10.0.0.1", **fields)
        try:
            authorize("abort", "an abort", request, TOKEN.hex(), frozenset(), self.limiter, needs_token=None)
        except HttpError as error:
            return error
        return None

    def test_token_is_accepted_at_any_time_after_a_lockout(self):
        for _ in range(MAX_WRONG_TOKENS):
            self.assertEqual(self.find_error(tokens=("wrong",)).code, 403)
        self.assertEqual(self.find_error(tokens=(TOKEN.hex(),)).code, 429)
        for secs in (MINUTE, 1, 3600):
            self.clock.advance(secs)
            self.assertIsNone(self.find_error(tokens=(TOKEN.hex(),)))

    def test_cross_site_refusal_asks_for_the_token_only_if_it_would_help(self):
        self.assertIs(self.find_error(host="alias.example").body["needs_token"], True)
        self.assertIs(self.find_error(host="alias.example", origin="http://other.example").body["needs_token"], False)


class SecrecyTests(TestCase):
    def test_repr_of_a_request_omits_its_tokens(self):
        self.assertNotIn("secret", repr(AuthRequest("10.0.0.1", tokens=("secret",))))

    def test_repr_of_a_job_omits_its_operator_token(self):
        self.assertEqual(repr(JobIdentity("ab12", b"secret")), "JobIdentity(job_id='ab12')")
