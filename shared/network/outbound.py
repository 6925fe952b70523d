"""The policy for connections that a master or a host opens to user-supplied addresses.

A machine of the pool reaches services that its users cannot: its own loopback interface, the
link-local metadata service of a cloud, and the other machines of the pool. Such addresses are
refused. A name is resolved once, and the caller connects to the address that was checked, so that
DNS rebinding has no effect.
"""

import asyncio
import socket
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import Final
from urllib.parse import urlsplit

RESOLVE_TIMEOUT_S: Final = 20.0
# Connecting a UDP socket selects a route and sends nothing, so the port does not matter.
_ANY_PORT: Final = 9


class ForbiddenAddress(ValueError):
    """The policy refuses an address. The message contains no part of the URL except its host."""


def is_permitted(address: str, pool_addresses: Collection[str]) -> bool:
    """Return whether this machine may connect to an IP address that a user has supplied.

    The machine's own addresses, `pool_addresses` and special-purpose addresses, such as loopback
    and link-local ones, are forbidden.
    """
    return is_external_address(address, pool_addresses) and not is_local_address(address)


def is_external_address(address: str, excluded: Collection[str]) -> bool:
    """Return whether an IP address is neither special-purpose nor one of `excluded`.

    Special-purpose addresses are loopback, link-local, unspecified, multicast and reserved ones.
    Private networks, such as 10.0.0.0/8, count as external.
    """
    parsed = ip_address(address.partition("%")[0])
    if isinstance(parsed, IPv6Address) and parsed.ipv4_mapped:
        parsed = parsed.ipv4_mapped
    is_special = (
        parsed.is_loopback
        or parsed.is_link_local
        or parsed.is_unspecified
        or parsed.is_multicast
        or parsed.is_reserved
    )
    return not is_special and str(parsed) not in excluded


async def resolve(name: str) -> list[str]:
    """Return the IP addresses of a host name or address, or an empty list if the lookup fails."""
    with suppress(OSError, ValueError):
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            loop = asyncio.get_running_loop()
            found = await loop.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        return [str(socket_address[0]) for *_, socket_address in found]
    return []


def is_local_address(address: str) -> bool:
    """Return whether an IP address belongs to any interface of this machine."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        if family == socket.AF_INET:
            # Linux would otherwise choose the primary address as the source for a secondary one.
            probe.bind((address, 0))
        probe.connect((address, _ANY_PORT))
        return bool(probe.getsockname()[0] == probe.getpeername()[0])
    return False


async def pin_url(url: str, pool_addresses: Collection[str]) -> str:
    """Return the URL with its host replaced by a permitted IP address, and without a query.

    The first address that the host resolves to is used, but all of them must be permitted. A
    fragment is also removed; credentials are kept.

    Raises:
        ForbiddenAddress: The URL has no host, or the host has no address or a forbidden one.
    """
    try:
        parts = urlsplit(url)
        name, port = parts.hostname or "", parts.port
    except ValueError as error:
        raise ForbiddenAddress("the address is not a valid URL") from error
    addresses = await resolve(name) if name else []
    if not addresses:
        raise ForbiddenAddress(f"the host name {name!r} cannot be resolved")
    if not all(is_permitted(each, pool_addresses) for each in addresses):
        raise ForbiddenAddress(
            f"{name} is a loopback, link-local or reserved address, or in this pool"
        )
    user, at, _ = parts.netloc.rpartition("@")
    host = f"[{addresses[0]}]" if ":" in addresses[0] else addresses[0]
    return f"{parts.scheme}://{user}{at}{host}{f':{port}' if port else ''}{parts.path}"
