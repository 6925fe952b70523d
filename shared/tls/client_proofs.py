"""Proves that a service of the pool has named the client of a forwarded connection.

Problem: local users and guests behind NAT share the address of a forwarding machine.

Mechanism: the service signs the client's address with its TLS key, and adds its certificate.

Safety: a proof is sent only to a verified master over TLS, so it needs no nonce. It is valid only
for one client, and only from an address in the certificate. QEMU's certificates are rejected,
because they are not server certificates.

See docs/design/access-control.md#certificates-and-forwarding.
"""

from base64 import b64decode, b64encode
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import structlog
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from shared.tls.certificates import CertificateFiles, is_signed_by
from shared.tls.revocation_check import SERIALS_NAME, is_revoked

# As in RFC 8446, 4.4.3, the padding keeps a TLS 1.2 handshake from yielding such a signature.
_PREFIX: Final = b" " * 64 + b"vmpool forwarded client\0"
_ALGORITHM: Final = ec.ECDSA(hashes.SHA256())
_UNUSABLE: Final = (OSError, ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion)

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientProofs:
    """Signs with `files`, and verifies with `ca_file`. Each call reads them, to follow renewals."""

    files: CertificateFiles | None = None
    ca_file: str = ""

    def sign(self, client: str) -> str:
        """Return the proof for a client's address; "" without a usable ECDSA key."""
        if self.files is None:
            return ""
        try:
            certificate = x509.load_pem_x509_certificate(self.files.certificate.read_bytes())
            if not isinstance(certificate.public_key(), ec.EllipticCurvePublicKey):
                return ""
            key = load_pem_private_key(self.files.key.read_bytes(), password=None)
        except _UNUSABLE as error:
            log.debug("forward.not_signed", why=repr(error))
            return ""
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            return ""
        signature = key.sign(_PREFIX + client.encode(), _ALGORITHM)
        return b".".join(
            map(b64encode, (certificate.public_bytes(Encoding.DER), signature))
        ).decode()

    def is_valid(self, proof: str, *, client: str, sender: str) -> bool:
        """Return whether a server of the pool at the address `sender` has signed for `client`."""
        if not (proof and self.ca_file):
            return False
        try:
            encoded, signature = map(b64decode, proof.split("."))
            if not is_signed_by(encoded, Path(self.ca_file).read_text("utf-8")):
                return False
            certificate = x509.load_der_x509_certificate(encoded)
            if not isinstance(key := certificate.public_key(), ec.EllipticCurvePublicKey):
                return False
            key.verify(signature, _PREFIX + client.encode(), _ALGORITHM)
            return self._is_server_at(certificate, sender.removeprefix("::ffff:"))
        except (*_UNUSABLE, InvalidSignature, x509.ExtensionNotFound):
            return False

    def _is_server_at(self, certificate: x509.Certificate, address: str) -> bool:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        now = datetime.now(UTC)  # noqa: TID251 - the real clock is needed
        return (
            ExtendedKeyUsageOID.SERVER_AUTH in usages
            and ip_address(address) in names.get_values_for_type(x509.IPAddress)
            and certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc
            and not is_revoked(
                certificate.serial_number, Path(self.ca_file).with_name(SERIALS_NAME)
            )
        )
