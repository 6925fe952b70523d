"""A VM's VIFs: free device numbers, their configuration for a host, and which hosts lack their networks."""

from typing import Final

from pool_master.core.log import network_events as nev
from pool_master.core.rules.mac import generated_mac
from pool_master.core.rules.reservations import reserved_host
from pool_master.core.rules.virtual_hardware import nic_model
from pool_master.core.state.changed import changed
from pool_master.core.state.network import MTU_DEFAULT, Network, NetworkConfig, Pif, Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.messages import NicConfig
from shared.protocol.ranges import MTU_RANGE
from shared.xenapi.enums import NetworkDefaultLockingMode, Role, VifLockingMode
from shared.xenapi.errors import VmRequiresNetwork
from shared.xenapi.refs import NULL_HOST, HostRef, PifRef, VifRef, VmRef, derive, derive_ref

# The capability reported by hosts that can create bridges for internal networks, which connect only VMs.
INTERNAL_NETWORKS: Final = "internal-networks"
DEVICES: Final = tuple(str(number) for number in range(16))
# The least role that may add, remove or move the VIFs of a VM that has a locked VIF.
VIF_LOCK_ROLE: Final = Role.POOL_OPERATOR


def vifs_of(pool: Pool, vm: VmRef) -> list[Vif]:
    """Return the VM's VIFs, in device order."""
    found = [pool.vifs[VifRef(ref)] for ref in pool.linked("VM.VIFs", vm)]
    return sorted(found, key=lambda vif: int(vif.config.device))


def is_locked(vif: VifConfig) -> bool:
    """Return whether the VIF's own locking mode restricts its traffic."""
    return vif.locking_mode in {VifLockingMode.LOCKED, VifLockingMode.DISABLED}


def has_locked_vif(pool: Pool, vm: VmRef) -> bool:
    """Return whether any VIF of the VM is locked or disabled."""
    return any(is_locked(vif.config) for vif in vifs_of(pool, vm))


def free_devices(pool: Pool, vm: VmRef) -> tuple[str, ...]:
    """Return the device numbers that a new VIF may have."""
    used = [vif.config.device for vif in vifs_of(pool, vm)]
    return tuple(device for device in DEVICES if device not in used)


def copies_of_vifs(
    vifs: list[VifConfig], made: VmRef, seed: str, identity: str
) -> list[nev.VifCreated]:
    """Return the VIFs of a clone or copy: the source's, with addresses made from the new VM's `seed`, as xapi does."""
    copies = []
    for vif in vifs:
        mac = generated_mac(seed, int(vif.device))
        config = changed(vif, VM=made, MAC=mac)
        copies.append(new_vif(identity, config, is_mac_generated=True))
    return copies


def new_vif(identity: str, config: VifConfig, *, is_mac_generated: bool = False) -> nev.VifCreated:
    """Return the event that creates a VIF of a new VM; its ids derive from the command's `identity`."""
    purpose = f"VIF/{config.device}"
    return nev.VifCreated(
        vif=VifRef(derive_ref(identity, purpose)),
        uuid=derive(identity, purpose),
        config=config,
        is_mac_generated=is_mac_generated,
    )


def network_error(pool: Pool, vm: Vm, host: HostRef) -> VmRequiresNetwork | None:
    """Return an error naming a network of the VM that the host lacks; None if it has all."""
    lacking = (lacking_network(pool, vm, vif, host) for vif in vifs_of(pool, vm.ref))
    return next((error for error in lacking if error is not None), None)


def lacking_network(
    pool: Pool, vm: Vm, vif: Vif, host: HostRef, *, is_alone: bool = False
) -> VmRequiresNetwork | None:
    """Return an error if the host lacks this VIF's network; `is_alone`: as if no other VM used it."""
    network = pool.networks[vif.config.network]
    if _is_assumed(network) or _pif_on(pool, host, vif) is not None:
        return None
    can_make = INTERNAL_NETWORKS in pool.hosts[host].capabilities and is_internal(pool, network)
    if can_make and (is_alone or _hosts_bound_to(pool, network, vm) <= {host}):
        return None
    return VmRequiresNetwork(vm.ref, network.ref)


def is_internal(pool: Pool, network: Network) -> bool:
    """Whether no host has a bridge for it, so that the host that runs its VMs creates one (XenAPI reference 1.6)."""
    has_pifs = bool(pool.linked("network.PIFs", network.ref))
    return network.config.managed and not has_pifs and not _is_assumed(network)


def _is_assumed(network: Network) -> bool:
    """Whether the user has declared that all hosts have it, whatever they report."""
    return network.config.other_config.get("assume_network_is_shared") == "true"


def hosts_using(pool: Pool, network: Network) -> list[HostRef]:
    """Return the hosts on which VMs use an internal network, except lost hosts.

    Further VMs can use the network only there: internal bridges of different hosts are not connected.
    """
    homes: list[HostRef] = []
    for ref in pool.linked("network.VIFs", network.ref):
        vif = pool.vifs[VifRef(ref)]
        vm = pool.vms[vif.config.VM]
        # A VM that is being started or restarted shows its interfaces only afterwards.
        if vif.currently_attached or pool.operations_of(vm):
            homes += [vm.resident_on, vm.scheduled_to_be_resident_on]
    return [home for home in dict.fromkeys(homes) if not pool.is_lost(home)]


def _hosts_bound_to(pool: Pool, network: Network, vm: Vm) -> set[HostRef]:
    """Return the result of `hosts_using`, and the hosts reserved for other VMs on the network.

    The reservation of `vm` itself does not count, because it moves with the VM.
    """
    refs = pool.linked("network.VIFs", network.ref) if pool.restarts else ()
    others = {pool.vifs[VifRef(ref)].config.VM for ref in refs} - {vm.ref}
    reserved = {reserved_host(pool, pool.vms[ref]) for ref in others} - {NULL_HOST}
    return reserved.union(hosts_using(pool, network))


def _pif_on(pool: Pool, host: HostRef, vif: Vif) -> Pif | None:
    for ref in pool.linked("host.PIFs", host):
        pif = pool.pifs[PifRef(ref)]
        if pif.network == vif.config.network and pif.currently_attached:
            return pif
    return None


def nics_on(pool: Pool, vm: Vm, host: HostRef) -> tuple[NicConfig, ...]:
    """Return the network interfaces of a domain, as configuration for this host."""
    return tuple(nic_on(pool, vif, host) for vif in vifs_of(pool, vm.ref))


def nic_on(pool: Pool, vif: Vif, host: HostRef) -> NicConfig:
    """Return a VIF as configuration for this host."""
    pif = _pif_on(pool, host, vif)
    network = pool.networks[vif.config.network].config
    is_cut, addresses, vlans = what_passes(network, vif.config)
    return NicConfig(
        device=vif.config.device,
        mac=vif.config.MAC.lower(),
        bridge=network.bridge,
        mtu=MTU_RANGE.clamp(network.MTU) or MTU_DEFAULT,
        network="" if pif is None else pif.libvirt_network,
        is_internal=is_internal(pool, pool.networks[vif.config.network]),
        model=nic_model(pool.vms[vif.config.VM].config),
        is_cut=is_cut,
        addresses=addresses,
        vlans=vlans,
    )


def what_passes(
    network: NetworkConfig, vif: VifConfig
) -> tuple[bool, tuple[str, ...], tuple[int, ...]]:
    """Return whether the VIF is cut off, and the addresses and VLANs that its guest may have; none: any.

    Where it has addresses of its own, no frame with a VLAN's tag passes at all.
    """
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
