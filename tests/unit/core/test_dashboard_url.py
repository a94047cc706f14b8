"""The dashboard's link and its key."""

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.tokens import (
    derive_view_key,
    find_view_key,
    format_dashboard_url,
    generate_view_key,
    redact_token_like,
    sign_request,
)


class DashboardUrlTests(SynchronousTestCase):
    def test_url_has_the_scheme_endpoint_and_key(self):
        self.assertEqual(format_dashboard_url("node-a:29500", "0a1b"), "http://node-a:29500/?view=0a1b")
        self.assertEqual(format_dashboard_url("[::1]:29500", "0a1b", tls=True), "https://[::1]:29500/?view=0a1b")

    def test_keys_differ(self):
        self.assertNotEqual(generate_view_key(), generate_view_key())

    def test_derived_key_depends_on_the_token_and_the_place(self):
        keys = [derive_view_key(token, place) for token in (b"a" * 16, b"b" * 16) for place in ("a 1", "a 2")]
        self.assertEqual(len(set(keys)), 4)
        self.assertEqual(derive_view_key(b"a" * 16, "a 1"), keys[0])

    def test_key_is_found_only_in_a_link(self):
        for address, key in (
            ("http://a:1/?view=0a1b", "0a1b"),
            ("http://a:1/?x=1&view=0a1b#hosts", "0a1b"),
            ("http://a:1/?view=", None),
            ("a:1", None),
        ):
            self.assertEqual(find_view_key(address), key, address)

    def test_redaction_keeps_the_key(self):
        line = f"dashboard: {format_dashboard_url('node-a:29500', generate_view_key())}"
        self.assertEqual(redact_token_like(redact_secrets(line)), line)


class SignatureTests(SynchronousTestCase):
    def test_signature_covers_every_part_of_the_request(self):
        parts = (bytes(16), b"nonce", b"POST", b"/abort", b"{}")
        changed = [(*parts[:index], part + b"x", *parts[index + 1 :]) for index, part in enumerate(parts)]
        self.assertEqual(len({sign_request(*each) for each in (parts, *changed)}), len(parts) + 1)
