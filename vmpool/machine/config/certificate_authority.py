"""The pool's certificate authority (CA), which issues and revokes certificates.

Each service of a machine has its own certificate (service_keys.py). Service keys never leave their
machine.

Each master renews the CA certificate, with the same key, when half of its lifetime has passed. All
machines use the renewal that expires last (docs/design/access-control.md#machines-and-keys). The
validity of a renewed CA certificate and of the certificate revocation list (CRL) starts at a time
that does not depend on the current clock.

The certificate and the revocation list last ten years.
"""

import secrets
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec import Struct

from shared.tls.certificates import (
    LIFETIME_DAYS,
    alternative_names,
    ca_certificate_builder,
    certificate_builder,
    common_name,
    key_fingerprint,
    latest_renewal,
    private_key_pem,
    renew_self_signed,
)

CERTIFICATE_LIFETIME_DAYS: Final = 365
# Renewal starts with a third of the lifetime left, so that an offline machine has time to return.
RENEWAL_PERIOD_DAYS: Final = 120
# Clients that have stored the old CA certificate have this long to get the new one.
CA_RENEWAL_PERIOD: Final = timedelta(days=LIFETIME_DAYS // 2)
_SERVER_AND_CLIENT: Final = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


class Authority(Struct):
    """The pool's CA certificate and private key, both PEM. `key` is empty except on masters."""

    certificate: str
    key: str = ""

    @classmethod
    def create(cls, pool: str, *, now: datetime | None = None) -> Authority:
        """Create a CA with a new key and a self-signed certificate for the named pool."""
        # The random part keeps the subject unique. Two pools may have the same name, and a client
        # that trusts both looks up a CA by its subject.
        name = common_name(f"vmpool {secrets.token_hex(4)} {pool}")
        key = ec.generate_private_key(ec.SECP256R1())
        signed = ca_certificate_builder(name, key.public_key(), now=now).sign(key, hashes.SHA256())
        return cls(signed.public_bytes(Encoding.PEM).decode(), private_key_pem(key).decode())

    def is_renewal_due(self, now: datetime) -> bool:
        """Return whether the CA certificate expires within CA_RENEWAL_PERIOD, half of its lifetime."""
        return self.expires_at - now <= CA_RENEWAL_PERIOD

    def renew_if_due(self, now: datetime) -> Authority:
        """Return the CA with a renewed certificate if renewal is due and the key is present.

        Otherwise the CA is returned unchanged.
        """
        if not self.key or not self.is_renewal_due(now):
            return self
        renewed = renew_self_signed(self._parsed_certificate, self._private_key, now=now)
        return Authority(renewed.public_bytes(Encoding.PEM).decode(), self.key)

    def with_renewal(self, offered: str) -> Authority:
        """Return the CA with the `offered` certificate if that is an authentic, later renewal.

        Otherwise the result has the current certificate.
        """
        if offered == self.certificate:
            return self
        latest = latest_renewal(self._parsed_certificate, offered.encode())
        return Authority(latest.public_bytes(Encoding.PEM).decode(), self.key)

    @property
    def expires_at(self) -> datetime:
        """The end of the certificate's validity period."""
        return self._parsed_certificate.not_valid_after_utc

    @property
    def fingerprint(self) -> str:
        """The SHA-256 of the CA's public key, which identifies the pool across renewals."""
        return key_fingerprint(self._parsed_certificate)

    def sign(
        self,
        names: Sequence[str],
        public_key: str,
        *,
        now: datetime | None = None,
        usages: Sequence[x509.ObjectIdentifier] = _SERVER_AND_CLIENT,
    ) -> str:
        """Issue a certificate for a public key, and return it as PEM.

        Args:
            names: the host names and addresses that it is valid for. The first is the common name.
            public_key: an elliptic curve public key, as PEM.
            now: the time of issue; by default the current time.
            usages: the extended key usages.
        """
        key = load_pem_public_key(public_key.encode())
        assert isinstance(key, ec.EllipticCurvePublicKey)
        signed = (
            certificate_builder(
                common_name(names[0]),
                key,
                issuer=self._issuer,
                issuer_key=self._private_key.public_key(),
                days=CERTIFICATE_LIFETIME_DAYS,
                now=now,
            )
            .add_extension(alternative_names(names), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .sign(self._private_key, hashes.SHA256())
        )
        return signed.public_bytes(Encoding.PEM).decode()

    def sign_crl(self, serials: Collection[int], previous: str = "") -> str:
        """Return a PEM certificate revocation list (CRL) of exactly `serials`.

        It replaces the CRL `previous` ("" for none), whose entries are not copied.

        TLS peers reject every certificate while the CRL is expired or not yet valid, so its dates
        do not come from the clock. It expires with the CA certificate. Its issue time advances by
        one second for each added entry, because OpenSSL uses the latest of the CRLs it has loaded.
        """
        issued_at, known = self._parsed_certificate.not_valid_before_utc, 0
        if previous:
            earlier = x509.load_pem_x509_crl(previous.encode())
            issued_at, known = earlier.last_update_utc, len(earlier)
        issued_at += timedelta(seconds=max(0, len(serials) - known))
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._issuer)
            .last_update(issued_at)
            .next_update(self.expires_at)
        )
        for serial in serials:
            revoked = x509.RevokedCertificateBuilder().serial_number(serial)
            revoked = revoked.revocation_date(issued_at)
            builder = builder.add_revoked_certificate(revoked.build())
        return builder.sign(self._private_key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()

    def update_crl(self, revocations: str, serials: set[int]) -> str:
        """Return the CRL `revocations` with `serials` added, as PEM.

        The CRL is returned unchanged if it lists them all and does not expire before the CA
        certificate. If `revocations` is "", a new CRL is created.
        """
        # Even an empty CRL is needed. A peer that trusts several pools, as during a cross-pool
        # migration, requires a CRL from each CA.
        known = revoked_serials(revocations)
        if revocations and serials <= known and crl_expiry(revocations) >= self.expires_at:
            return revocations
        return self.sign_crl(sorted(serials | known), revocations)

    def serials_revoked_by(self, crl: bytes) -> set[int]:
        """Return the serial numbers in an untrusted PEM CRL; none unless this CA has signed it."""
        key = self._parsed_certificate.public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey)
        with suppress(ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
            parsed = x509.load_pem_x509_crl(crl)
            if parsed.is_signature_valid(key):
                return {each.serial_number for each in parsed}
        return set()

    @property
    def _parsed_certificate(self) -> x509.Certificate:
        return x509.load_pem_x509_certificate(self.certificate.encode())

    @property
    def _issuer(self) -> x509.Name:
        return self._parsed_certificate.subject

    @property
    def _private_key(self) -> ec.EllipticCurvePrivateKey:
        key = load_pem_private_key(self.key.encode(), password=None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        return key


def public_key_of(private_key: bytes) -> str:
    """Return the public key of a private key. Both are PEM."""
    key = load_pem_private_key(private_key, password=None)
    return key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def public_key_in_certificate(certificate: str) -> str:
    """Return the public key in a certificate, both in PEM."""
    key = x509.load_pem_x509_certificate(certificate.encode()).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def new_key() -> bytes:
    """Return a new private key in PEM."""
    return private_key_pem(ec.generate_private_key(ec.SECP256R1()))


def serial_of(certificate: str) -> int:
    """Return the serial number of a PEM certificate."""
    return x509.load_pem_x509_certificate(certificate.encode()).serial_number


def revoked_serials(revocations: str) -> set[int]:
    """Return the serial numbers in a PEM CRL; the empty set for ""."""
    if not revocations:
        return set()
    return {each.serial_number for each in x509.load_pem_x509_crl(revocations.encode())}


def longer_crl(one: str, other: str) -> str:
    """Return the CRL with more entries.

    Ties are broken by the later expiry and then by the text, so all masters choose the same CRL.
    """
    return max(one, other, key=lambda text: (len(revoked_serials(text)), crl_expiry(text), text))


def crl_expiry(revocations: str) -> datetime:
    """Return the expiry time of a PEM CRL; the earliest possible time for ""."""
    expiry = x509.load_pem_x509_crl(revocations.encode()).next_update_utc if revocations else None
    return expiry or datetime.min.replace(tzinfo=UTC)


def is_valid_at(certificate: str, now: datetime) -> bool:
    """Return whether a time is within the validity period of a certificate."""
    parsed = x509.load_pem_x509_certificate(certificate.encode())
    return parsed.not_valid_before_utc <= now <= parsed.not_valid_after_utc


def needs_renewal(certificate: str, names: Iterable[str], now: datetime) -> bool:
    """Return whether a PEM certificate should be replaced.

    That is the case if it expires within RENEWAL_PERIOD_DAYS, is not valid yet, or is not valid for
    exactly these host `names` and addresses.
    """
    parsed = x509.load_pem_x509_certificate(certificate.encode())
    wanted = alternative_names(names)
    found = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    expires_soon = parsed.not_valid_after_utc - now < timedelta(days=RENEWAL_PERIOD_DAYS)
    # A certificate that was issued while the clock was ahead is rejected once the clock is
    # corrected.
    is_not_valid_yet = parsed.not_valid_before_utc > now
    return found != wanted or expires_soon or is_not_valid_yet
