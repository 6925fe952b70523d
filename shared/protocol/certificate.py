"""Messages about host certificates, and the CA data that pools exchange."""

from msgspec import Struct


class HostCa(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The CA that issues a pool's host certificates, and its CRL (`revoked`).

    Both are PEM, or "" without TLS.
    """

    certificate: str = ""
    revoked: str = ""


class GetCertificate(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request for the TLS certificate that the host presents to clients."""


class CertificateResponse(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to GetCertificate, with the certificate as PEM."""

    certificate: str
