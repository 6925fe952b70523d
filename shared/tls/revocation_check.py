"""Makes TLS clients reject the revoked certificates of their own pool.

OpenSSL's CRL check rejects every certificate of an issuer for which it has no CRL, such as an
administrator's own certificate for the API. Clients therefore compare the server's serial number
with a plain list, which `vmpool-machine` writes next to the CA certificate.
"""

import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import Final

SERIALS_NAME: Final = "revoked-serials"
_CERT_REVOKED: Final = 23  # X509_V_ERR_CERT_REVOKED


def format_serials(serials: Iterable[int]) -> bytes:
    """Return the content of a `revoked-serials` file: one decimal serial number per line, sorted."""
    return "".join(f"{serial}\n" for serial in sorted(serials)).encode()


def reject_revoked(context: ssl.SSLContext, ca_file: Path | str) -> ssl.SSLContext:
    """Make a TLS client context reject revoked server certificates, and return that context.

    After each handshake, the certificate's serial number is looked up in the file `revoked-serials`
    in the directory of `ca_file`.

    If that file is missing or access is denied, no certificate is rejected.

    The context is modified in place. A handshake with a revoked server raises
    ssl.SSLCertVerificationError.
    """
    serials = Path(ca_file).with_name(SERIALS_NAME)

    class Socket(ssl.SSLSocket):
        def do_handshake(self, block: bool = False) -> None:  # noqa: FBT002 - as in ssl
            super().do_handshake(block)
            _assert_not_revoked(self, serials)

    class Object(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            _assert_not_revoked(self, serials)

    context.sslsocket_class, context.sslobject_class = Socket, Object
    return context


def is_revoked(serial: int, serials: Path) -> bool:
    """Return whether the `revoked-serials` file at `serials` lists a serial number."""
    try:
        return str(serial).encode() in serials.read_bytes().split()
    except FileNotFoundError, PermissionError:  # The client is not a service of the pool.
        return False


def _assert_not_revoked(connection: ssl.SSLSocket | ssl.SSLObject, serials: Path) -> None:
    serial = (connection.getpeercert() or {}).get("serialNumber")
    if isinstance(serial, str) and is_revoked(int(serial, 16), serials):
        error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, "certificate revoked")
        error.verify_code, error.verify_message = _CERT_REVOKED, "certificate revoked"
        raise error
