"""Certificate parsing and public key pins."""

from __future__ import annotations

import hashlib
import ssl
import unittest

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from flodl_tw.net.certificates import hash_public_key, load_certificate
from flodl_tw.net.tls_context import _get_unverified_names
from tests.support.certificates import issue_certificate, self_signed

COMPRESSED = """\
-----BEGIN CERTIFICATE-----
MIHzMIGZAhQrPseHgfrW4jB8grFsU4pZkspWXDAKBggqhkjOPQQDAjAMMQowCAYD
VQQDDAF4MB4XDTI2MTIyNTAwMjEyNVoXDTI3MDEyNDAwMjEyNVowDDEKMAgGA1UE
AwwBeDA5MBMGByqGSM49AgEGCCqGSM49AwEHAyIAAjLPlzFF4X+ThNuLmDWCENHy
OKjb2mwjoCyMTD/sxSkqMAoGCCqGSM49BAMCA0kAMEYCIQCRBqnE03UXQOW4W9EF
RkiIJBIbR2MIaYryytdx1LuakgIhAPQDWl8J+lZMGcYb+4+RSMrr+8EIhYNRaxFG
IgNZxCyh
-----END CERTIFICATE-----
"""
COMPRESSED_PIN = "4f111f23af3065c98ee84c9f11fbc87f43981746561561ba03fc8e120e119f73"


class CertificateTests(unittest.TestCase):
    """Reading certificates."""

    def test_pin_is_the_hash_of_the_public_key_info(self) -> None:
        for key, certificate in (issue_certificate(None, "x" * 64), self_signed()):
            info = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
            self.assertEqual(hash_public_key(certificate), hashlib.sha256(info).digest())

    def test_pin_of_a_compressed_point_is_not_normalized(self) -> None:
        self.assertEqual(hash_public_key(load_certificate(ssl.PEM_cert_to_DER_cert(COMPRESSED))).hex(), COMPRESSED_PIN)

    def test_malformed_certificate_raises_value_error(self) -> None:
        der = issue_certificate(None, "x")[1].public_bytes(Encoding.DER)
        bad_version = der.replace(bytes.fromhex("a003020102"), bytes.fromhex("a003020107"), 1)
        for data in (b"", der[:1], der[:100], bad_version):
            with self.assertRaises(ValueError):
                load_certificate(data)

    def test_unverified_names_fall_back_without_the_private_api(self) -> None:
        self.assertEqual(_get_unverified_names(object()), "another address")
