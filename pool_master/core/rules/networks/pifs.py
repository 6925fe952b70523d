"""Looks up PIFs, which connect hosts to networks."""

from typing import Final

from pool_master.core.state.network import BOND_OF, VLAN_OF, Pif
from pool_master.core.state.pool import Pool
from shared.xenapi.refs import HostRef, NetworkRef, PifRef, derive, derive_ref

# The operations on a PIF. CREATE is like PLUG, but its task returns the VLAN or bond. DESTROY is
# like UNPLUG, but also removes the PIF.
PLUG: Final = "plug"
UNPLUG: Final = "unplug"
CREATE: Final = "create"
DESTROY: Final = "destroy"


def pifs_of(pool: Pool, host: HostRef) -> list[Pif]:
    """Return the host's PIFs."""
    return [pool.pifs[PifRef(ref)] for ref in pool.linked_refs("host.PIFs", host)]


def pif_on(pool: Pool, host: HostRef, network: NetworkRef) -> Pif | None:
    """Return the host's PIF on a network, if it has one."""
    return next((pif for pif in pifs_of(pool, host) if pif.network == network), None)


def pif_ids(pool: Pool, host: HostRef, bridge: str) -> tuple[PifRef, str]:
    """Return the reference and UUID for the host's PIF on this bridge.

    Both derive from the host's UUID and the bridge, so a PIF that reappears has the same identity.
    """
    uuid, purpose = pool.hosts[host].uuid, f"PIF/{bridge}"
    return PifRef(derive_ref(uuid, purpose)), derive(uuid, purpose)


def pif_of_bridge(pool: Pool, host: HostRef, bridge: str) -> Pif | None:
    """Return the host's PIF for the bridge with this name, if it has one."""
    return pool.pifs.get(pif_ids(pool, host, bridge)[0])


def is_pool_managed(pool: Pool, pif: Pif) -> bool:
    """Return whether the PIF is a VLAN or bond that the pool created."""
    return any(pool.linked_refs(link, pif.ref) for link in (VLAN_OF, BOND_OF))


def needs_uplink(pool: Pool, pif: Pif) -> bool:
    """Return whether the PIF's bridge must have an uplink, because the pool has recorded one."""
    return pif.physical or pif.VLAN >= 0 or pool.networks[pif.network].uplink is not None


def is_host_configured(pool: Pool, pif: Pif) -> bool:
    """Return whether the PIF's bridge and uplink are the host's own, and not created by the pool."""
    return not is_pool_managed(pool, pif) and pool.networks[pif.network].uplink is None


def bridge_mtus(pool: Pool, network: NetworkRef) -> dict[HostRef, int]:
    """Return the MTU of the network's bridge on each host that is attached to the network."""
    pifs = (pool.pifs[PifRef(ref)] for ref in pool.linked_refs("network.PIFs", network))
    return {pif.host: pif.MTU for pif in pifs if pif.currently_attached}
