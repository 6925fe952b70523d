"""Bond.create, which bonds free interfaces on all hosts, and Bond.destroy."""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.networks.pifs import placeholder_bridge
from pool_master.core.networks.uplinks import (
    accept_pif_operation,
    bond_ref,
    connect_on_host,
    guard_pif_idle,
    guard_unconnected,
    new_pif,
    remove_uplink_pif,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.rules.networks.pifs import CREATE, pif_ids
from pool_master.core.schema.datamodel import EMPTY_MAP, operation
from pool_master.core.state.network import BOND_WITH, VLANS_ON, Bond, Network, Pif, Uplink
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import BondMode, Role
from shared.xenapi.errors import (
    HostOffline,
    InvalidValue,
    OperationNotAllowed,
    PifAlreadyBonded,
    PifBondNeedsMoreMembers,
    PifCannotBondCrossHost,
    PifVlanExists,
)
from shared.xenapi.refs import BondRef, HostRef, PifRef

MEMBERS_MIN: Final = 2
# The only supported bond properties.
HASHING: Final = {"hashing_algorithm": "tcpudp_ports"}


def _created_bond(pool: Pool, network: Network, members: tuple[PifRef, ...]) -> BondRef:
    return bond_ref(pif_ids(pool, pool.pifs[members[0]].host, network.config.bridge)[1])


@call(
    operation,
    role=Role.POOL_OPERATOR,
    result=_created_bond,
    errors=("PIF_CONFIGURATION_ERROR",),
)
def create(
    pool: Pool,
    context: Context,
    network: Network,
    *,
    members: tuple[PifRef, ...],
    MAC: str = "",
    mode: BondMode = BondMode.BALANCE_SLB,
    properties: dict[str, str] = EMPTY_MAP,
) -> list[ev.Event]:
    """Connect the network through a bond of these PIFs, and return the bond.

    All other hosts that have free interfaces with the same names bond them too, including hosts
    that join later. The call returns when the bond on the members' host works. Every mode other
    than lacp creates an active-backup bond. MAC must be empty.

    A free interface belongs to no bridge or bond. PIF.scan and PIF.introduce create the PIFs of
    such interfaces. The errors are PIF_ALREADY_BONDED, PIF_VLAN_EXISTS, PIF_CANNOT_BOND_CROSS_HOST,
    PIF_BOND_NEEDS_MORE_MEMBERS and NETWORK_ALREADY_CONNECTED.
    """
    pifs = [lookup_record(pool.pifs, "PIF", ref) for ref in dict.fromkeys(members)]
    host = _check_members(pool, pifs)
    if MAC:
        raise InvalidValue("MAC", MAC)
    if properties not in ({}, HASHING):
        raise InvalidValue("properties", str(properties))
    if not pool.is_reachable(host):
        raise HostOffline(host)
    bond_pif, _ = pif_ids(pool, host, network.config.bridge)
    guard_pif_idle(pool, bond_pif)
    uplink = bond_uplink(pool, tuple(pif.device for pif in pifs), mode)
    events = _connect_all_hosts(pool, network, uplink, host, context)
    return [*events, accept_pif_operation(bond_pif, network.config.bridge, host, CREATE, context)]


def _check_members(pool: Pool, members: list[Pif]) -> HostRef:
    """Check that the PIFs can be bonded, and return their host.

    Raises the XenAPI error for the problem unless they are at least two free interfaces of one
    host, without bonds or VLANs.
    """
    for pif in members:
        if pool.linked_refs(BOND_WITH, pif.ref):
            raise PifAlreadyBonded(pif.ref)
        if pif.VLAN >= 0 or pool.linked_refs(VLANS_ON, pif.ref):
            raise PifVlanExists(pif.device)
    hosts = {pif.host for pif in members}
    if len(hosts) > 1:
        raise PifCannotBondCrossHost
    if len(members) < MEMBERS_MIN:
        raise PifBondNeedsMoreMembers
    host = members[0].host
    for pif in members:
        if pif.ref != pif_ids(pool, host, placeholder_bridge(pif.device))[0]:
            raise OperationNotAllowed(
                f"{pif.device} is connected to another network; only free interfaces can be bonded"
            )
    return host


def bond_uplink(pool: Pool, members: tuple[str, ...], mode: BondMode) -> Uplink:
    """Return the uplink for a new bond of the interfaces with these names."""
    supported = BondMode.LACP if mode is BondMode.LACP else BondMode.ACTIVE_BACKUP
    return Uplink(device=_unused_bond_name(pool), members=members, mode=supported)


def _unused_bond_name(pool: Pool) -> str:
    """Return an unused name from bond1 upward; Linux creates bond0 automatically."""
    taken = {pif.device for pif in pool.pifs.values()}
    taken |= {x.uplink.device for x in pool.networks.values() if x.uplink is not None}
    return next(name for n in range(1, len(taken) + 2) if (name := f"bond{n}") not in taken)


def _connect_all_hosts(
    pool: Pool, network: Network, uplink: Uplink, first: HostRef, context: Context
) -> list[ev.Event]:
    """Return the events that set the uplink and create the bond on every eligible host.

    A host is eligible if all members are among its free interfaces. `first` and unreachable hosts
    get the records, but no operation. The caller adds the operation for `first`. Raises the errors
    of `guard_unconnected`.
    """
    guard_unconnected(pool, network, first)
    events: list[ev.Event] = [nev.NetworkUplinkSet(network=network.ref, uplink=uplink)]
    for host in pool.hosts.values():
        if host.ref != first and not {*uplink.members} <= host.free_interfaces.keys():
            continue
        gets_command = host.ref != first and pool.is_reachable(host.ref)
        connect = connect_on_host if gets_command else new_pif
        events += connect(pool, network, uplink, host.ref, context)
    return events


@call(operation, role=Role.POOL_OPERATOR, errors=("PIF_CONFIGURATION_ERROR",))
def destroy(pool: Pool, context: Context, self: Bond) -> list[ev.Event]:
    """Destroy the bond, which disconnects its network on the bond's host.

    Other hosts keep their bonds, but hosts that join later no longer create one.
    """
    return remove_uplink_pif(pool, self.master, context)
