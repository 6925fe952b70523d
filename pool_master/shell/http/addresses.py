"""Helpers for the addresses of masters.

If a master's address has no port, clients use the port on which they have reached this master.
"""

import asyncio
import ssl
from typing import Final
from urllib.parse import urlsplit

from starlette.datastructures import URL
from starlette.requests import Request

from pool_master.shell.http.peers import peer_of

HEALTH_CHECK_TIMEOUT_S: Final = 2.0


def netloc_of(address: str, port: int | None) -> str:
    """Return an address as the `host:port` part of a URL, with brackets around IPv6.

    `port` is added only if it is not None and the address has no port of its own.
    """
    is_bare_ipv6 = address.count(":") > 1 and not address.startswith("[")
    host = f"[{address}]" if is_bare_ipv6 else address
    has_port = ":" in host.rpartition("]")[2]
    return host if has_port or port is None else f"{host}:{port}"


def url_at_leader(request: Request, leader: str) -> URL:
    """Return the request's URL at the address `leader`.

    A client that can use only one address keeps it, and its next request is forwarded.
    """
    address = peer_of(request.scope).only_address or leader
    return request.url.replace(netloc=netloc_of(address, request.url.port))


def without_port(address: str, port: int | None) -> str:
    """Return the address without its port if that equals `port`, and otherwise unchanged.

    An IPv6 address loses its brackets together with the port.
    """
    if port is None or netloc_of(address, None) != address or not address.endswith(f":{port}"):
        return address
    return address.removesuffix(f":{port}").strip("[]")


async def is_leader_at(address: str, port: int, *, uses_tls: bool) -> bool:
    """Return whether the master at an address reports in GET /health that it is the leader.

    `port` is used if the address has none. A connection error or a timeout counts as False.
    """
    url_parts = urlsplit(f"//{netloc_of(address, port)}")
    # The certificate is not verified: the address comes from a trusted source, and the request
    # contains no secrets.
    context = ssl._create_unverified_context() if uses_tls else None  # noqa: S323
    writer = None
    try:
        async with asyncio.timeout(HEALTH_CHECK_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(
                url_parts.hostname, url_parts.port, ssl=context
            )
            writer.write(b"GET /health HTTP/1.1\r\nHost: master\r\nConnection: close\r\n\r\n")
            return b" 200 " in await reader.readline()
    except OSError, ValueError:  # OSError includes TimeoutError.
        return False
    finally:
        if writer is not None:
            writer.transport.abort()
