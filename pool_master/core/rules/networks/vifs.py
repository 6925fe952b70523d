"""A VM's VIFs: free device numbers, NIC configuration, and which hosts have their networks."""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.rules.device_limits import protected_limit
from pool_master.core.rules.hardware.virtual_hardware import nic_model
from pool_master.core.rules.networks.adopted_nics import follow_macs
from pool_master.core.rules.networks.mac import generated_mac
from pool_master.core.rules.networks.pifs import bridge_mtus
from pool_master.core.rules.networks.security_groups import move_events
from pool_master.core.rules.scheduling.reservations import reserved_host
from pool_master.core.state.derived import Index, cached
from pool_master.core.state.network import Network, NetworkConfig, Pif, Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import NicSettings
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.limits.ranges import MTU_RANGE
from shared.protocol.guest_networks import INSTALL_WIREGUARD, PRIVATE_NETWORKS, SECURITY_GROUPS
from shared.protocol.messages import NicConfig
from shared.xenapi.enums import NetworkDefaultLockingMode, Role, VifLockingMode
from shared.xenapi.errors import VmIncompatibleWithThisHost, VmRequiresNetwork, XenApiError
from shared.xenapi.refs import (
    NULL_HOST,
    HostRef,
    NetworkRef,
    PifRef,
    VifRef,
    VmRef,
    derive,
    derive_ref,
)
from shared.xenapi.virtual_hardware import MTU_DEFAULT

# The capability of hosts that can create bridges for internal networks, which connect only VMs.
INTERNAL_NETWORKS: Final = "internal-networks"
DEVICES: Final = tuple(str(number) for number in range(16))
# The least role that may add, remove or move the VIFs of a VM that has a locked VIF.
VIF_LOCK_ROLE: Final = Role.POOL_OPERATOR
_ATTACHED_PIFS: Final = Index[Pif]("pifs", lambda x: x.currently_attached and (x.host, x.network))
NO_PRIVATE_NETWORKS: Final = (
    "that needs this version of vmpool, and a kernel with WireGuard and VXLAN. On the host, "
    f"{INSTALL_WIREGUARD}"
)
_NO_SECURITY_GROUPS: Final = (
    "the host cannot enforce security groups, which need this version of vmpool, and a kernel that"
    " tracks connections on bridges"
)
_PRIVATE_NETWORKS: Final = Index[Network]("networks", lambda network: bool(network.tunnel_id))
_VIFS_BY_MAC: Final = Index[Vif]("vifs", lambda x: x.config.MAC.lower())


def vifs_of(pool: Pool, vm: VmRef) -> list[Vif]:
    """Return the VM's VIFs, in device order."""
    found = [pool.vifs[VifRef(ref)] for ref in pool.linked_refs("VM.VIFs", vm)]
    return sorted(found, key=lambda vif: int(vif.config.device))


def is_mac_in_use(pool: Pool, mac: str) -> bool:
    """Return whether a VIF has this MAC address.

    Snapshots are excluded because they may be the only remains of the original VM.
    """
    return not all(pool.vms[vif.config.VM].is_a_snapshot for vif in vifs_with_mac(pool, mac))


def vifs_with_mac(pool: Pool, mac: str) -> list[Vif]:
    """Return the VIFs with this MAC address, including those of snapshots."""
    return _VIFS_BY_MAC.find(pool, mac.lower())


def is_locked(vif: VifConfig) -> bool:
    """Return whether the VIF's own locking mode or security groups restrict its traffic."""
    has_lock = vif.locking_mode in {VifLockingMode.LOCKED, VifLockingMode.DISABLED}
    return has_lock or bool(vif.security_groups)


def has_locked_vif(pool: Pool, vm: VmRef) -> bool:
    """Return whether any VIF of the VM is locked or disabled, or has security groups."""
    return any(is_locked(vif.config) for vif in vifs_of(pool, vm))


def has_limited_vif(pool: Pool, vm: VmRef) -> bool:
    """Return whether any VIF of the VM has a protected rate limit."""
    return any(protected_limit(vif.config) for vif in vifs_of(pool, vm))


def free_devices(pool: Pool, vm: VmRef) -> tuple[str, ...]:
    """Return the device numbers that a new VIF may have."""
    used = [vif.config.device for vif in vifs_of(pool, vm)]
    return tuple(device for device in DEVICES if device not in used)


def copies_of_vifs(
    vifs: list[VifConfig], new_vm: VmRef, seed: str, identity: str
) -> list[nev.VifCreated]:
    """Return the events that create copies of these VIFs for the clone or copy `new_vm`.

    As in xapi, the MAC addresses are generated from the new VM's `seed`. References and UUIDs are
    derived from the command's `identity`.
    """
    copies = []
    for vif in vifs:
        mac = generated_mac(seed, int(vif.device))
        config = with_changes(vif, VM=new_vm, MAC=mac)
        copies.append(new_vif(identity, config, is_mac_generated=True))
    return copies


def new_vif(identity: str, config: VifConfig, *, is_mac_generated: bool = False) -> nev.VifCreated:
    """Return the event that creates a VIF, with IDs derived from the command's `identity`."""
    purpose = f"VIF/{config.device}"
    return nev.VifCreated(
        vif=VifRef(derive_ref(identity, purpose)),
        uuid=derive(identity, purpose),
        config=config,
        is_mac_generated=is_mac_generated,
    )


def network_error(pool: Pool, vm: Vm, host: HostRef) -> XenApiError | None:
    """Return an error naming a network of the VM that the host lacks; None if it has all."""
    lacking = (vif_network_error(pool, vm, vif, host) for vif in vifs_of(pool, vm.ref))
    return next((error for error in lacking if error is not None), None)


def vif_network_error(
    pool: Pool, vm: Vm, vif: Vif, host: HostRef, *, is_alone: bool = False
) -> XenApiError | None:
    """Return an error if the host cannot provide this VIF's network or filter, or else None.

    The host needs an attached PIF, unless the network has `assume_network_is_shared` or is
    internal. An internal network needs a host that can create it, and no other host may use it or
    be reserved for the restart of another of its VMs. With `is_alone`, such use is ignored.
    """
    network = pool.networks[vif.config.network]
    error = capability_error(pool, vif.config, host)
    if error or network.tunnel_id:
        return error
    if _is_assumed_shared(network) or _ATTACHED_PIFS.total(pool, (host, network.ref)):
        return None
    can_create = INTERNAL_NETWORKS in pool.hosts[host].capabilities and is_internal(pool, network)
    if can_create and (is_alone or _hosts_bound_to(pool, network, vm) <= {host}):
        return None
    return VmRequiresNetwork(vm.ref, network.ref)


def capability_error(pool: Pool, vif: VifConfig, host: HostRef) -> XenApiError | None:
    """Return an error if a host cannot enforce a VIF's groups, or build its private network."""
    if vif.security_groups and SECURITY_GROUPS not in pool.hosts[host].capabilities:
        return VmIncompatibleWithThisHost(vif.VM, host, _NO_SECURITY_GROUPS)
    if (
        pool.networks[vif.network].tunnel_id
        and PRIVATE_NETWORKS not in pool.hosts[host].capabilities
    ):
        reason = f"the host cannot have a private network: {NO_PRIVATE_NETWORKS}"
        return VmIncompatibleWithThisHost(vif.VM, host, reason)
    return None


def assert_hosts_are_able(pool: Pool, vif: VifConfig) -> None:
    """Refuse a VIF that its VM's present or next host lacks the capability for.

    This includes an unplugged VIF, which the guest gets with its next reboot.
    """
    vm = pool.vms[vif.VM]
    for host in (vm.resident_on, vm.scheduled_to_be_resident_on):
        if host in pool.hosts and (error := capability_error(pool, vif, host)):
            raise error


def needs_policy(pool: Pool, vm: VmRef) -> bool:
    """Return whether a host must fetch its network policy before it gives the VM a NIC."""
    configs = (vif.config for vif in vifs_of(pool, vm))
    return any(x.security_groups or pool.networks[x.network].tunnel_id for x in configs)


def private_networks(pool: Pool) -> list[Network]:
    """Return the networks that span all hosts through a tunnel."""
    return _PRIVATE_NETWORKS.find(pool)


def hosts_with_network(pool: Pool, ref: NetworkRef) -> list[HostRef]:
    """Return the hosts that `vif_network_error` accepts for the network with `is_alone`."""
    network = pool.networks[ref]
    if network.tunnel_id:
        return [x.ref for x in pool.hosts.values() if PRIVATE_NETWORKS in x.capabilities]
    if _is_assumed_shared(network):
        return list(pool.hosts)
    if is_internal(pool, network):
        return [x.ref for x in pool.hosts.values() if INTERNAL_NETWORKS in x.capabilities]
    pifs = (pool.pifs[PifRef(x)] for x in pool.linked_refs("network.PIFs", ref))
    return [pif.host for pif in pifs if pif.currently_attached]


def is_internal(pool: Pool, network: Network) -> bool:
    """Return whether the network is internal: managed, without PIFs, and not shared in any way.

    The host that runs its VMs creates the bridge on demand.
    """
    has_pifs = bool(pool.linked_refs("network.PIFs", network.ref))
    return network.config.managed and not (
        has_pifs or network.tunnel_id or _is_assumed_shared(network)
    )


def _is_assumed_shared(network: Network) -> bool:
    """Return whether a user has declared that all hosts have the network, whatever they report."""
    return network.config.other_config.get("assume_network_is_shared") == "true"


def hosts_using(pool: Pool, network: Network) -> list[HostRef]:
    """Return the hosts on which VMs use an internal network, except dead hosts.

    A VM counts on its current and its scheduled host if its VIF is attached or it has an operation
    in flight. Further VMs can use the network only on these hosts, because the internal bridges of
    different hosts are not connected.
    """
    hosts: list[HostRef] = []
    for ref in pool.linked_refs("network.VIFs", network.ref):
        vif = pool.vifs[VifRef(ref)]
        vm = pool.vms[vif.config.VM]
        # The VIFs of a starting or rebooting VM are marked as attached only afterwards.
        if vif.currently_attached or pool.operations_of(vm):
            hosts += [vm.resident_on, vm.scheduled_to_be_resident_on]
    return [host for host in dict.fromkeys(hosts) if not pool.is_lost(host)]


def _hosts_bound_to(pool: Pool, network: Network, vm: Vm) -> set[HostRef]:
    """Return the hosts on which VMs use an internal network, or will after a restart.

    A host that is reserved for the restart of `vm` itself does not count, because that reservation
    moves with the VM.
    """
    refs = pool.linked_refs("network.VIFs", network.ref) if pool.restarts else ()
    others = {pool.vifs[VifRef(ref)].config.VM for ref in refs} - {vm.ref}
    reserved = {reserved_host(pool, pool.vms[ref]) for ref in others} - {NULL_HOST}
    return reserved.union(hosts_using(pool, network))


def nics_on(pool: Pool, vm: Vm, host: HostRef) -> tuple[NicConfig, ...]:
    """Return the NIC configurations for the VM's domain on this host, in device order."""
    return tuple(nic_on(pool, vif, host) for vif in vifs_of(pool, vm.ref))


def nic_on(pool: Pool, vif: Vif, host: HostRef, *, model: str = "") -> NicConfig:
    """Return the NIC configuration for a VIF on this host. `model` replaces the VM's default.

    The MTU is limited to the smallest bridge of the network, because the guest may migrate there.
    """
    pif = next(iter(_ATTACHED_PIFS.find(pool, (host, vif.config.network))), None)
    network = pool.networks[vif.config.network].config
    is_cut, addresses, vlans = traffic_filter(network, vif.config)
    mtu = min([network.MTU or MTU_DEFAULT, *bridge_mtus(pool, vif.config.network).values()])
    model, is_private = (
        model or nic_model(pool.vms[vif.config.VM].config),
        bool(pool.networks[vif.config.network].tunnel_id),
    )
    if is_private and model != "virtio":  # Its guest does not learn the MTU.
        mtu = max(mtu, MTU_DEFAULT)
    return NicConfig(
        device=vif.config.device,
        mac=vif.config.MAC.lower(),
        bridge=network.bridge,
        mtu=MTU_RANGE.clamp(mtu) or MTU_DEFAULT,
        network="" if pif is None else pif.libvirt_network,
        is_internal=is_private or is_internal(pool, pool.networks[vif.config.network]),
        model=model,
        is_cut=is_cut,
        addresses=addresses,
        vlans=vlans,
    )


def traffic_filter(
    network: NetworkConfig, vif: VifConfig
) -> tuple[bool, tuple[str, ...], tuple[int, ...]]:
    """Return the traffic restrictions that follow from a VIF's locking mode and link state.

    The result holds whether all traffic is blocked, the IP addresses that the guest may use, and
    the VLANs that it may use. An empty tuple means no restriction, except that a VIF with a list of
    addresses passes no VLAN-tagged frames at all.
    """
    is_cut, addresses, vlans = _lock_filter(network, vif)
    return is_cut or vif.disconnected, addresses, vlans


def _lock_filter(
    network: NetworkConfig, vif: VifConfig
) -> tuple[bool, tuple[str, ...], tuple[int, ...]]:
    match vif.locking_mode:
        case VifLockingMode.NETWORK_DEFAULT:
            is_cut = network.default_locking_mode is NetworkDefaultLockingMode.DISABLED
            return is_cut, (), vif.trunks
        case VifLockingMode.LOCKED:
            # Without an address libvirt would let the guest choose its own.
            allowed = (*vif.ipv4_allowed, *vif.ipv6_allowed)
            return not allowed, allowed, ()
        case _:
            return vif.locking_mode is VifLockingMode.DISABLED, (), vif.trunks


@cached
def guest_networks(pool: Pool, host: HostRef) -> frozenset[NetworkRef]:
    """Return the networks of the attached VIFs of a host's guests."""
    guests = (vm for vm in pool.residents_of(host) if pool.vms[vm].resident_on == host)
    vifs = (pool.vifs[VifRef(ref)] for vm in guests for ref in pool.linked_refs("VM.VIFs", vm))
    return frozenset(vif.config.network for vif in vifs if vif.currently_attached)


def probed_bridges(pool: Pool, vm: VmRef) -> dict[str, str]:
    """Return the bridges on which a host may probe a guest's port, by MAC address.

    Hosts never take part in a private network.
    """
    networks = {x.config.MAC.lower(): pool.networks[x.config.network] for x in vifs_of(pool, vm)}
    return {mac: x.config.bridge for mac, x in networks.items() if not x.tunnel_id}


def nics_of(pool: Pool, vm: VmRef) -> tuple[str, ...]:
    """Return the MAC address and the network of each VIF of a VM, in a form for comparisons."""
    return tuple(sorted(f"{x.config.MAC.lower()} {x.config.network}" for x in vifs_of(pool, vm)))


def nic_settings_events(pool: Pool, vif: VifRef, settings: NicSettings) -> list[ev.Event]:
    """Return the events that give a VIF a new MAC address and a network."""
    return [
        *move_events(pool, pool.vifs[vif], settings.network),
        *mac_events(pool, pool.vifs[vif], settings.MAC, is_generated=settings.is_mac_generated),
    ]


def mac_events(pool: Pool, vif: Vif, mac: str, *, is_generated: bool) -> list[ev.Event]:
    """Return the events that give a VIF a new MAC address."""
    fields, vm = {"MAC": mac, "MAC_autogenerated": is_generated}, pool.vms[vif.config.VM]
    return [
        *(
            ev.FieldSet(object_class="VIF", ref=vif.ref, field=k, value=x)
            for k, x in fields.items()
        ),
        *follow_macs(vm.ref, vm.config.platform, new_macs={vif.config.MAC: mac}),
    ]
