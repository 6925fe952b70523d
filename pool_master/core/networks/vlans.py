"""API methods that create a VLAN on all hosts, and destroy it on one host."""

from typing import Annotated

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.networks.pifs import ensure_free_pif, free_interface_of
from pool_master.core.networks.uplinks import (
    accept_pif_operation,
    connect_on_host,
    guard_pif_idle,
    guard_unconnected,
    new_pif,
    remove_uplink_pif,
    vlan_ref,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.networks.pifs import CREATE, pif_ids, pif_on, pifs_of
from pool_master.core.schema.datamodel import command, operation
from pool_master.core.state.network import BOND_WITH, VLAN_TAGS, Network, Pif, Uplink, Vlan
from pool_master.core.state.pool import Pool
from shared.limits.ranges import VLAN_RANGE
from shared.xenapi.enums import Role
from shared.xenapi.errors import (
    CannotAddVlanToBondSlave,
    HostOffline,
    OperationNotAllowed,
    PifDeviceNotFound,
    PifIsVlan,
    PifVlanExists,
    VlanTagInvalid,
)
from shared.xenapi.refs import NULL_HOST, HostRef, PifRef, VlanRef


def _created_pifs(pool: Pool, pif: Pif, network: Network) -> tuple[PifRef, ...]:
    """Return the references of the PIFs that a new VLAN on `pif` gives `network` on all hosts.

    The result is the same before and after the VLAN is created.
    """
    bridge = network.config.bridge
    return tuple(pif_ids(pool, host, bridge)[0] for host in _hosts_on_trunk(pool, pif))


def _hosts_on_trunk(pool: Pool, trunk: Pif) -> list[HostRef]:
    """Return the hosts that can carry a VLAN on the network of the PIF `trunk`.

    These are the PIF's own host, and all hosts that have its network as a bridge or as an unbridged
    interface.
    """
    network = pool.networks[trunk.network]
    free = free_interface_of(pool, network)
    found = []
    for host in pool.hosts.values():
        pif = pif_on(pool, host.ref, network.ref)
        is_free = free in host.free_interfaces and not (
            pif and pool.linked_refs(BOND_WITH, pif.ref)
        )
        if host.ref == trunk.host or is_free or (pif is not None and pif.currently_attached):
            found.append(host.ref)
    return found


def _created_pifs_for_device(pool: Pool, device: str, network: Network) -> tuple[PifRef, ...]:
    return _created_pifs(pool, _physical_pif_named(pool, device), network)


@call(command, role=Role.POOL_OPERATOR, result=_created_pifs_for_device, of="pool")
def create_VLAN(
    pool: Pool, context: Context, device: str, network: Network, VLAN: Annotated[int, VLAN_RANGE]
) -> list[ev.Event]:
    """Connect the network to a VLAN on the named interface, on all hosts that have it.

    Hosts that join later connect it too. Returns the PIFs, each of which becomes attached when its
    host has connected the network. The call returns immediately. The rules and errors are those of
    VLAN.create.
    """
    return _connect_all_hosts(pool, _physical_pif_named(pool, device), network, VLAN, context)


@call(command, role=Role.POOL_OPERATOR, result=_created_pifs, of="pool")
def create_VLAN_from_PIF(
    pool: Pool, context: Context, pif: Pif, network: Network, VLAN: Annotated[int, VLAN_RANGE]
) -> list[ev.Event]:
    """Connect the network to a VLAN on all hosts that are on the same network as the PIF.

    Hosts that join later connect it too. Returns the PIFs, each of which becomes attached when its
    host has connected the network. The call returns immediately. The rules and errors are those of
    VLAN.create.
    """
    return _connect_all_hosts(pool, pif, network, VLAN, context)


def _created_vlan(pool: Pool, tagged_PIF: Pif, network: Network) -> VlanRef:
    return vlan_ref(pif_ids(pool, tagged_PIF.host, network.config.bridge)[1])


@call(
    operation,
    role=Role.POOL_OPERATOR,
    result=_created_vlan,
    errors=("PIF_CONFIGURATION_ERROR",),
)
def create(
    pool: Pool, context: Context, tagged_PIF: Pif, tag: Annotated[int, VLAN_RANGE], network: Network
) -> list[ev.Event]:
    """Connect the network to a VLAN on this PIF and its counterparts on all other hosts.

    Returns the VLAN on the PIF's host when it works. The VLAN is created on all hosts that have the
    PIF's network, including hosts that join later. Each host uses its own interface on that
    network, which may also be a free interface. If a client repeats the call for each host, the
    later calls succeed with the VLANs that already exist.

    The errors are checked in this order: NETWORK_ALREADY_CONNECTED, PIF_IS_VLAN,
    CANNOT_ADD_VLAN_TO_BOND_SLAVE, VLAN_TAG_INVALID, PIF_VLAN_EXISTS. If a host cannot configure the
    VLAN, a task named `PIF.plug` fails with PIF_CONFIGURATION_ERROR. The host retries when its
    agent starts, or when a client calls PIF.plug.
    """
    host, bridge = tagged_PIF.host, network.config.bridge
    if not pool.is_reachable(host):
        raise HostOffline(host)
    pif, _ = pif_ids(pool, host, bridge)
    guard_pif_idle(pool, pif)
    events = _connect_all_hosts(pool, tagged_PIF, network, tag, context, except_host=host)
    return [*events, accept_pif_operation(pif, bridge, host, CREATE, context)]


def _physical_pif_named(pool: Pool, device: str) -> Pif:
    """Return a physical PIF with this device name.

    Attached PIFs are preferred, and then those on the network that most such PIFs share. Raises
    PifDeviceNotFound if there is none.
    """
    found = [pif for pif in pool.pifs.values() if pif.device == device and pif.physical]
    if not found:
        raise PifDeviceNotFound
    networks = [pif.network for pif in found]
    return max(
        found,
        key=lambda pif: (
            pif.currently_attached,
            not pif.has_lost_uplink,
            networks.count(pif.network),
        ),
    )


def _connect_all_hosts(
    pool: Pool,
    trunk: Pif,
    network: Network,
    tag: int,
    context: Context,
    *,
    except_host: HostRef = NULL_HOST,
) -> list[ev.Event]:
    """Return the events that connect `network` to VLAN `tag` on all hosts of the trunk.

    Unreachable hosts and `except_host` get the records but no operation. The caller adds the
    operation for `except_host`. If the network already has this uplink, only hosts without its PIF
    are connected. Otherwise the uplink is set.

    Raises:
        XenApiError: the network is connected, or the trunk or tag is invalid or in use.
    """
    uplink = Uplink(trunk=trunk.network, tag=tag)
    hosts = _hosts_on_trunk(pool, trunk)
    events: list[ev.Event] = []
    if network.uplink == uplink:
        hosts = [host for host in hosts if pif_on(pool, host, network.ref) is None]
    else:
        _validate_vlan(pool, trunk, network, uplink)
        events.append(nev.NetworkUplinkSet(network=network.ref, uplink=uplink))
    free = free_interface_of(pool, pool.networks[trunk.network])
    for host in hosts:
        if free in (interfaces := pool.hosts[host].free_interfaces):
            events += ensure_free_pif(pool, host, free, interfaces[free], context)
        # An unreachable host gets the command when it returns.
        gets_command = host != except_host and pool.is_reachable(host)
        connect = connect_on_host if gets_command else new_pif
        events += connect(pool, network, uplink, host, context)
    return events


def _validate_vlan(pool: Pool, trunk: Pif, network: Network, uplink: Uplink) -> None:
    guard_unconnected(pool, network, trunk.host)
    if pool.networks[trunk.network].is_being_deleted:
        raise OperationNotAllowed("the network that would carry the VLAN is being deleted")
    if trunk.VLAN >= 0:
        raise PifIsVlan(trunk.ref)
    if pool.linked_refs(BOND_WITH, trunk.ref):
        raise CannotAddVlanToBondSlave(trunk.ref)
    if uplink.tag not in VLAN_TAGS:
        raise VlanTagInvalid(str(uplink.tag))
    same = (
        pif
        for ref in pool.linked_refs("network.PIFs", trunk.network)
        for pif in pifs_of(pool, pool.pifs[PifRef(ref)].host)
        if (pif.device, pif.VLAN) == (pool.pifs[PifRef(ref)].device, uplink.tag)
    )
    if (taken := next(same, None)) is not None:
        raise PifVlanExists(taken.device)


@call(operation, role=Role.POOL_OPERATOR, errors=("PIF_CONFIGURATION_ERROR",))
def destroy(pool: Pool, context: Context, self: Vlan) -> list[ev.Event]:
    """Destroy the VLAN, which disconnects its network on the VLAN's host.

    Other hosts keep their VLANs, but hosts that join later no longer create one.
    """
    return remove_uplink_pif(pool, self.untagged_PIF, context)
