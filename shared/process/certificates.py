"""Self-signed TLS certificates, which programs create at their first start where an operator gives them none.

A created certificate is kept, because clients pin it. Its key is readable only by its owner from the moment it is created,
and a partially written pair is never used.
"""

import contextlib
import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID, NameOID

from shared.process.files import write_whole

LIFETIME_DAYS: Final = 3650
# Some clients' clocks are slow, and they reject a certificate that is not valid yet.
BACKDATED_DAYS: Final = 1
ALWAYS_NAMED: Final = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateFiles:
    """A certificate (or chain) and its private key, both PEM."""

    certificate: Path
    key: Path


def kept_or_self_signed(folder: Path, names: Iterable[str]) -> CertificateFiles:
    """Return the certificate in `folder`; create a self-signed one for `names` if there is none."""
    files = CertificateFiles(certificate=folder / "certificate.pem", key=folder / "key.pem")
    if not (files.certificate.exists() and files.key.exists()):
        folder.mkdir(parents=True, exist_ok=True)
        certificate, key = _self_signed([*names, *ALWAYS_NAMED])
        # The certificate is written last, so it exists only if its key does.
        files.certificate.unlink(missing_ok=True)
        write_whole(files.key, key, mode=0o600, is_flushed=True)
        write_whole(files.certificate, certificate, mode=0o644, is_flushed=True)
    return files


def _self_signed(names: list[str]) -> tuple[bytes, bytes]:
    key, name = ec.generate_private_key(ec.SECP256R1()), common_name(names[0])
    certificate = (
        unsigned_authority(name, key.public_key())
        .add_extension(alternative_names(names), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM), pem_of(key)


def unsigned_authority(name: x509.Name, key: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
    """Return a builder for a certificate that is signed by its own key, and may sign others and lists of revoked ones."""
    usage = x509.KeyUsage(
        digital_signature=True,  # It may also be a server's own, which signs when a connection begins.
        key_cert_sign=True,
        crl_sign=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        unsigned(name, key, issuer=name, issuer_key=key, days=LIFETIME_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def unsigned(
    subject: x509.Name,
    key: ec.EllipticCurvePublicKey,
    *,
    issuer: x509.Name,
    issuer_key: ec.EllipticCurvePublicKey,
    days: int,
) -> x509.CertificateBuilder:
    """Return a certificate builder, valid from one day ago, that names its issuer and that one's key."""
    now = datetime.now(UTC)  # noqa: TID251 - a program begins
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=BACKDATED_DAYS))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key), critical=False
        )
    )


def lacking(certificate: x509.Certificate) -> str:
    """Return what strict clients, as all with Python 3.13, miss in a certificate (RFC 5280, 4.2.1); "" if nothing."""
    found = {each.oid: each for each in certificate.extensions}
    constraints = found.get(ExtensionOID.BASIC_CONSTRAINTS)
    wanted = []
    if certificate.issuer != certificate.subject:
        wanted.append((ExtensionOID.AUTHORITY_KEY_IDENTIFIER, "an authority key identifier"))
    if constraints and constraints.value.ca:
        wanted.append((ExtensionOID.SUBJECT_KEY_IDENTIFIER, "a subject key identifier"))
        wanted.append((ExtensionOID.KEY_USAGE, "a key usage"))
        if not constraints.critical:
            return "critical basic constraints"
    return " and ".join(name for oid, name in wanted if oid not in found)


def lacking_in(pem: bytes) -> str:
    """Return the same of all certificates in a text.

    Raises:
        ValueError: it has none.
    """
    found = x509.load_pem_x509_certificates(pem)
    return next((lacks for each in found if (lacks := lacking(each))), "")


def key_fingerprint(certificate: x509.Certificate) -> str:
    """Return the SHA-256 of the public key, which stays when the certificate is renewed (RFC 7469, 2.4)."""
    key = certificate.public_key()
    return sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def is_signed_by(certificate: bytes, authorities: str) -> bool:
    """Return whether one of these authorities (PEM) has signed a certificate (DER)."""
    signed = x509.load_der_x509_certificate(certificate)
    for authority in x509.load_pem_x509_certificates(authorities.encode()):
        with contextlib.suppress(ValueError, TypeError, InvalidSignature):
            signed.verify_directly_issued_by(authority)
            return True
    return False


def common_name(name: str) -> x509.Name:
    """Return a subject, cut to the 64 characters that it may have; clients check the alternative names instead."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])


def alternative_names(names: Iterable[str]) -> x509.SubjectAlternativeName:
    """Return the host names and addresses for which a certificate is valid."""
    return x509.SubjectAlternativeName([_general_name(name) for name in dict.fromkeys(names)])


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def pem_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the private key in PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
