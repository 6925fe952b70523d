"""Keeps two running guests from using one MAC address or static IP address in a network.

A user's request that would create such a pair is refused. The pool's own restarts are not, because
a stopped guest is worse than a pair that has run before. No error names the other VM, which may be
hidden from the caller (docs/design/guests.md#duplicate-addresses).
"""

from collections.abc import Collection, Iterable
from typing import Final

from pool_master.core.rules.networks.vifs import vifs_of, vifs_with_mac
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.state.derived import Index
from pool_master.core.state.network import Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd
from pool_master.core.state.vm import Vm
from shared.settings.definitions import STATIC_ADDRESS
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import NetworkRef, VmRef
from shared.xenapi.vm_keys import CLOUD_INIT

_BOOTS: Final = frozenset(
    {
        *(VmOperation.START, VmOperation.START_ON, VmOperation.RESUME, VmOperation.RESUME_ON),
        *(VmOperation.CLEAN_REBOOT, VmOperation.HARD_REBOOT),
    }
)
_LINKED: Final = Index[Vif](
    "vifs",
    lambda x: (
        x.currently_attached
        and not x.config.disconnected
        and (x.config.network, x.config.MAC.lower())
    ),
)
_ADDRESSED: Final = Index[Vm]("vms", lambda vm: vm.config.other_config.get(STATIC_ADDRESS.key))
_SEEDS: Final = Index[Vbd]("vbds", lambda vbd: vbd.config.other_config.get(CLOUD_INIT))


def conflict_error(
    pool: Pool, vm: Vm, vifs: Iterable[Vif] | None = None
) -> OperationNotAllowed | None:
    """Return an error if the guest's `vifs`, by default all, would take another VM's address."""
    own = vifs_of(pool, vm.ref) if vifs is None else vifs
    return next(filter(None, (nic_conflict_error(pool, vif.config) for vif in own)), None)


def nic_conflict_error(pool: Pool, nic: VifConfig) -> OperationNotAllowed | None:
    """Return an error if a NIC with these settings would take the address of another VM."""
    if nic.disconnected:
        return None
    network = pool.networks[nic.network].config.name_label
    twins = (x for x in vifs_with_mac(pool, nic.MAC) if x.config.network == nic.network)
    if any(x.config.VM != nic.VM and _is_in_use(pool, x) for x in twins):
        return OperationNotAllowed(
            f"another running VM has the MAC address {nic.MAC.lower()} in the network {network}: "
            f"shut that VM down, or disconnect NIC {nic.device} or give it another address"
        )
    vm = pool.vms[nic.VM]
    copied = set(seed_addresses(pool, vm)) - set(static_addresses(vm))
    is_first = copied and vifs_of(pool, vm.ref)[0].config.device == nic.device
    if is_first and (taken := _taken(pool, vm, nic.network, copied)):
        return OperationNotAllowed(
            f"the VM's cloud-init disk has the address {taken}, which another VM has in the network "
            f"{network}: remove that disk, or disconnect NIC {nic.device}"
        )
    # While a restored VM was missing, its address was free for other VMs.
    return static_conflict_error(pool, nic, only_running=True) if vm.awaits_manual_start else None


def static_conflict_error(
    pool: Pool, nic: VifConfig, *, only_running: bool = False
) -> OperationNotAllowed | None:
    """Return an error if a NIC would bring a static address to a network that has it already."""
    vm = pool.vms[nic.VM]
    own = () if vm.config.is_a_template else static_addresses(vm)
    is_first = own and vifs_of(pool, vm.ref)[0].config.device == nic.device
    if is_first and (taken := _taken(pool, vm, nic.network, own, only_running=only_running)):
        network = pool.networks[nic.network].config.name_label
        return OperationNotAllowed(
            f"another VM has the static address {taken} in the network {network}: change the "
            f"address in one of the guests, and clear that VM's setting {STATIC_ADDRESS.key}"
            + (", or shut the other VM down" if only_running else "")
        )
    return None


def arrival_error(pool: Pool, vm: Vm) -> OperationNotAllowed | None:
    """Return an error if a guest from another pool would bring the address of a running one."""
    first = (x.config for x in vifs_of(pool, vm.ref)[:1] if not x.config.disconnected)
    errors = (static_conflict_error(pool, nic, only_running=True) for nic in first)
    return conflict_error(pool, vm) or next(errors, None)


def _is_in_use(pool: Pool, vif: Vif) -> bool:
    """Return whether a guest runs with this VIF, or soon will."""
    vm = pool.vms[vif.config.VM]
    if vif.config.disconnected or vm.is_a_snapshot:
        return False
    is_booting = vm.ref in pool.restarts or not _BOOTS.isdisjoint(vm.current_operations.values())
    is_arriving = vm.scheduled_to_be_resident_on in pool.hosts
    has_nic = vif.currently_attached and vm.resident_on in pool.hosts
    return is_booting or is_arriving or has_nic or bool(pool.operations_on(vif.ref))


def duplicate_vifs(pool: Pool) -> list[Vif]:
    """Return the VIFs of running guests that share a MAC address in a network."""
    vifs_with_mac(pool, "")  # This builds an index that would otherwise delay the first start.
    shared = (_LINKED.find(pool, key) for key in _LINKED.shared_keys(pool))
    groups = ([vif for vif in vifs if _is_in_use(pool, vif)] for vifs in shared)
    return [vif for group in groups if len(group) > 1 for vif in group]


def static_addresses(vm: Vm) -> list[str]:
    """Return the static addresses that the pool has assigned to the VM's first NIC."""
    return STATIC_ADDRESS.value_in(vm.config.other_config).split()


def seed_addresses(pool: Pool, vm: Vm) -> list[str]:
    """Return the addresses that the VM's seed disk gives any guest, whatever its MAC address."""
    marks = (vbd.config.other_config.get(CLOUD_INIT, "") for vbd in disks_of(pool, vm))
    return " ".join(marks).split()


def assigned_address(pool: Pool, vm: Vm, addresses: Collection[str]) -> str:
    """Return one of `addresses` that another VM has in the network of the VM's first NIC, or ""."""
    vifs = vifs_of(pool, vm.ref)
    return _taken(pool, vm, vifs[0].config.network, addresses) if vifs and addresses else ""


def _taken(
    pool: Pool,
    vm: Vm,
    network: NetworkRef,
    addresses: Collection[str],
    *,
    only_running: bool = False,
) -> str:
    """Return one of `addresses` that another VM was assigned or is using in `network`, or ""."""

    def first_nic(ref: VmRef) -> Vif | None:
        vifs = [] if ref == vm.ref or pool.vms[ref].config.is_a_template else vifs_of(pool, ref)
        return vifs[0] if vifs and vifs[0].config.network == network else None

    for key in _ADDRESSED.keys(pool):
        for address in (x for x in key.split() if x in addresses):
            owners = filter(None, map(first_nic, _ADDRESSED.refs(pool, key)))
            if any(not only_running or _is_in_use(pool, nic) for nic in owners):
                return str(address)
    for key in _SEEDS.keys(pool):
        for address in (x for x in key.split() if x in addresses):
            nics = (first_nic(vbd.config.VM) for vbd in _SEEDS.find(pool, key))
            if any(nic and _is_in_use(pool, nic) for nic in nics):
                return str(address)
    return ""


def mac_change_error(pool: Pool, vif: Vif) -> OperationNotAllowed | None:
    """Return an error if cloud-init has bound a static address to the VIF's MAC address."""
    vm = pool.vms[vif.config.VM]
    bound = [x for x in static_addresses(vm) if x not in seed_addresses(pool, vm)]
    if not (bound and CLOUD_INIT in vm.config.platform) or vifs_of(pool, vm.ref)[0].ref != vif.ref:
        return None
    return OperationNotAllowed(
        f"the guest finds the NIC for its static address {bound[0]} by the MAC address, and would "
        "lose it: adapt the guest's network configuration first, and then run "
        f"`vmpool vm set {vm.uuid} {STATIC_ADDRESS.key}=`"
    )
