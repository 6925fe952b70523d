"""Connects networks to their uplinks (VLANs or bonds) on each host.

This module derives the commands for PIF operations, and handles their results. The uplink is stored
in the network's record, so hosts that join later connect the network too.

If a host fails to connect a network, its PIF remains, but is not attached. The command is repeated
when the host's agent starts, when the host becomes reachable again, and on PIF.plug.
"""

from dataclasses import replace

from pool_master.core.devices.operations import end_device_task
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.networks.pifs import ensure_free_pif, free_interface_of, placeholder_bridge
from pool_master.core.rules.calls import call
from pool_master.core.rules.networks.pifs import (
    CREATE,
    DESTROY,
    PLUG,
    UNPLUG,
    is_pool_managed,
    pif_ids,
    pif_on,
)
from pool_master.core.schema.datamodel import operation as host_operation
from pool_master.core.state.network import VLANS_ON, Network, Pif, Uplink
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import DeviceOperation
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    ConnectNetwork,
    DisconnectNetwork,
    HostInventory,
)
from shared.xenapi.enums import Role
from shared.xenapi.errors import (
    HostOffline,
    NetworkAlreadyConnected,
    OperationNotAllowed,
    OtherOperationInProgress,
    PifVlanStillExists,
    VifInUse,
)
from shared.xenapi.methods import DISCONNECT_LABEL
from shared.xenapi.refs import (
    NULL_VM,
    BondRef,
    HostRef,
    PifRef,
    VifRef,
    VlanRef,
    derive,
    derive_ref,
)


@call(host_operation, role=Role.POOL_OPERATOR, errors=("PIF_CONFIGURATION_ERROR",))
def plug(pool: Pool, context: Context, self: Pif) -> list[ev.Event]:
    """Retry connecting the PIF's VLAN or bond on its host.

    The call has no effect if the PIF is already plugged. Otherwise, a PIF that is neither a VLAN
    nor a bond is OPERATION_NOT_ALLOWED.
    """
    if self.currently_attached and not (self.has_lost_uplink and is_pool_managed(pool, self)):
        return []
    _guard_pool_managed(pool, self)
    if pool.networks[self.network].is_being_deleted:
        raise OperationNotAllowed("the network is being deleted")
    if not pool.is_reachable(self.host):
        raise HostOffline(self.host)
    guard_pif_idle(pool, self.ref)
    bridge = pool.networks[self.network].config.bridge
    return [accept_pif_operation(self.ref, bridge, self.host, PLUG, context)]


@call(host_operation, role=Role.POOL_OPERATOR, errors=("PIF_CONFIGURATION_ERROR",))
def unplug(pool: Pool, context: Context, self: Pif) -> list[ev.Event]:
    """Disconnect the PIF's VLAN or bond until PIF.plug or a restart of the host's agent.

    Clients unplug and plug a PIF to apply the network's MTU. The call fails with VIF_IN_USE while a
    guest on that host uses the network.
    """
    if not self.currently_attached:
        return []
    _guard_pool_managed(pool, self)
    guard_pif_unused(pool, self)
    bridge = pool.networks[self.network].config.bridge
    return [accept_pif_operation(self.ref, bridge, self.host, UNPLUG, context)]


def _guard_pool_managed(pool: Pool, pif: Pif) -> None:
    """Raise unless the PIF is a VLAN or bond that the pool created."""
    if not is_pool_managed(pool, pif):
        raise OperationNotAllowed(f"{pif.device} is neither a VLAN nor a bond of the pool")


def accept_pif_operation(
    pif: PifRef, bridge: str, host: HostRef, operation: str, context: Context
) -> ev.DeviceOperationAccepted:
    """Return the event that accepts an operation (PLUG, UNPLUG, CREATE or DESTROY) on a PIF.

    `bridge` is the name of the bridge of the PIF's network.
    """
    return ev.DeviceOperationAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        object_class="PIF",
        device=pif,
        name=bridge,
        operation=operation,
        vm=NULL_VM,
        host=host,
        incarnation=0,
    )


def connect_on_host(
    pool: Pool, network: Network, uplink: Uplink, host: HostRef, context: Context
) -> list[ev.Event]:
    """Return the events that create the host's PIF if needed, and plug it in a new task.

    No task is added if the PIF already has an operation in flight.
    """
    bridge = network.config.bridge
    pif, _ = pif_ids(pool, host, bridge)
    plug_context = replace(context, command_id=f"{context.command_id}/{pif}", label="PIF.plug")
    plug_events = (
        []
        if pool.operations_on(pif)
        else [accept_pif_operation(pif, bridge, host, PLUG, plug_context)]
    )
    return [*new_pif(pool, network, uplink, host, context), *plug_events]


def disconnect_on_host(pool: Pool, pif: Pif, context: Context) -> ev.Event:
    """Return the event that destroys a PIF in a new task."""
    own = replace(context, command_id=f"{context.command_id}/{pif.ref}", label=DISCONNECT_LABEL)
    bridge = pool.networks[pif.network].config.bridge
    return accept_pif_operation(pif.ref, bridge, pif.host, DESTROY, own)


def guard_pif_idle(pool: Pool, pif: PifRef) -> None:
    """Raise OtherOperationInProgress if the PIF has an operation in flight."""
    if in_progress := pool.operations_on(pif):
        raise OtherOperationInProgress("PIF", pif, {x.task: x.operation for x in in_progress})


def guard_unconnected(pool: Pool, network: Network, host: HostRef) -> None:
    """Raise NetworkAlreadyConnected if the network has a PIF on any host.

    The error names the PIF of `host` if there is one.
    """
    if network.tunnel_id:
        raise OperationNotAllowed(f"{network.config.name_label} is private, and can have no uplink")
    if connected_by := pool.linked_refs("network.PIFs", network.ref):
        pif = pif_on(pool, host, network.ref) or pool.pifs[PifRef(connected_by[0])]
        raise NetworkAlreadyConnected(pif.host, pif.ref)


def remove_uplink_pif(pool: Pool, ref: PifRef, context: Context) -> list[ev.Event]:
    """Return the events that destroy a VLAN's or bond's PIF on its host.

    They also clear the network's uplink, so that hosts that join later do not connect it.

    Raises:
        XenApiError: the host is unreachable, or the PIF is busy or in use.
    """
    pif = pool.pifs[ref]
    network = pool.networks[pif.network]
    guard_pif_unused(pool, pif)
    cleared = [] if network.uplink is None else [nev.NetworkUplinkSet(network=network.ref)]
    return [*cleared, accept_pif_operation(ref, network.config.bridge, pif.host, DESTROY, context)]


def guard_pif_unused(pool: Pool, pif: Pif) -> None:
    """Raise if the PIF's host is unreachable, or the PIF is busy or used by a guest or VLAN."""
    ref, network = pif.ref, pool.networks[pif.network]
    if not pool.is_reachable(pif.host):
        raise HostOffline(pif.host)
    guard_pif_idle(pool, ref)
    for each in pool.linked_refs("network.VIFs", network.ref):
        vif = pool.vifs[VifRef(each)]
        if vif.currently_attached and pool.vms[vif.config.VM].resident_on == pif.host:
            raise VifInUse(network.ref, vif.ref)
    if vlans := pool.linked_refs(VLANS_ON, ref):
        raise PifVlanStillExists(pool.vlans[VlanRef(vlans[0])].untagged_PIF)


def new_pif(
    pool: Pool, network: Network, uplink: Uplink, host: HostRef, context: Context
) -> list[ev.Event]:
    """Return the events that create the host's unattached PIF with its bond or VLAN.

    No command is sent to the host. The result is empty if the PIF already exists.
    """
    if pif_ids(pool, host, network.config.bridge)[0] in pool.pifs:
        return []
    if uplink.members:
        return _bond_pif_events(pool, network, uplink, host, context)
    return _vlan_pif_events(pool, network, uplink, host)


def _bond_pif_events(
    pool: Pool, network: Network, uplink: Uplink, host: HostRef, context: Context
) -> list[ev.Event]:
    """Return the events that create a bond, its unattached PIF and any missing member PIFs."""
    pif, uuid = pif_ids(pool, host, network.config.bridge)
    free = pool.hosts[host].free_interfaces
    member_events: list[ev.Event] = []
    for name in uplink.members:
        member_events += ensure_free_pif(pool, host, name, free.get(name, ""), context)
    introduced = nev.PifIntroduced(
        pif=pif,
        uuid=uuid,
        host=host,
        network=network.ref,
        device=uplink.device,
        MTU=network.config.MTU,
        is_attached=False,
    )
    bonded = nev.BondCreated(
        bond=bond_ref(uuid),
        uuid=derive(uuid, "Bond"),
        pif=pif,
        members=tuple(pif_ids(pool, host, placeholder_bridge(name))[0] for name in uplink.members),
        mode=uplink.mode,
    )
    return [*member_events, introduced, bonded]


def _vlan_pif_events(pool: Pool, network: Network, uplink: Uplink, host: HostRef) -> list[ev.Event]:
    """Return the events that create a VLAN and its untagged PIF, which is not attached yet.

    The tagged PIF is not created here.
    """
    pif, uuid = pif_ids(pool, host, network.config.bridge)
    trunk_network = pool.networks[uplink.trunk]
    trunk, _ = pif_ids(pool, host, trunk_network.config.bridge)
    known = pool.pifs.get(trunk)
    return [
        nev.PifIntroduced(
            pif=pif,
            uuid=uuid,
            host=host,
            network=network.ref,
            device=free_interface_of(pool, trunk_network) if known is None else known.device,
            MTU=network.config.MTU,
            VLAN=uplink.tag,
            is_attached=False,
        ),
        nev.VlanCreated(
            vlan=vlan_ref(uuid),
            uuid=derive(uuid, "VLAN"),
            tagged_PIF=trunk,
            untagged_PIF=pif,
            tag=uplink.tag,
        ),
    ]


def vlan_ref(pif_uuid: str) -> VlanRef:
    """Derive the reference of a VLAN from the UUID of its untagged PIF."""
    return VlanRef(derive_ref(pif_uuid, "VLAN"))


def bond_ref(pif_uuid: str) -> BondRef:
    """Derive the reference of a bond from the UUID of its master PIF."""
    return BondRef(derive_ref(pif_uuid, "Bond"))


def decide_uplinks(
    pool: Pool, host: HostRef, inventory: HostInventory, context: Context, *, is_back: bool
) -> list[ev.Event]:
    """Return the events that connect the VLANs and bonds that a host's inventory lacks.

    Only uplinks for which the host has the interfaces are considered. If the host already has the
    PIF, the attempt is repeated only if `is_back`, which means that its agent has restarted or the
    host has become reachable again. A missing PIF for an unbridged trunk interface is created too.
    A host that is back also removes the networks that were deleted during its absence.
    """
    bridges = {each.bridge for each in inventory.networks}
    events: list[ev.Event] = []
    for network in pool.networks.values():
        pif = pif_on(pool, host, network.ref) if network.is_being_deleted and is_back else None
        if pif is not None and not pool.operations_on(pif.ref):
            events.append(disconnect_on_host(pool, pif, context))
        uplink = network.uplink
        if uplink is None or network.config.bridge in bridges:
            continue
        trunk, free = pool.networks.get(uplink.trunk), inventory.free_interfaces
        is_due = is_back or pif_on(pool, host, network.ref) is None
        if trunk is None:
            has_interfaces = {*uplink.members} <= free.keys()
        elif not (has_interfaces := trunk.config.bridge in bridges):
            device = free_interface_of(pool, trunk)
            if is_due and (has_interfaces := device in free):
                events += ensure_free_pif(pool, host, device, free[device], context)
        if has_interfaces and is_due:
            events += connect_on_host(pool, network, uplink, host, context)
    return events


def pif_target(pool: Pool, operation: DeviceOperation) -> tuple[str, int] | None:
    """Return the command's target: the PIF's UUID and incarnation 0, or None if it is gone."""
    pif = pool.pifs.get(PifRef(operation.device))
    return None if pif is None else (pif.uuid, 0)


def pif_action(pool: Pool, operation: DeviceOperation) -> ConnectNetwork | DisconnectNetwork:
    """Return the action that connects or disconnects the PIF's network on its host."""
    pif = pool.pifs[PifRef(operation.device)]
    connect = connection_of(pool, pif, operation.name)
    if operation.operation in {DESTROY, UNPLUG}:
        return DisconnectNetwork(connection=connect)
    return connect


def connection_of(pool: Pool, pif: Pif, bridge: str) -> ConnectNetwork:
    """Return the VLAN or bond that connects the PIF's host to `bridge`."""
    bond, vlan = pool.bonds.get(bond_ref(pif.uuid)), pool.vlans.get(vlan_ref(pif.uuid))
    return ConnectNetwork(
        bridge=bridge,
        device=_current_device(pool, pif),
        mtu=pif.MTU,
        vlan=pif.VLAN if vlan is None else vlan.tag,
        members=() if bond is None else tuple(pool.pifs[x].device for x in bond.slaves),
        mode="" if bond is None else bond.mode,
    )


def _current_device(pool: Pool, pif: Pif) -> str:
    """Return the PIF's device or, for a VLAN, the current device of its tagged PIF."""
    vlan = pool.vlans.get(vlan_ref(pif.uuid))
    return pif.device if vlan is None else pool.pifs[vlan.tagged_PIF].device


def handle_pif_result(
    pool: Pool,
    operation: DeviceOperation,
    result: CommandSucceeded | CommandFailed,
    context: Context,
) -> list[ev.Event]:
    """Return the events that end a PIF operation and, on success, update or remove the PIF.

    A successful CREATE sets the task's result to the VLAN or bond. UNPLUG gives the PIF the MTU of
    its network. Fields such as the IP address are reset until the host's next inventory.
    """
    pif, ended = pool.pifs.get(PifRef(operation.device)), end_device_task(pool, operation, result)
    if pif and operation.operation != DESTROY and pool.networks[pif.network].is_being_deleted:
        return [ended, disconnect_on_host(pool, pif, context)]  # The host was unreachable.
    if pif is None or isinstance(ended, ev.TaskFailed):
        return [ended]
    if operation.operation == DESTROY:
        return [nev.PifForgotten(pif=pif.ref), *_forget_members(pool, pif), ended]
    if operation.operation == CREATE:
        is_bond = bond_ref(pif.uuid) in pool.bonds
        created = bond_ref(pif.uuid) if is_bond else vlan_ref(pif.uuid)
        ended = ev.TaskSucceeded(task=ended.task, result=f"<value>{created}</value>")
    # The host's next inventory supplies the remaining fields.
    is_attached = operation.operation != UNPLUG
    changed = nev.PifIntroduced(
        pif=pif.ref,
        uuid=pif.uuid,
        host=pif.host,
        network=pif.network,
        device=pif.device,
        MAC=pif.MAC,
        MTU=pif.MTU if is_attached else pool.networks[pif.network].config.MTU,
        VLAN=pif.VLAN,
        is_attached=is_attached,
    )
    return [changed, ended]


def _forget_members(pool: Pool, pif: Pif) -> list[ev.Event]:
    """Return the events that forget the members of a deleted network's bond, and their networks."""
    bond, events = pool.bonds.get(bond_ref(pif.uuid)), list[ev.Event]()
    for ref in bond.slaves if bond and pool.networks[pif.network].is_being_deleted else ():
        network = pool.pifs[ref].network
        events.append(nev.PifForgotten(pif=ref))
        is_last = pool.linked_refs("network.PIFs", network) == (ref,)
        if is_last and not pool.linked_refs("network.VIFs", network):
            events.append(nev.NetworkDestroyed(network=network))
    return events
