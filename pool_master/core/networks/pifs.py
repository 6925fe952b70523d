"""API methods that find the management PIF, and create PIFs for free interfaces.

A free interface is one that belongs to no bridge or bond of its host. Bonds and VLANs use it.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.networks.networks import create_discovered_network
from pool_master.core.rules.calls import call
from pool_master.core.rules.networks.pifs import pif_ids
from pool_master.core.schema.datamodel import command, query
from pool_master.core.state.host import Host
from pool_master.core.state.network import BOND_WITH, VLANS_ON, Network, Pif
from pool_master.core.state.pool import Pool
from shared.protocol.messages import HostNetwork
from shared.xenapi.enums import Role
from shared.xenapi.errors import (
    HostHasNoManagementIp,
    MacDoesNotExist,
    OperationNotAllowed,
    PifAlreadyBonded,
    PifVlanStillExists,
)
from shared.xenapi.refs import HostRef, PifRef, VlanRef

# Longer names are truncated at the start, because the end distinguishes the interfaces.
_CHARACTERS_MAX: Final = 13


def is_management(pool: Pool, pif: Pif) -> bool:
    """Return whether the PIF has its host's address."""
    return bool(pif.IP) and pool.hosts[pif.host].address == pif.IP


@call(query, of="host")
def get_management_interface(pool: Pool, host: Host) -> PifRef:
    """Return the PIF that has the host's address.

    The call fails if the pool has no PIF for that interface. The error is
    HOST_HAS_NO_MANAGEMENT_IP, and means that the address is not on a bridge.
    """
    for ref in map(PifRef, pool.linked_refs("host.PIFs", host.ref)):
        if is_management(pool, pool.pifs[ref]):
            return ref
    raise HostHasNoManagementIp()


def placeholder_bridge(device: str) -> str:
    """Return the bridge name that identifies the network of the unbridged interface `device`.

    The name is the same on all hosts, although no host has such a bridge.
    """
    return f"br{device[-_CHARACTERS_MAX:]}"


def free_interface_of(pool: Pool, network: Network) -> str:
    """Return the name of the unbridged interface that the network represents, or "" if none."""
    pifs = (pool.pifs[PifRef(ref)] for ref in pool.linked_refs("network.PIFs", network.ref))
    return next(
        (x.device for x in pifs if placeholder_bridge(x.device) == network.config.bridge), ""
    )


def ensure_free_pif(
    pool: Pool, host: HostRef, device: str, mac: str, context: Context
) -> list[ev.Event]:
    """Return the events that create an unbridged interface's PIF and, if missing, its network.

    The result is empty if the PIF already exists.
    """
    bridge = placeholder_bridge(device)
    pif, uuid = pif_ids(pool, host, bridge)
    if pif in pool.pifs:
        return []
    known = next((x.ref for x in pool.networks.values() if x.config.bridge == bridge), None)
    created = create_discovered_network(HostNetwork(bridge=bridge, device=device), context)
    introduced = nev.PifIntroduced(
        pif=pif,
        uuid=uuid,
        host=host,
        network=known or created.network,
        device=device,
        MAC=mac,
        physical=True,
        is_attached=False,
    )
    return [introduced] if known else [created, introduced]


@call(command, role=Role.POOL_OPERATOR)
def scan(pool: Pool, context: Context, host: Host) -> list[ev.Event]:
    """Create a PIF for each interface of the host that belongs to no bridge or bond."""
    return [
        event
        for device, mac in host.free_interfaces.items()
        for event in ensure_free_pif(pool, host.ref, device, mac, context)
    ]


def _introduced_pif(pool: Pool, host: Host, MAC: str, device: str) -> PifRef:
    return pif_ids(
        pool, host.ref, placeholder_bridge(_find_free_interface(pool, host, MAC, device))
    )[0]


@call(command, role=Role.POOL_OPERATOR, result=_introduced_pif)
def introduce(
    pool: Pool, context: Context, host: Host, *, MAC: str, device: str = "", managed: bool = True
) -> list[ev.Event]:
    """Create and return a PIF for the interface with this MAC address or name.

    The interface must not belong to a bridge or bond.
    """
    free = _find_free_interface(pool, host, MAC, device)
    return ensure_free_pif(pool, host.ref, free, host.free_interfaces[free], context)


def _find_free_interface(pool: Pool, host: Host, mac: str, name: str) -> str:
    """Return the name of the host's unbridged interface with this MAC address and name.

    One of `mac` and `name` may be empty.

    Raises:
        MacDoesNotExist: no such interface exists.
    """
    for free, free_mac in host.free_interfaces.items():
        if pool.linked_refs(BOND_WITH, pif_ids(pool, host.ref, placeholder_bridge(free))[0]):
            continue  # It was bonded after the host reported it as free.
        if (mac or name) and mac.lower() in {"", free_mac.lower()} and name in {"", free}:
            return free
    raise MacDoesNotExist(mac)


@call(command, role=Role.POOL_OPERATOR)
def forget(pool: Pool, self: Pif) -> list[ev.Event]:
    """Delete the PIF of an interface that is not in use."""
    if pool.linked_refs(BOND_WITH, self.ref):
        raise PifAlreadyBonded(self.ref)
    if vlans := pool.linked_refs(VLANS_ON, self.ref):
        raise PifVlanStillExists(pool.vlans[VlanRef(vlans[0])].untagged_PIF)
    if self.currently_attached or pool.networks[self.network].uplink is not None:
        raise OperationNotAllowed(f"{self.device} is connected to a network")
    return [nev.PifForgotten(pif=self.ref)]
