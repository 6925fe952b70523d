"""The TLS context and certificate of the API server."""

import ssl

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from pool_master.core.state.pool_record import TlsCertificate
from shared.tls.certificates import CertificateFiles


def server_context(files: CertificateFiles) -> ssl.SSLContext:
    """Return a server TLS context that requires TLS 1.2 or later, as xapi does."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(files.certificate, files.key)
    return context


def read_certificate_info(files: CertificateFiles) -> TlsCertificate:
    """Return the validity period and fingerprints of the server certificate in `files`."""
    certificate = x509.load_pem_x509_certificates(files.certificate.read_bytes())[0]
    return TlsCertificate(
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
        fingerprint_sha256=certificate.fingerprint(hashes.SHA256()).hex(":").upper(),
        fingerprint_sha1=certificate.fingerprint(hashes.SHA1()).hex(":").upper(),  # noqa: S303 - as in XenAPI
    )
