"""X.509 helpers, and the self-signed TLS certificate that a service creates by default.

The certificate is stored and reused, because clients pin it. Its key is readable only by its owner
from the moment it is created, and a partially written pair is never used.

A self-signed certificate, including that of a pool's CA, is renewed by `renew_self_signed`, which
changes only the serial number and the expiry date. Everything that the key has signed is therefore
valid under both the old and the new certificate, and the key itself proves that the new one is
authentic (`latest_renewal`).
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
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID, NameOID

from shared.process.files import write_atomically

LIFETIME_DAYS: Final = 3650
# Some clients' clocks are slow, and they reject a certificate that is not valid yet.
BACKDATED_DAYS: Final = 1
# Renewals keep the start of a self-signed certificate, so it must not come from a fast clock.
SELF_SIGNED_START: Final = datetime(2020, 1, 1, tzinfo=UTC)
# Renewal happens this shortly before expiry, because clients may have pinned the certificate
# itself.
SELF_SIGNED_RENEWAL_PERIOD: Final = timedelta(days=30)
# The alert and `vmpool doctor` report a CA certificate that expires within this period.
CA_WARNING_PERIOD: Final = timedelta(days=365)
SERVER_WARNING_PERIOD_MAX: Final = timedelta(days=30)
LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateFiles:
    """A certificate (or chain) and its private key, both PEM."""

    certificate: Path
    key: Path


def expiry_warning_period(start: datetime, end: datetime) -> timedelta:
    """Return how long before its end a server certificate counts as expiring.

    ACME clients renew a short-lived certificate when a third of its lifetime remains.
    """
    return min(SERVER_WARNING_PERIOD_MAX, (end - start) / 6)


def ensure_certificate(directory: Path, names: Iterable[str]) -> CertificateFiles:
    """Return the certificate in `directory`, creating a self-signed one for `names` if needed.

    A self-signed certificate that is about to expire is renewed with the same key.

    A new certificate also covers the loopback names. An existing one is not checked against
    `names`, and a failed renewal is ignored.
    """
    files = CertificateFiles(certificate=directory / "certificate.pem", key=directory / "key.pem")
    if not (files.certificate.exists() and files.key.exists()):
        directory.mkdir(parents=True, exist_ok=True)
        certificate, key = _create_self_signed([*names, *LOOPBACK_NAMES])
        # The certificate is written last, so it exists only if its key does.
        files.certificate.unlink(missing_ok=True)
        write_atomically(files.key, key, mode=0o600)
        write_atomically(files.certificate, certificate, mode=0o644)
    # The caller reports unreadable files. A certificate that another key has signed is left alone.
    with contextlib.suppress(OSError, ValueError):
        _renew_if_due(files)
    return files


def _renew_if_due(files: CertificateFiles) -> None:
    now = datetime.now(UTC)  # noqa: TID251 - the real clock is needed
    current = x509.load_pem_x509_certificate(files.certificate.read_bytes())
    if current.not_valid_after_utc - now < SELF_SIGNED_RENEWAL_PERIOD and _is_issued_by(
        current, current
    ):
        key = load_pem_private_key(files.key.read_bytes(), password=None)
        if isinstance(key, ec.EllipticCurvePrivateKey):
            renewed = renew_self_signed(current, key, now=now).public_bytes(Encoding.PEM)
            write_atomically(files.certificate, renewed, mode=0o644)


def renew_self_signed(
    certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey, *, now: datetime
) -> x509.Certificate:
    """Return a copy of a self-signed certificate that expires LIFETIME_DAYS after `now`.

    The start of the validity period is kept, so a wrong clock cannot move it into the future.
    """
    builder = (
        x509.CertificateBuilder()
        .subject_name(certificate.subject)
        .issuer_name(certificate.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(certificate.not_valid_before_utc)
        .not_valid_after(now + timedelta(days=LIFETIME_DAYS))
    )
    for extension in certificate.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    return builder.sign(key, hashes.SHA256())


def latest_renewal(trusted: x509.Certificate, offered: bytes) -> x509.Certificate:
    """Return the renewal of a self-signed certificate that expires last, or else that certificate.

    `offered` is PEM from an untrusted source. A certificate in it counts only if it has the subject
    and the key of `trusted`, and is signed by that key.

    The result is `trusted` if no renewal expires later, or if `offered` is malformed. Of
    certificates that expire at the same time, the highest serial number wins.
    """
    try:
        renewals = [
            each
            for each in x509.load_pem_x509_certificates(offered)
            if each.subject == trusted.subject == trusted.issuer
            and _is_issued_by(each, trusted)
            and key_fingerprint(each) == key_fingerprint(trusted)
        ]
    except ValueError, x509.InvalidVersion:
        return trusted
    # The serial number breaks ties, so that all machines choose the same certificate.
    return max([trusted, *renewals], key=lambda x: (x.not_valid_after_utc, x.serial_number))


def find_renewals(trusted: bytes, offered: bytes) -> str:
    """Return the latest renewal that `offered` has for each trusted certificate, if any.

    Both arguments and the result are PEM. The result is "" if no certificate has been renewed.
    """
    current = x509.load_pem_x509_certificates(trusted)
    latest = (latest_renewal(each, offered) for each in current)
    return "".join(x.public_bytes(Encoding.PEM).decode() for x in latest if x not in current)


def _create_self_signed(names: list[str]) -> tuple[bytes, bytes]:
    """Return a new self-signed server certificate and its private key, both as PEM.

    The certificate is valid for all `names`, and the first is its common name. It is also a CA
    certificate. The key is ECDSA P-256.
    """
    key, name = ec.generate_private_key(ec.SECP256R1()), common_name(names[0])
    certificate = (
        ca_certificate_builder(name, key.public_key())
        .add_extension(alternative_names(names), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM), private_key_pem(key)


def ca_certificate_builder(
    name: x509.Name, key: ec.EllipticCurvePublicKey, *, now: datetime | None = None
) -> x509.CertificateBuilder:
    """Return a builder for a self-signed CA certificate that may sign certificates and CRLs.

    The certificate expires LIFETIME_DAYS after `now`, which defaults to the current time. It cannot
    have intermediate CAs (path length 0), and may also be used in TLS handshakes.
    """
    usage = x509.KeyUsage(
        digital_signature=True,  # A server may also use this certificate for TLS handshakes.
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
        certificate_builder(name, key, issuer=name, issuer_key=key, days=LIFETIME_DAYS, now=now)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def certificate_builder(
    subject: x509.Name,
    key: ec.EllipticCurvePublicKey,
    *,
    issuer: x509.Name,
    issuer_key: ec.EllipticCurvePublicKey,
    days: int,
    now: datetime | None = None,
) -> x509.CertificateBuilder:
    """Return a builder for a certificate that expires `days` after `now`.

    The validity period starts one day before `now`, or at SELF_SIGNED_START for a self-signed
    certificate if that is earlier. The authority key identifier is set from `issuer_key`.

    `now` defaults to the current time.
    """
    now = now or datetime.now(UTC)  # noqa: TID251 - the real clock is needed
    start = now - timedelta(days=BACKDATED_DAYS)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(start, SELF_SIGNED_START) if key == issuer_key else start)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key), critical=False
        )
    )


def missing_extensions(certificate: x509.Certificate) -> str:
    """Describe the extensions that strict TLS clients require and the certificate lacks.

    Python 3.13 and later are strict by default (RFC 5280, 4.2.1). The result is a phrase such as "a
    key usage", or "" if nothing is missing.

    For a CA certificate whose basic constraints are not critical, only that fault is named.
    """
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


def missing_extensions_in_pem(pem: bytes) -> str:
    """Return `missing_extensions` of the first deficient certificate in a PEM bundle, or "".

    Raises:
        ValueError: The data contains no valid certificate.
    """
    found = x509.load_pem_x509_certificates(pem)
    return next((lacks for each in found if (lacks := missing_extensions(each))), "")


def key_fingerprint(certificate: x509.Certificate) -> str:
    """Return the SHA-256 of the public key, which a renewal does not change (RFC 7469, 2.4)."""
    key = certificate.public_key()
    return sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def is_signed_by(certificate: bytes, authorities: str) -> bool:
    """Return whether one of the CA certificates (PEM) has directly issued a certificate (DER).

    Only the issuer name and the signature are checked, not expiry or revocation.

    Raises:
        ValueError: An argument cannot be parsed.
    """
    signed = x509.load_der_x509_certificate(certificate)
    trusted = x509.load_pem_x509_certificates(authorities.encode())
    return any(_is_issued_by(signed, authority) for authority in trusted)


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    with contextlib.suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        certificate.verify_directly_issued_by(issuer)
        return True
    return False


def common_name(name: str) -> x509.Name:
    """Return an X.509 subject with `name` as its common name, truncated to 64 characters.

    Truncation is harmless, because clients check the subject alternative names instead.
    """
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])


def alternative_names(names: Iterable[str]) -> x509.SubjectAlternativeName:
    """Return the subject alternative name extension for these host names and IP addresses."""
    return x509.SubjectAlternativeName([_general_name(name) for name in dict.fromkeys(names)])


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def private_key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
