"""Checks what another pool says of the authority that has certified its hosts, before programs are told to accept that."""

from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import Encoding

from shared.protocol.certificate import HostsAuthority
from shared.xenapi.errors import InvalidValue

# Some 5,000 certificates; a machine gets up to ten a year. It is in the log of the pool to which a VM goes.
REVOKED_CHARACTERS_MAX: Final = 1 << 18


def checked_authority(authority: HostsAuthority) -> HostsAuthority:
    """Return what another pool says of its authority, as far as it can be written into files that others read.

    Raises:
        InvalidValue: it is no authority, or has not signed what it is said to have revoked.
    """
    if authority == HostsAuthority():
        return authority
    if len(authority.revoked) > REVOKED_CHARACTERS_MAX:
        raise InvalidValue("authority", "a longer list of revoked certificates than pools may send")
    try:
        certificate = x509.load_pem_x509_certificate(authority.certificate.encode())
        limits = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
        revoked = _revoked(certificate, authority.revoked)
    except (ValueError, x509.ExtensionNotFound) as error:
        raise InvalidValue("authority", str(error)) from error
    if not limits.ca:
        raise InvalidValue("authority", "this certificate may not sign others")
    own = certificate.public_bytes(Encoding.PEM).decode()
    return HostsAuthority(certificate=own, revoked=revoked)


def _revoked(authority: x509.Certificate, text: str) -> str:
    if not text:
        return ""
    found, key = x509.load_pem_x509_crl(text.encode()), authority.public_key()
    if not (
        isinstance(key, EllipticCurvePublicKey | RSAPublicKey) and found.is_signature_valid(key)
    ):
        raise ValueError("somebody else has signed this list of revoked certificates")
    return found.public_bytes(Encoding.PEM).decode()
