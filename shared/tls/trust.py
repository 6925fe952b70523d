"""The trust store of API clients, and explanations of certificate verification errors."""

import socket
import ssl
import time
from typing import Final

# X509_V_ERR_CERT_NOT_YET_VALID and CERT_HAS_EXPIRED.
VALIDITY_PERIOD_ERRORS: Final = (9, 10)
# X509_V_ERR_CERT_HAS_EXPIRED and DEPTH_ZERO_SELF_SIGNED_CERT: a renewed CA certificate may fix
# these.
RENEWABLE_ERRORS: Final = (10, 18)
# Errors that occur only with strict verification: X509_V_ERR_INVALID_CA to
# X509_V_ERR_EC_KEY_EXPLICIT_PARAMS.
STRICT_MODE_ERRORS: Final = range(79, 95)
# A client offers this ALPN protocol to get the API's certificate from the pool's CA, even if an
# administrator has installed another one. No server selects it
# (docs/design/access-control.md#certificates-and-forwarding).
POOL_CA_PROTOCOL: Final = "vmpool-pool-ca"
_CLIENT_HELLO_BYTES_MAX: Final = 4_096


def request_pool_certificate(context: ssl.SSLContext, *, is_wanted: bool = True) -> ssl.SSLContext:
    """Make a client context ask masters for their certificate from the pool's CA, and return it."""
    context.set_alpn_protocols(["http/1.1", POOL_CA_PROTOCOL] if is_wanted else ["http/1.1"])
    return context


def wants_pool_certificate(connection: socket.socket) -> bool:
    """Return whether the unread ClientHello on a readable socket offers POOL_CA_PROTOCOL.

    The `ssl` module does not show a client's offer. OpenSSL sends it within the first TCP segment.
    """
    return POOL_CA_PROTOCOL.encode() in connection.recv(_CLIENT_HELLO_BYTES_MAX, socket.MSG_PEEK)


def api_client_context(*, file: str = "", text: str = "") -> ssl.SSLContext:
    """Return a TLS client context that trusts the system's CAs and the given CA certificates.

    `file` is the path of a PEM file, and `text` is PEM data. The system's CAs are included for a
    server that presents an administrator's certificate.

    Raises:
        OSError: The file is unreadable, or either source is not a valid certificate.
    """
    context = ssl.create_default_context()
    if file or text:
        context.load_verify_locations(cafile=file or None, cadata=text or None)
    return request_pool_certificate(context)


def explain_verification_error(error: ssl.SSLCertVerificationError) -> str:
    """Return a message for a rejected certificate, with the likely cause if it is known."""
    why = f"certificate verification failed: {error.verify_message}"
    if error.verify_code in VALIDITY_PERIOD_ERRORS:
        now = time.strftime("%Y-%m-%dT%H:%MZ", time.gmtime())
        return f"{why} according to this machine's clock, which shows {now}"
    if error.verify_code in STRICT_MODE_ERRORS:
        return (
            f"{why}. Python 3.13 and later enforce this; reissue the certificate so that it "
            "complies"
        )
    return why
