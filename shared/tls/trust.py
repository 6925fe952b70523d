"""The trust store of API clients, and explanations of certificate verification errors."""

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


def api_client_context(*, file: str = "", text: str = "") -> ssl.SSLContext:
    """Return a TLS client context that trusts the system's CAs and the given CA certificates.

    `file` is the path of a PEM file, and `text` is PEM data. The system's CAs are included because
    an administrator may have installed certificates from them on the masters.

    Raises:
        OSError: The file is unreadable, or either source is not a valid certificate.
    """
    context = ssl.create_default_context()
    if file or text:
        context.load_verify_locations(cafile=file or None, cadata=text or None)
    return context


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
