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


def load_first_certificate(pem: bytes) -> Certificate:
    """Parse the first certificate of a PEM file. Raise ValueError if it is malformed."""
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificate(pem)
    except x509.InvalidVersion as error:
        raise ValueError(error) from None


def hash_public_key(certificate: Certificate) -> bytes:
    """Return the ``--tls-pin`` digest: the SHA-256 of the SubjectPublicKeyInfo, exactly as it is encoded.

    ``public_key().public_bytes()`` re-encodes RSA-PSS keys and compressed EC points, which would change their pins.
    """
    _, fields, _ = _split_der(certificate.tbs_certificate_bytes)
    # The key follows the version (absent in v1), serial number, algorithm, issuer, validity and subject.
    has_version = fields.startswith(b"\xa0")
    for _index in range(5 + has_version):
        _, _, fields = _split_der(fields)
    header, key, _ = _split_der(fields)
    return hashlib.sha256(header + key).digest()


def _split_der(data: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the first element's header, its contents and the remaining data. cryptography has validated ``data``."""
    start = 2
    length = data[1]
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(data[2:start], "big")
    return data[:start], data[start : start + length], data[start + length :]
