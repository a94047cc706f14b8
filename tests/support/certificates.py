"""Keys and certificates for TLS tests."""

from __future__ import annotations

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from flodl_tw.net.certificates import hash_public_key, load_first_certificate


def self_signed() -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    """Return a key and a certificate for localhost that expires in a day."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])
    now = datetime.datetime.now(datetime.timezone.utc)
    builder = (
        x509.CertificateBuilder(issuer_name=name, subject_name=name, public_key=key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
    )
    return key, builder.sign(key, hashes.SHA256())


Pair = tuple[ec.EllipticCurvePrivateKey, x509.Certificate]


def issue_certificate(by: Pair | None, name: str, since: int = -1, until: int = 1) -> Pair:
    """Return a key and a certificate signed by ``by``, or a CA if that is None. Validity is in days from now."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.timezone.utc)
    builder = (
        x509.CertificateBuilder(
            issuer_name=subject if by is None else by[1].subject, subject_name=subject, public_key=key.public_key()
        )
        .serial_number(x509.random_serial_number())
        .not_valid_before(now + datetime.timedelta(days=since))
        .not_valid_after(now + datetime.timedelta(days=until))
        .add_extension(x509.BasicConstraints(ca=by is None, path_length=None), critical=True)
    )
    if by is not None:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
    return key, builder.sign(key if by is None else by[0], hashes.SHA256())


def write_pair(folder: Path, name: str, pair: Pair) -> tuple[str, str]:
    """Write PEM files and return the paths of the certificate and the key."""
    certificate, key = folder / f"{name}.pem", folder / f"{name}.key"
    certificate.write_bytes(pair[1].public_bytes(serialization.Encoding.PEM))
    key.write_bytes(
        pair[0].private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )
    return str(certificate), str(key)


def read_pin(certificate: str) -> str:
    """Return the ``--tls-pin`` value of the first certificate in an already validated file."""
    return hash_public_key(load_first_certificate(Path(certificate).read_bytes())).hex()
