"""Selects the network that carries migrations and replication between two hosts.

A chosen network is either used or refused. Its traffic never falls back to another network.

See docs/design/migration.md#network-bandwidth-and-stalls.
"""

from ipaddress import IPv4Address
from typing import Final

from pool_master.core.rules.networks.pifs import pif_on
from pool_master.core.state.arguments import MigrationRoute
from pool_master.core.state.host import Host
from pool_master.core.state.network import Network
from pool_master.core.state.pool import Pool
from shared.settings.definitions import MIGRATION_NETWORK
from shared.xenapi.errors import HandleInvalid, HostCannotAttachNetwork, InvalidValue
from shared.xenapi.refs import HostRef, NetworkRef, is_null

# The key that names a network in the options of a migration, and in the result of
# host.migrate_receive.
NETWORK: Final = "network"


def migration_route(
    pool: Pool, source: HostRef, destination: HostRef, network: str = ""
) -> MigrationRoute | None:
    """Return the addresses between which two hosts send a guest's memory or disks.

    Args:
        network: the reference or UUID of a network. By default, the pool's migration network.

    Returns:
        None if no network is chosen, so that the hosts use their management addresses. Also None
        if `source` is the destination, or is not a host.

    Raises:
        HandleInvalid: `network` does not exist.
        InvalidValue: the pool's migration network no longer exists.
        HostCannotAttachNetwork: one of the hosts has no usable address on the network.
    """
    if source == destination or source not in pool.hosts:
        return None
    chosen = find_network(pool, network) or _pool_network(pool)
    if chosen is None:
        return None
    sender, receiver = pool.hosts[source], pool.hosts[destination]
    route = MigrationRoute(
        source=_address_on(pool, sender, chosen), destination=_address_on(pool, receiver, chosen)
    )
    # For example, libvirt's default network has the same address on every machine.
    if route.source == route.destination and sender.address != receiver.address:
        raise _unusable(receiver, chosen, f"has the same address as {sender.name_label} on")
    return route


def find_network(pool: Pool, network: str) -> Network | None:
    """Return the network with this reference or UUID, or None for "" and the null reference.

    Raises:
        HandleInvalid: there is no such network.
    """
    if not network or is_null(network):
        return None
    found = pool.networks.get(NetworkRef(pool.uuids.get(("network", network), network)))
    if found is None:
        raise HandleInvalid("network", network)
    return found


def validate_migration_network(pool: Pool, uuid: str) -> None:
    """Check that the network with this UUID can become the pool's migration network.

    Unreachable hosts are not checked, because their PIFs may be outdated.

    Raises:
        InvalidValue: there is no such network.
        HostCannotAttachNetwork: a host has no usable address on the network.
    """
    network = _configured_network(pool, uuid)
    hosts = [host for host in pool.hosts.values() if pool.is_reachable(host.ref)]
    for host in hosts:
        _address_on(pool, host, network)
        migration_route(pool, hosts[0].ref, host.ref, network.ref)


def _pool_network(pool: Pool) -> Network | None:
    uuid = MIGRATION_NETWORK.value_in(pool.record.other_config)
    return _configured_network(pool, uuid) if uuid else None


def _configured_network(pool: Pool, uuid: str) -> Network:
    if (ref := pool.uuids.get(("network", uuid))) is None:
        raise InvalidValue(
            f"other_config:{MIGRATION_NETWORK.key}", f"{uuid} (no network has this UUID)"
        )
    return pool.networks[NetworkRef(ref)]


def _address_on(pool: Pool, host: Host, network: Network) -> str:
    pif = pif_on(pool, host.ref, network.ref)
    if pif is None:
        raise _unusable(host, network, "has no interface on")
    if not pif.currently_attached:
        raise _unusable(host, network, "is not attached to")
    try:
        # The host has reported this text, which ends up in other hosts' firewall rules (I29).
        return str(IPv4Address(pif.IP))
    except ValueError:
        raise _unusable(host, network, "has no IPv4 address on") from None


def _unusable(host: Host, network: Network, problem: str) -> HostCannotAttachNetwork:
    name = network.config.name_label or network.config.bridge
    reason = f"{host.name_label} {problem} the migration network {name}"
    return HostCannotAttachNetwork(host.ref, network.ref, reason)
