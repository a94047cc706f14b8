"""Certificate expiry warnings and TLS error descriptions."""

from __future__ import annotations

import ssl
import unittest
from datetime import datetime, timedelta, timezone

from flodl_tw.core.tls import UnknownPeerError, check_validity_period, describe_tls_error


class DateTests(unittest.TestCase):
    def test_validity_warnings_start_before_expiry(self) -> None:
        now = datetime(2030, 1, 31, 12, tzinfo=timezone.utc)
        for since, until, expected in (
            (-1, 3650, None),
            (-76, 14, None),
            (-77, 13, "expires.*2030-02-13 12:00 UTC"),
            # A certificate that is renewed daily.
            (-0.5, 0.5, None),
            (-0.8, 0.2, "expires.*2030-01-31 16:48 UTC"),
            (-90, 0, "expired.*2030-01-31 12:00 UTC"),
            (1, 90, "before 2030-02-01 12:00 UTC.*clock"),
        ):
            warning = check_validity_period(now + timedelta(since), now + timedelta(until), now)
            if expected is None:
                self.assertIsNone(warning)
            else:
                self.assertRegex(warning or "", expected)


class ErrorDescriptionTests(unittest.TestCase):
    def describe(self, reason: str) -> str | None:
        error = ssl.SSLError(1, "")
        error.reason = reason
        return describe_tls_error(error)

    def test_tls_errors_are_described(self) -> None:
        self.assertIsNone(describe_tls_error(None))
        self.assertIn("handshake", describe_tls_error(ssl.SSLError()) or "")
        self.assertIsNone(describe_tls_error(ConnectionResetError()))
        self.assertEqual(describe_tls_error(UnknownPeerError("another")), "another")
        self.assertIn("not use TLS", self.describe("WRONG_VERSION_NUMBER") or "")
        self.assertIn("rejected", self.describe("TLSV1_ALERT_UNKNOWN_CA") or "")
        self.assertRegex(self.describe("NO_SHARED_CIPHER") or "", "handshake.*NO_SHARED_CIPHER")
        error = ssl.SSLCertVerificationError()
        error.verify_code, error.verify_message = 10, "certificate has expired"
        self.assertRegex(describe_tls_error(error) or "", f"expired.*OpenSSL: {error.verify_message}")
