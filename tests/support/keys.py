"""The CA of test clusters, and client connections that trust it.

All clusters of one process share the same CA, so a client needs only this module to trust them.
"""

import functools
import http.client
import ssl
import xmlrpc.client
from typing import Any, Final

import XenAPI

from vmpool.machine.config.certificate_authority import Authority

AUTHORITY_FILE: Final = "ca.pem"


@functools.cache
def authority() -> Authority:
    """Return the CA that signs the certificates of all test clusters."""
    return Authority.create("pool")


@functools.cache
def client_tls() -> ssl.SSLContext:
    """Return a client TLS context that trusts the test CA."""
    return ssl.create_default_context(cadata=authority().certificate)


def connection_to(server: str, timeout_s: float) -> http.client.HTTPConnection:
    """Return an unopened connection to a master. It uses TLS unless `server` has http://."""
    scheme, _, address = server.rpartition("://")
    if scheme == "http":
        return http.client.HTTPConnection(address, timeout=timeout_s)
    return http.client.HTTPSConnection(address, timeout=timeout_s, context=client_tls())


def proxy_of(address: str) -> xmlrpc.client.ServerProxy:
    """Return a plain XML-RPC proxy for a master. Unlike the SDK, it never logs in again."""
    return xmlrpc.client.ServerProxy(f"https://{address}", context=client_tls())


def session_at(address: str) -> Any:
    """Return a XenAPI SDK session for a master that is not yet logged in."""
    transport = xmlrpc.client.SafeTransport(context=client_tls())
    return XenAPI.Session(f"https://{address}", transport)
