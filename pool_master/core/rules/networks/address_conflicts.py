"""Keeps two running guests from using one MAC address or static IP address in a network.

A user's request that would create such a pair is refused. The pool's own starts are not, because
a stopped guest is worse than a pair that has run before. They create no new pair, because a VM
holds the addresses of all its connected NICs while it runs or awaits such a start. No error names
the other VM, which may be hidden from the caller (docs/design/guests.md#duplicate-addresses).

The rule covers a start, a resume, a plug, a change of a running guest's NIC, and an incoming
migration. Halted VMs and disconnected NICs may share an address, as a standby does. A VM awaits a
start after a failure, at a scheduled time, or after maintenance. No other VM can take its addresses
meanwhile, and the VM can take no other VM's. That includes unplugged NICs, which each restart
attaches. An alert covers the pairs that already exist.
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
from shared.xenapi.refs import NULL_HOST, VmRef
from shared.xenapi.vm_keys import (
    CLOUD_INIT,
    NO_ADDRESSES,
    SEED_CHECK,
    SEED_CHECK_PENDING,
    parse_address_entries,
)

# A static address, and the position of its NIC among those of the VM.
type _Entry = tuple[str, int]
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


def nic_change_error(pool: Pool, nic: VifConfig) -> OperationNotAllowed | None:
    """Return an error if a new or changed NIC would take another VM's address without a request.

    A halted VM is checked when a user starts it.
    """
    vm = pool.vms[nic.VM]
    own = (x.config for x in vifs_of(pool, vm.ref) if not x.config.disconnected)
    if any((x.network, x.MAC.lower()) == (nic.network, nic.MAC.lower()) for x in own):
        return None
    return nic_conflict_error(pool, nic) if _holds_addresses(pool, vm) else None


def nic_conflict_error(pool: Pool, nic: VifConfig) -> OperationNotAllowed | None:
    """Return an error if a NIC with these settings would take the address of another VM."""
    if nic.disconnected:
        return None
    network = pool.networks[nic.network].config.name_label
    twins = (x for x in vifs_with_mac(pool, nic.MAC) if x.config.network == nic.network)
    if any(x.config.VM != nic.VM and _is_in_use(pool, x) for x in twins):
        return OperationNotAllowed(
            f"another VM that runs or awaits its restart has the MAC address {nic.MAC.lower()} in "
            f"the network {network}: shut that VM down or disconnect its NIC, or disconnect NIC "
            f"{nic.device} or give it another address"
        )
    vm = pool.vms[nic.VM]
    if seed := unchecked_seed(pool, vm):
        return OperationNotAllowed(
            f"disk {seed.config.userdevice} may give the VM the static address of another VM. It "
            "could not be compared with the other cloud-init disks in the network, because one is "
            "in use or unreachable: start the VM again later, remove that disk, or see "
            "docs/how-to/cloud-images.md#a-copy-does-not-start"
        )
    copied = set(seed_addresses(pool, vm)) - set(static_addresses(vm))
    if taken := _taken(pool, nic, copied):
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
    if taken := _taken(pool, nic, own, only_running=only_running):
        network = pool.networks[nic.network].config.name_label
        return OperationNotAllowed(
            f"another VM has the static address {taken} in the network {network}: change the "
            f"address in one of the guests, and clear that VM's setting {STATIC_ADDRESS.key}"
            + (", or shut the other VM down" if only_running else "")
        )
    return None


def arrival_error(pool: Pool, vm: Vm) -> OperationNotAllowed | None:
    """Return an error if a guest from another pool would bring the address of a running one."""
    nics = (x.config for x in vifs_of(pool, vm.ref) if not x.config.disconnected)
    errors = (static_conflict_error(pool, nic, only_running=True) for nic in nics)
    return conflict_error(pool, vm) or next(filter(None, errors), None)


def _is_in_use(pool: Pool, vif: Vif) -> bool:
    """Return whether a guest runs with this VIF, or may do so without a user's request."""
    return not vif.config.disconnected and _holds_addresses(pool, pool.vms[vif.config.VM])


def _holds_addresses(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM runs, or soon will. Each restart attaches its unplugged VIFs too."""
    has_host = vm.resident_on in pool.hosts or vm.scheduled_to_be_resident_on in pool.hosts
    is_booting = not _BOOTS.isdisjoint(vm.current_operations.values())
    return not vm.is_a_snapshot and (has_host or is_booting or awaits_start(pool, vm))


def awaits_start(pool: Pool, vm: Vm) -> bool:
    """Return whether the pool starts or resumes the VM automatically if it is down."""
    if vm.ref in pool.restarts or (pool.record.ha_enabled and vm.config.ha_always_run):
        return True
    evacuations = (host.evacuated.get(vm.ref) for host in pool.hosts.values())
    return any(x is not None and x.destination == NULL_HOST for x in evacuations)


def duplicate_vifs(pool: Pool) -> list[Vif]:
    """Return the VIFs of running guests that share a MAC address in a network."""
    vifs_with_mac(pool, "")  # This builds an index that would otherwise delay the first start.
    shared = (_LINKED.find(pool, key) for key in _LINKED.shared_keys(pool))
    groups = ([vif for vif in vifs if _is_in_use(pool, vif)] for vifs in shared)
    return [vif for group in groups if len(group) > 1 for vif in group]


def static_addresses(vm: Vm) -> list[_Entry]:
    """Return the static addresses that the pool has assigned to the VM's NICs."""
    return parse_address_entries(STATIC_ADDRESS.value_in(vm.config.other_config))


def seed_addresses(pool: Pool, vm: Vm) -> list[_Entry]:
    """Return the addresses that the VM's seed disk gives any guest, whatever its MAC addresses."""
    marks = (vbd.config.other_config.get(CLOUD_INIT, "") for vbd in disks_of(pool, vm))
    return parse_address_entries(" ".join(x for x in marks if x != NO_ADDRESSES))


def unchecked_seed(pool: Pool, vm: Vm) -> Vbd | None:
    """Return a copy's disk that may have its original's addresses, and has not been read yet."""
    marked = (x for x in disks_of(pool, vm) if SEED_CHECK in x.config.other_config)
    return next(
        (x for x in marked if x.config.other_config[SEED_CHECK] == SEED_CHECK_PENDING), None
    )


def assigned_address(pool: Pool, vm: Vm, entries: Collection[_Entry]) -> str:
    """Return an address in `entries` that another VM has in the network of its NIC, or ""."""
    taken = (_taken(pool, vif.config, entries) for vif in vifs_of(pool, vm.ref))
    return next(filter(None, taken), "")


def _addresses_of(pool: Pool, nic: VifConfig, entries: Collection[_Entry]) -> list[str]:
    """Return the addresses in `entries` that belong to a NIC, which need not exist yet."""
    vifs = vifs_of(pool, nic.VM) if entries else ()
    own = sum(int(x.config.device) < int(nic.device) for x in vifs)
    return [address for address, position in entries if position == own]


def _taken(
    pool: Pool, nic: VifConfig, entries: Collection[_Entry], *, only_running: bool = False
) -> str:
    """Return a NIC's address in `entries` that another VM has or is using in its network, or ""."""
    if not (addresses := set(_addresses_of(pool, nic, entries))):
        return ""

    def has_it(ref: VmRef, position: int, *, is_any_state: bool) -> bool:
        vifs = [] if ref == nic.VM or pool.vms[ref].config.is_a_template else vifs_of(pool, ref)
        others = (x for x in vifs[position : position + 1] if x.config.network == nic.network)
        return any(is_any_state or _is_in_use(pool, x) for x in others)

    for key in _ADDRESSED.keys(pool):
        for address, position in (x for x in parse_address_entries(key) if x[0] in addresses):
            owners = _ADDRESSED.refs(pool, key)
            if any(has_it(ref, position, is_any_state=not only_running) for ref in owners):
                return address
    for key in _SEEDS.keys(pool):
        for address, position in (x for x in parse_address_entries(key) if x[0] in addresses):
            seeds = _SEEDS.find(pool, key)
            if any(has_it(vbd.config.VM, position, is_any_state=False) for vbd in seeds):
                return address
    return ""


def mac_change_error(pool: Pool, vif: Vif) -> OperationNotAllowed | None:
    """Return an error if cloud-init has bound a static address to the VIF's MAC address."""
    vm = pool.vms[vif.config.VM]
    unbound = set(seed_addresses(pool, vm))
    bound = _addresses_of(pool, vif.config, [x for x in static_addresses(vm) if x not in unbound])
    if not (bound and CLOUD_INIT in vm.config.platform):
        return None
    return OperationNotAllowed(
        f"the guest finds the NIC for its static address {bound[0]} by the MAC address, and would "
        "lose it: adapt the guest's network configuration first, and then run "
        f"`vmpool vm set {vm.uuid} {STATIC_ADDRESS.key}=`"
    )
