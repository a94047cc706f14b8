"""Creates a private key and a self-signed certificate for a controller. Clients that pin the key need no CA."""

from __future__ import annotations

import contextlib
import datetime
import ipaddress
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from flodl_tw.core.addresses import is_address
from flodl_tw.net.certificates import hash_public_key

VALID_YEARS: Final = 10
CERTIFICATE: Final = "controller.pem"
KEY: Final = "controller.key"
LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "::1")


def create_key_and_certificate(directory: str, names: Sequence[str]) -> str:
    """Create a key and a certificate for ``names`` and loopback in ``directory``. Return the key's pin.

    Raise OSError, leaving no new file behind, if either file exists or cannot be written.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = _self_sign(key, tuple(dict.fromkeys((*names, *LOOPBACK_NAMES))))
    os.makedirs(directory, mode=0o700, exist_ok=True)
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    _write(Path(directory, KEY), private, 0o600)
    try:
        _write(Path(directory, CERTIFICATE), certificate.public_bytes(serialization.Encoding.PEM), 0o644)
    except OSError:
        os.unlink(Path(directory, KEY))
        raise
    return hash_public_key(certificate).hex()


def _self_sign(key: ec.EllipticCurvePrivateKey, names: Sequence[str]) -> x509.Certificate:
    # The common name is limited to 64 characters. Clients check subjectAltName instead.
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, names[0][:64])])
    now = datetime.datetime.now(datetime.timezone.utc)
    return (
        x509.CertificateBuilder(issuer_name=name, subject_name=name, public_key=key.public_key())
        .serial_number(x509.random_serial_number())
        # Allow for clock skew between hosts.
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=365 * VALID_YEARS))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([_parse_name(host) for host in names]), critical=False)
        .sign(key, hashes.SHA256())
    )


def _parse_name(text: str) -> x509.GeneralName:
    return x509.IPAddress(ipaddress.ip_address(text)) if is_address(text) else x509.DNSName(text)


def _write(path: Path, data: bytes, mode: int) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
    except OSError:
        with contextlib.suppress(OSError):
            os.unlink(path)
        raise
