"""The dashboard's link and its key."""

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.tokens import format_dashboard_url, generate_view_key, redact_token_like


class DashboardUrlTests(SynchronousTestCase):
    def test_url_has_the_scheme_endpoint_and_key(self):
        self.assertEqual(format_dashboard_url("node-a:29500", "0a1b"), "http://node-a:29500/?view=0a1b")
        self.assertEqual(format_dashboard_url("[::1]:29500", "0a1b", tls=True), "https://[::1]:29500/?view=0a1b")

    def test_keys_differ(self):
        self.assertNotEqual(generate_view_key(), generate_view_key())

    def test_redaction_keeps_the_key(self):
        line = f"dashboard: {format_dashboard_url('node-a:29500', generate_view_key())}"
        self.assertEqual(redact_token_like(redact_secrets(line)), line)
