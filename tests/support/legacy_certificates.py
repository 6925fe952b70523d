"""Certificates in vmpool's earlier form, without key identifiers and key usage.

Strict TLS clients reject them.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_public_key

from shared.tls.certificates import common_name, private_key_pem
from vmpool.machine.config.certificate_authority import Authority


def legacy_authority() -> Authority:
    """Return a new CA whose certificate has no key identifier or key usage extension."""
    key, name = ec.generate_private_key(ec.SECP256R1()), common_name("vmpool lab")
    constraints = x509.BasicConstraints(ca=True, path_length=0)
    signed = _bare_builder(name, name, key.public_key()).add_extension(constraints, critical=True)
    certificate = signed.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()
    return Authority(certificate, private_key_pem(key).decode())


def sign_legacy_certificate(authority: Authority, names: Sequence[str], public_key: str) -> str:
    """Return a machine's PEM certificate whose only extension lists `names` as DNS names."""
    key = load_pem_public_key(public_key.encode())
    assert isinstance(key, ec.EllipticCurvePublicKey)
    alternative_names = x509.SubjectAlternativeName([x509.DNSName(name) for name in names])
    builder = _bare_builder(common_name(names[0]), authority._issuer, key).add_extension(
        alternative_names, critical=False
    )
    return builder.sign(authority._private_key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def _bare_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey
) -> x509.CertificateBuilder:
    """Return a certificate builder without extensions, valid since two days ago."""
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=2))
        .not_valid_after(now + timedelta(days=200))
    )
