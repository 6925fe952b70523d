"""Applies the policy of shared/network/outbound.py to the addresses that another pool supplies.

The leader checks them to refuse a migration early. The host that connects checks them again,
because a name can resolve differently there, and because only the host knows all of its own
addresses.
"""

from typing import Final
from urllib.parse import quote, urlsplit

from msgspec.structs import replace

from shared.network.outbound import ForbiddenAddress, pin_url
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.migration import MigrateDomain
from shared.xenapi.errors import OperationNotAllowed

# The query parameter of an NBD URL that names the host for which the certificate must be valid.
TLS_HOSTNAME: Final = "tls-hostname"
# Simulated hosts open no connection, and libvirt hosts refuse this scheme.
_SIMULATED: Final = "simulated://"
_WITHOUT_TLS: Final = ("+tcp://", "+ssh://")


async def pin_disk_url(url: str, policy: AddressPolicy) -> str:
    """Return the URL of another pool's disk, with the checked IP address as its host.

    The query is dropped. If the host was a name, a `tls-hostname` parameter retains it for
    certificate verification. With an unrestricted policy, the URL is returned unchanged.

    Raises:
        OperationNotAllowed: The policy refuses the address.
    """
    if policy.is_unrestricted:
        return url
    pinned = await _pin_or_refuse(url, policy)
    name = urlsplit(url).hostname or ""
    is_renamed = urlsplit(pinned).hostname != name
    return f"{pinned}?{TLS_HOSTNAME}={quote(name)}" if is_renamed else pinned


async def pin_destination(action: MigrateDomain) -> MigrateDomain:
    """Return a migration whose destination is permitted; a migration within the pool is unchanged.

    The address for memory and disks is replaced by the checked IP address. So is the host in
    libvirt's own URI, unless it is a name and the transport is TLS: libvirt verifies the
    certificate against that host, and cannot be given another name. A rebound name fails at the
    handshake.

    Nothing is checked if the policy is unrestricted or the destination is simulated. If the address
    for memory and disks was a name, `tls_hostname` retains it.

    Raises:
        OperationNotAllowed: The policy refuses an address.
    """
    policy, uri, memory = action.address_policy, action.destination_uri, action.migrate_uri
    if policy is None or policy.is_unrestricted or uri.startswith(_SIMULATED):
        return action
    if memory and "://" not in memory:
        is_bare_ipv6 = memory.count(":") > 1 and not memory.startswith("[")
        memory = f"tcp://[{memory}]" if is_bare_ipv6 else f"tcp://{memory}"
    pinned_uri = await _pin_or_refuse(uri, policy)
    # Without an address, libvirt would connect to the destination's own host name, unchecked.
    memory = memory or f"tcp://{_host_in(uri)}"
    pinned_memory = await _pin_or_refuse(memory, policy)
    name = urlsplit(memory).hostname or ""
    return replace(
        action,
        destination_uri=pinned_uri if any(each in uri for each in _WITHOUT_TLS) else uri,
        migrate_uri=pinned_memory,
        tls_hostname="" if urlsplit(pinned_memory).hostname == name else name,
    )


def _host_in(uri: str) -> str:
    host = urlsplit(uri).hostname or ""
    return f"[{host}]" if ":" in host else host


async def _pin_or_refuse(url: str, policy: AddressPolicy) -> str:
    try:
        return await pin_url(url, policy.pool_addresses)
    except ForbiddenAddress as error:
        raise OperationNotAllowed(
            f"a host may not connect to the other pool's address, because {error}:"
            " give the other pool's hosts addresses that are reachable over the network"
        ) from error
