"""The verification of servers that are not part of vmpool."""

import ssl


def outside_context(file: str = "") -> ssl.SSLContext:
    """Return a client context for a server that is not vmpool, which trusts what curl trusts.

    Python 3.13 rejects a CA without the extension keyUsage, as `openssl req -x509` creates it.
    `file` replaces the system's CAs.
    """
    context = ssl.create_default_context(cafile=file or None)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
