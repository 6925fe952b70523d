"""API methods of the network class, and discovery of networks from hosts' bridges."""

from itertools import count
from string import digits
from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.networks.mtu import decide_mtu
from pool_master.core.rules.calls import call
from pool_master.core.rules.managed_state import owning_job
from pool_master.core.rules.networks.network_mapping import DISCOVERED_NAME_PREFIX, counterpart
from pool_master.core.rules.networks.pifs import needs_uplink, pif_ids, pifs_of
from pool_master.core.rules.networks.security_groups import checked_names
from pool_master.core.rules.networks.vifs import NO_PRIVATE_NETWORKS, private_networks
from pool_master.core.schema.datamodel import command, query, record_of
from pool_master.core.state.network import Network, NetworkConfig, Pif, Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from shared.limits.names import is_interface_name, validate
from shared.protocol.guest_networks import (
    PRIVATE_MTU_DEFAULT,
    PRIVATE_NETWORKS,
    TUNNEL_IDS,
    private_bridge,
)
from shared.protocol.messages import HostNetwork
from shared.xenapi.enums import JobPurpose, NetworkPurpose, Role
from shared.xenapi.errors import (
    BridgeNameExists,
    NetworkContainsPif,
    NetworkContainsVif,
    OperationNotAllowed,
    ValueNotSupported,
)
from shared.xenapi.refs import HostRef, NetworkRef, VifRef, derive, derive_ref
from shared.xenapi.virtual_hardware import MTU_DEFAULT

# Each host has a bridge, a tunnel and possibly a condition for each.
PRIVATE_NETWORKS_MAX: Final = 200


def created_network(context: Context) -> NetworkRef:
    """Return the reference of the network that this command creates."""
    return NetworkRef(derive_ref(context.command_id, "network"))


@call(command, role=Role.POOL_OPERATOR, result=created_network)
def create(
    pool: Pool, context: Context, args: Annotated[NetworkConfig, record_of("network")]
) -> list[ev.Event]:
    """Create a new network instance, and return its handle.

    The network's VMs run on hosts that have its bridge. If no host has the bridge, the network is
    internal. The host of its first VM then creates the bridge, which remains until that host's next
    boot, and all its VMs are confined to that host. If "managed" is false, no bridge is created,
    and the VMs can start only when a host has the bridge. Without a bridge in the request, the
    network gets the next free bridge name.
    """
    if created_network(context) in pool.networks:
        return []
    config = with_changes(
        args, default_security_groups=checked_names(pool, args.default_security_groups)
    )
    _validate_purposes(config.purpose)
    taken = {network.config.bridge for network in pool.networks.values()}
    if config.bridge:
        validate(config.bridge, is_interface_name, "bridge")
    if config.bridge in taken:
        raise BridgeNameExists(config.bridge)
    bridge = config.bridge or next(
        name for number in range(len(taken) + 1) if (name := f"xapi{number}") not in taken
    )
    mtu = config.MTU if config.MTU > 0 else MTU_DEFAULT
    return [
        nev.NetworkCreated(
            network=created_network(context),
            uuid=derive(context.command_id, "network"),
            config=with_changes(config, bridge=bridge, MTU=mtu),
        )
    ]


@call(command, role=Role.POOL_OPERATOR, result=created_network)
def create_for_job(
    pool: Pool,
    context: Context,
    args: Annotated[NetworkConfig, record_of("network")],
    purpose: JobPurpose,
    job_id: str,
) -> list[ev.Event]:
    """vmpool extension: create a network that belongs to a job, and return its reference.

    `job_id` is a UUID. The job's cleanup finds the network by its `job` field.
    """
    job = owning_job(purpose, job_id)
    return [with_changes(created, job=job) for created in create(pool, context, args)]


@call(command, role=Role.POOL_OPERATOR, result=created_network)
def create_private(
    pool: Pool, context: Context, args: Annotated[NetworkConfig, record_of("network")]
) -> list[ev.Event]:
    """vmpool extension: create a network that spans all hosts through an encrypted tunnel.

    Hosts that join later have it too. The pool chooses the bridge. An `MTU` of 0 or 1500 gives 1370,
    which fits into a packet of 1500 bytes. The call fails unless a host supports private networks.
    """
    if created_network(context) in pool.networks:
        return []
    if not any(PRIVATE_NETWORKS in host.capabilities for host in pool.hosts.values()):
        raise OperationNotAllowed(f"no host can have a private network: {NO_PRIVATE_NETWORKS}")
    if len(private_networks(pool)) >= PRIVATE_NETWORKS_MAX:
        raise OperationNotAllowed(f"a pool can have {PRIVATE_NETWORKS_MAX} private networks")
    # A host that is away may still have a deleted network, so its ID is not used again.
    first = int(derive(context.command_id, "tunnel")[:8], 16)
    taken = {network.config.bridge for network in pool.networks.values()}
    ids = (TUNNEL_IDS[number % len(TUNNEL_IDS)] for number in count(first))
    tunnel_id = next(x for x in ids if private_bridge(x) not in taken)
    mtu = PRIVATE_MTU_DEFAULT if args.MTU in {0, MTU_DEFAULT} else args.MTU
    config = with_changes(args, bridge=private_bridge(tunnel_id), managed=True, MTU=mtu)
    made = nev.NetworkMadePrivate(network=created_network(context), tunnel_id=tunnel_id)
    return [*create(pool, context, config), made]


@call(query)
def get_counterpart(pool: Pool, old: dict[str, str]) -> NetworkRef:
    """vmpool extension: return the network that corresponds to a foreign or deleted one.

    `old` describes that network by its uuid, name_label and bridge, and the value of stands-for in
    its other_config. The result is null unless exactly one network corresponds. The call tries a
    network whose `other_config:stands-for` is the original's UUID, the UUID itself, `stands-for` of
    either network, and the name. The bridge counts last, and only if no user has named either
    network and no pool has generated the bridge's name (such as `xapi0`).
    """
    return counterpart(pool, old)


@call(command, role=Role.POOL_ADMIN)
def add_purpose(self: Network, value: NetworkPurpose) -> list[ev.Event]:
    """Give a network a new purpose (if not present already).

    insecure_nbd is rejected, because hosts always encrypt NBD.
    """
    _validate_purposes((value,))
    return (
        [] if value in self.config.purpose else [_set_purpose(self, (*self.config.purpose, value))]
    )


@call(command, role=Role.POOL_ADMIN)
def remove_purpose(self: Network, value: NetworkPurpose) -> list[ev.Event]:
    """Remove a purpose from a network (if present).

    A host exports snapshots over NBD only if one of its networks has the purpose nbd.
    """
    remaining = tuple(purpose for purpose in self.config.purpose if purpose != value)
    return [] if remaining == self.config.purpose else [_set_purpose(self, remaining)]


def _set_purpose(network: Network, purpose: tuple[NetworkPurpose, ...]) -> ev.Event:
    return ev.FieldSet(object_class="network", ref=network.ref, field="purpose", value=purpose)


def _validate_purposes(purpose: tuple[NetworkPurpose, ...]) -> None:
    if NetworkPurpose.INSECURE_NBD in purpose:
        raise ValueNotSupported(
            "purpose", NetworkPurpose.INSECURE_NBD, "vmpool always encrypts NBD"
        )


@call(command, role=Role.POOL_OPERATOR)
def destroy(pool: Pool, self: Network) -> list[ev.Event]:
    """Destroy the network and its VIFs.

    The call fails if a VIF is attached or busy, or if the network has a PIF.
    """
    assert_vifs_idle(pool, self)
    if pifs := pool.linked_refs("network.PIFs", self.ref):
        raise NetworkContainsPif(*pifs)
    return [nev.NetworkDestroyed(network=self.ref)]


def assert_vifs_idle(pool: Pool, network: Network) -> None:
    """Raise NetworkContainsVif if a VIF of the network is attached or busy."""
    vifs = [pool.vifs[VifRef(ref)] for ref in pool.linked_refs("network.VIFs", network.ref)]
    if attached := [vif.ref for vif in vifs if vif.currently_attached]:
        raise NetworkContainsVif(*attached)
    if busy := [vif.ref for vif in vifs if _is_busy(pool, vif)]:
        raise NetworkContainsVif(*busy)


def _is_busy(pool: Pool, vif: Vif) -> bool:
    """Return whether the VIF or its VM has an operation in flight."""
    return bool(pool.vms[vif.config.VM].current_operations or pool.operations_on(vif.ref))


def decide_bridges(
    pool: Pool, host: HostRef, bridges: tuple[HostNetwork, ...], context: Context
) -> list[ev.Event]:
    """Return the events that reconcile networks and PIFs with a host's reported bridges.

    Bridges with the same name on different hosts are one network, as in XenServer. The PIF of a
    bridge that has disappeared is marked as unplugged. A bridge that matches no network gets a new,
    unmanaged network. A changed MTU may change the network's MTU, and raise an alert.

    A PIF retains an uplink that has left its bridge, until `host.accept_change`
    (docs/design/host-health.md#a-hung-qemu).
    """
    events: list[ev.Event] = []
    by_bridge = {network.config.bridge: network.ref for network in pool.networks.values()}
    known = {pool.networks[pif.network].config.bridge: pif for pif in pifs_of(pool, host)}
    devices = _pif_device_names(bridges)
    for reported in bridges:
        network = by_bridge.get(reported.bridge)
        if network is None:
            created = create_discovered_network(reported, context)
            network = by_bridge[reported.bridge] = created.network
            events.append(created)
        introduced = _introduce_pif(pool, host, network, reported, devices[reported.bridge])
        pif = known.pop(reported.bridge, None)
        if pif is not None and not reported.device and needs_uplink(pool, pif):
            introduced = with_changes(
                introduced,
                device=pif.device,
                physical=pif.physical,
                VLAN=pif.VLAN,
                carrier=False,
                has_lost_uplink=True,
            )
        if pif is None or not _is_unchanged(pool, pif, introduced):
            events += [introduced, *decide_mtu(pool, introduced, context)]
    return [
        *events,
        *(nev.PifUnplugged(pif=pif.ref) for pif in known.values() if pif.currently_attached),
    ]


def create_discovered_network(reported: HostNetwork, context: Context) -> nev.NetworkCreated:
    """Return the event that creates an unmanaged network for a host's bridge or interface."""
    purpose = f"network/{reported.bridge}"
    return nev.NetworkCreated(
        network=NetworkRef(derive_ref(context.command_id, purpose)),
        uuid=derive(context.command_id, purpose),
        config=NetworkConfig(
            name_label=DISCOVERED_NAME_PREFIX + (reported.device or reported.bridge),
            bridge=reported.bridge,
            MTU=reported.mtu,
            managed=False,
        ),
    )


def _pif_device_names(bridges: tuple[HostNetwork, ...]) -> dict[str, str]:
    """Return the PIF device name of each bridge.

    The name is that of the bridge's uplink. Without an uplink it is derived from the bridge's
    number (eth0 for virbr0) if possible, and is otherwise the bridge's name.
    """
    devices = {seen.bridge: seen.device for seen in bridges if seen.device}
    for reported in bridges:
        number = reported.bridge[len(reported.bridge.rstrip(digits)) :]
        name = f"eth{number}" if number else reported.bridge
        is_free = name not in devices.values()
        devices.setdefault(reported.bridge, name if is_free else reported.bridge)
    return devices


def _introduce_pif(
    pool: Pool, host: HostRef, network: NetworkRef, reported: HostNetwork, device: str
) -> nev.PifIntroduced:
    pif, uuid = pif_ids(pool, host, reported.bridge)
    return nev.PifIntroduced(
        pif=pif,
        uuid=uuid,
        host=host,
        network=network,
        device=device,
        MAC=reported.mac,
        MTU=reported.mtu,
        physical=bool(reported.device) and reported.vlan < 0,
        VLAN=reported.vlan,
        libvirt_network=reported.libvirt_network,
        carrier=reported.has_carrier,
        speed=reported.speed_mbps,
        duplex=reported.is_full_duplex,
        IP=reported.ip,
        netmask=reported.netmask,
    )


def _is_unchanged(pool: Pool, pif: Pif, introduced: nev.PifIntroduced) -> bool:
    """Return whether the PIF is attached, and the event `introduced` would not change it."""
    link = pool.pif_metrics[pif.metrics]
    known = with_changes(
        introduced,
        network=pif.network,
        device=pif.device,
        MAC=pif.MAC,
        MTU=pif.MTU,
        VLAN=pif.VLAN,
        libvirt_network=pif.libvirt_network,
        carrier=link.carrier,
        speed=link.speed,
        duplex=link.duplex,
        IP=pif.IP,
        netmask=pif.netmask,
        physical=pif.physical,
        has_lost_uplink=pif.has_lost_uplink,
    )
    return pif.currently_attached and known == introduced
