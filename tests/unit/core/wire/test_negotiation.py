"""Options appended to a hello and its Accept."""

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.challenge import append_nonce, new_nonce, strip_nonce
from flodl_tw.core.wire.messages import decode_join, join_payload
from flodl_tw.core.wire.negotiation import DEFAULT_OPTIONS, NO_OPTIONS, Feature, encode_options, extract_options
from flodl_tw.testing import make_hello


def trailer(body):
    return body + len(body).to_bytes(2, "little") + b"tw-options"


class NegotiationTests(SynchronousTestCase):
    def test_round_trip_leaves_the_hello_intact(self):
        hello = make_hello("a")
        for options in (NO_OPTIONS, DEFAULT_OPTIONS):
            payload = join_payload(hello, 4) + encode_options(options)
            for sent in (payload, append_nonce(payload, new_nonce())):
                self.assertEqual((decode_join(sent, 4), extract_options(strip_nonce(sent))), (hello, options))

    def test_unknown_keys_and_features_are_ignored(self):
        options = extract_options(trailer(b'{"features":["requests","future"],"future":1}'))
        self.assertEqual(options.features, {Feature.REQUESTS})

    def test_invalid_options(self):
        for payload in (b"tw-options", trailer(b"[]"), trailer(b'{"features":1}'), trailer(b"{}" + b" " * 2047)):
            self.assertRaises(WireError, extract_options, payload)
