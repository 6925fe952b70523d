"""Creates and deletes a network together with its VLAN or bond, on all hosts.

Each request is recorded once. Live hosts get their commands immediately, and the others when they
return (uplinks.py). A deleted network remains, without VIFs, until its last PIF is gone. Its bridge
name and its VLAN ID therefore stay reserved while a host may still have them.
"""

from typing import Annotated, Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.networks import networks
from pool_master.core.networks.bonds import MEMBERS_MIN, bond_uplink
from pool_master.core.networks.pifs import placeholder_bridge
from pool_master.core.networks.uplinks import (
    connect_on_host,
    disconnect_on_host,
    guard_pif_idle,
    new_pif,
)
from pool_master.core.networks.vlans import create_VLAN_from_PIF
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.rules.networks.pifs import is_pool_managed, pif_of_bridge
from pool_master.core.schema.datamodel import command, record_of
from pool_master.core.state.derived import Index
from pool_master.core.state.host import Host
from pool_master.core.state.network import BOND_WITH, VLANS_ON, Network, NetworkConfig
from pool_master.core.state.pool import Pool
from shared.limits.ranges import VLAN_RANGE
from shared.xenapi.enums import BondMode, Role
from shared.xenapi.errors import (
    MacDoesNotExist,
    NetworkContainsPif,
    NetworkContainsVif,
    PifBondNeedsMoreMembers,
    PifVlanStillExists,
)
from shared.xenapi.refs import PifRef, VifRef, VlanRef

_BEING_DELETED: Final = Index[Network]("networks", lambda network: network.is_being_deleted)
_Record = Annotated[NetworkConfig, record_of("network")]


@call(command, role=Role.POOL_OPERATOR, result=networks.created_network)
def create_with_VLAN(
    pool: Pool, context: Context, args: _Record, pif: PifRef, VLAN: Annotated[int, VLAN_RANGE]
) -> list[ev.Event]:
    """vmpool extension: create a network, and connect it as pool.create_VLAN_from_PIF does."""
    draft, trunk = Draft(pool, context), lookup_record(pool.pifs, "PIF", pif)
    draft.add(*networks.create(pool, context, args))
    network = draft.pool.networks[networks.created_network(context)]
    return [*draft.events, *create_VLAN_from_PIF(draft.pool, context, trunk, network, VLAN)]


@call(command, role=Role.POOL_OPERATOR, result=networks.created_network)
def create_with_bond(
    pool: Pool, context: Context, args: _Record, devices: tuple[str, ...], mode: BondMode
) -> list[ev.Event]:
    """vmpool extension: create a network on a bond of the free interfaces with these names.

    Every host that has them creates the bond, also if it joins or returns later.
    """
    members = tuple(dict.fromkeys(devices))
    if len(members) < MEMBERS_MIN:
        raise PifBondNeedsMoreMembers
    hosts = [x.ref for x in pool.hosts.values() if all(_is_free(pool, x, y) for y in members)]
    if not hosts:
        raise MacDoesNotExist(" and ".join(members))
    draft, uplink = Draft(pool, context), bond_uplink(pool, members, mode)
    draft.add(*networks.create(pool, context, args))
    network = draft.pool.networks[networks.created_network(context)]
    draft.add(nev.NetworkUplinkSet(network=network.ref, uplink=uplink))
    for host in hosts:
        connect = connect_on_host if pool.is_reachable(host) else new_pif
        draft.add(*connect(draft.pool, network, uplink, host, context))
    return draft.events


def _is_free(pool: Pool, host: Host, device: str) -> bool:
    """Return whether the host has reported the interface as free, and the pool has not used it."""
    pif = pif_of_bridge(pool, host.ref, placeholder_bridge(device))
    is_used = pif and any(pool.linked_refs(link, pif.ref) for link in (BOND_WITH, VLANS_ON))
    return device in host.free_interfaces and not is_used


@call(command, role=Role.POOL_OPERATOR, waits=True)
def uninstall(
    pool: Pool, context: Context, self: Network, VIFs: tuple[VifRef, ...] = ()
) -> list[ev.Event]:
    """vmpool extension: delete a network together with its VLAN or bond on all hosts.

    The call fails if the network has a VIF that is attached, or that is not among the confirmed
    `VIFs`. The network has `is_being_deleted` until the last host has removed its PIF. Another call
    retries on the live hosts. Each host removes its PIF in a task named `PIF.destroy`, if necessary
    after its return. Until then, the network accepts no VIFs.
    """
    vifs = [VifRef(ref) for ref in pool.linked_refs("network.VIFs", self.ref)]
    if unconfirmed := sorted({*vifs} - {*VIFs}):
        raise NetworkContainsVif(*unconfirmed)
    pifs = [pool.pifs[PifRef(ref)] for ref in pool.linked_refs("network.PIFs", self.ref)]
    if not pifs:
        return networks.destroy(pool, self)
    networks.assert_vifs_idle(pool, self)
    if foreign := [pif.ref for pif in pifs if not is_pool_managed(pool, pif)]:
        raise NetworkContainsPif(*foreign)
    events: list[ev.Event] = [nev.NetworkDeletionRequested(network=self.ref)]
    events += (nev.VifDestroyed(vif=vif) for vif in vifs)
    for pif in pifs:
        if vlans := pool.linked_refs(VLANS_ON, pif.ref):
            raise PifVlanStillExists(pool.vlans[VlanRef(vlans[0])].untagged_PIF)
        if pool.is_reachable(pif.host):
            guard_pif_idle(pool, pif.ref)
            events.append(disconnect_on_host(pool, pif, context))
    return events


def decide_deleted_networks(pool: Pool, _context: Context) -> list[ev.Event]:
    """Return the events that destroy the networks that are being deleted and have no PIF left.

    A VIF that an import has put into such a network meanwhile keeps the network.
    """
    return [
        nev.NetworkDestroyed(network=ref)
        for ref in _BEING_DELETED.refs(pool)
        if not (pool.linked_refs("network.PIFs", ref) or pool.linked_refs("network.VIFs", ref))
    ]
