"""X.509 certificates: parsing and public key pins."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.x509 import Certificate


def load_certificate(der: bytes) -> Certificate:
    """Parse a DER certificate. Raise ValueError if it is malformed."""
    # Imported here so that processes without TLS start faster.
    from cryptography import x509

    try:
        return x509.load_der_x509_certificate(der)
    except x509.InvalidVersion as error:
        raise ValueError(error) from None


def hash_public_key(certificate: Certificate) -> bytes:
    """Return the ``--tls-pin`` digest: the SHA-256 of the SubjectPublicKeyInfo, exactly as it is encoded.

    ``public_key().public_bytes()`` re-encodes RSA-PSS keys and compressed EC points, which would change their pins.
    """
    from cryptography.hazmat import asn1

    fields = asn1.decode_der(list[asn1.TLV], certificate.tbs_certificate_bytes)
    # The key follows the version (absent in v1), serial number, algorithm, issuer, validity and subject.
    has_version = fields[0].tag_bytes == b"\xa0"
    return hashlib.sha256(asn1.encode_der(fields[5 + has_version])).digest()
