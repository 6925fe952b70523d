"""HTTPS connections to VMware's servers, with a verified certificate and limited responses."""

import hashlib
import http.client
import ssl
import time
from contextlib import closing
from typing import Any, Final

from shared.network.outside_servers import outside_context
from vmpool.client.errors import OperationError

RESPONSE_TIMEOUT_S: Final = 120.0
RESPONSE_BYTES_MAX: Final = 32 << 20


class UnknownCertificate(OperationError):
    """A server's certificate is not the confirmed one, or no trusted authority has signed it."""


class _LimitedSocket(ssl.SSLSocket):
    """Limits a whole response. A socket's timeout limits only the wait for the next byte."""

    deadline, remaining_bytes = 0.0, 0

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:
        if self.remaining_bytes < 0 or time.monotonic() > self.deadline:
            raise OperationError("a response of VMware does not end: check the server")
        count = super().recv_into(buffer, nbytes, flags)
        self.remaining_bytes -= count
        return count


class Connection(http.client.HTTPSConnection):
    """A connection to HOST[:PORT] that sends nothing before it has verified the certificate.

    The certificate must have the SHA-256 `fingerprint`. If that is "", the system must trust it.
    """

    def __init__(self, address: str, fingerprint: str) -> None:
        context = _unverified_context() if fingerprint else outside_context()
        context.sslsocket_class = _LimitedSocket
        super().__init__(address, timeout=RESPONSE_TIMEOUT_S, context=context)
        self._address, self._fingerprint = address, fingerprint

    def connect(self) -> None:
        """Connect, or raise `UnknownCertificate`."""
        try:
            super().connect()
            found = fingerprint_of(self.sock.getpeercert(True) or b"")
            is_trusted = not self._fingerprint or is_same_fingerprint(found, self._fingerprint)
        except ssl.SSLCertVerificationError:
            is_trusted = False
        except BaseException:
            self.close()  # Otherwise the next request would use an unverified socket.
            raise
        if not is_trusted:
            self.close()
            raise UnknownCertificate(
                f"the certificate of {self._address} is unknown or has changed: read its SHA-256 "
                "fingerprint on that server, and enter it under [fingerprints] in the plan"
            )

    def getresponse(self) -> http.client.HTTPResponse:
        """Return the response, whose reads raise an `OperationError` beyond the limits."""
        assert isinstance(self.sock, _LimitedSocket)
        self.sock.deadline = time.monotonic() + RESPONSE_TIMEOUT_S
        self.sock.remaining_bytes = RESPONSE_BYTES_MAX
        return super().getresponse()


def fetch_certificate(address: str, fingerprint: str | None) -> bytes:
    """Return a server's certificate, verified as by `Connection` unless `fingerprint` is None."""
    try:
        with closing(
            http.client.HTTPSConnection(
                address, timeout=RESPONSE_TIMEOUT_S, context=_unverified_context()
            )
            if fingerprint is None
            else Connection(address, fingerprint)
        ) as connection:
            connection.connect()
            return connection.sock.getpeercert(True) or b""
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise OperationError(f"{address} cannot be reached ({error}): check its address") from None


def fingerprint_of(certificate: bytes, algorithm: str = "sha256") -> str:
    """Return the fingerprint of a certificate in DER format, as VMware displays it."""
    return hashlib.new(algorithm, certificate).digest().hex(":").upper()


def is_same_fingerprint(first: str, second: str) -> bool:
    """Compare fingerprints, regardless of colons and case."""
    return first.replace(":", "").lower() == second.replace(":", "").lower()


def _unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
