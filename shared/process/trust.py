"""Whose certificates clients accept; and why one is refused, in words for whoever has to put that right."""

import ssl
import time
from typing import Final

# X509_V_ERR_CERT_NOT_YET_VALID and CERT_HAS_EXPIRED.
OUT_OF_DATE: Final = (9, 10)
# X509_V_ERR_CERT_HAS_EXPIRED and DEPTH_ZERO_SELF_SIGNED_CERT: a renewed CA certificate may fix these.
RENEWABLE: Final = (10, 18)
# What OpenSSL refuses only if it is to be strict: X509_V_ERR_INVALID_CA to X509_V_ERR_EC_KEY_EXPLICIT_PARAMS.
STRICT: Final = range(79, 95)


def trusting(*, file: str = "", text: str = "") -> ssl.SSLContext:
    """Return the context for clients of the API: they trust the authority in a file or text (PEM), and the machine's own.

    An administrator may have given the masters certificates that these have signed.

    Raises:
        OSError: the file cannot be read, or either is no certificate.
    """
    context = ssl.create_default_context()
    if file or text:
        context.load_verify_locations(cafile=file or None, cadata=text or None)
    return context


def why_refused(error: ssl.SSLCertVerificationError) -> str:
    """Return why, with what is behind it where that is known."""
    why = f"the certificate is refused: {error.verify_message}"
    if error.verify_code in OUT_OF_DATE:
        now = time.strftime("%Y-%m-%dT%H:%MZ", time.gmtime())
        return f"{why} by this machine's clock, which shows {now}"
    if error.verify_code in STRICT:
        return (
            f"{why}. Python 3.13 and newer insist on that: have a certificate made anew that has it"
        )
    return why
