"""Records the static addresses of seed disks whose VBDs do not list them.

Such disks come from release 0.3.0 or earlier, or from an OVA. An existing VM becomes the owner of
its addresses in the same commit, so that the new mark never prevents its start. A copy becomes the
owner only if the seeds of all other VMs in its networks are known to lack them.
"""

from pool_master.core.log import events as ev
from pool_master.core.rules.access.managed_copies import is_managed_copy
from pool_master.core.rules.copying.seed_disks import seeds_of, set_key, unread_seeds
from pool_master.core.rules.hardware.guest_yaml import NicAddress
from pool_master.core.rules.networks.address_conflicts import (
    assigned_address,
    static_addresses,
    unchecked_seed,
)
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.settings.definitions import STATIC_ADDRESS
from shared.xenapi.refs import VdiRef, VifRef, VmRef
from shared.xenapi.vm_keys import (
    CLOUD_INIT,
    NO_ADDRESSES,
    SEED_CHECK,
    SEED_CHECK_DONE,
    format_address_entries,
)


def unread_neighbors(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the other VMs in the VM's networks that may own addresses on an unread seed.

    The snapshots come last. They count because a revert brings their seeds back.
    """
    networks = dict.fromkeys(vif.config.network for vif in vifs_of(pool, vm.ref))
    vifs = (pool.vifs[VifRef(ref)] for x in networks for ref in pool.linked_refs("network.VIFs", x))
    others = (pool.vms[ref] for ref in dict.fromkeys(x.config.VM for x in vifs) if ref != vm.ref)
    found = (x for x in others if unread_seeds(pool, x) and _may_own_addresses(pool, x))
    return sorted(found, key=lambda other: other.is_a_snapshot)


def _may_own_addresses(pool: Pool, vm: Vm) -> bool:
    is_new = vm.job or vm.awaits_manual_start or unchecked_seed(pool, vm)
    return not (is_new or is_managed_copy(pool, vm.ref))


def record_seed(
    pool: Pool, ref: VmRef, vdi: VdiRef, *, addresses: list[NicAddress], is_source: bool = False
) -> list[ev.Event]:
    """Return the events that record a seed's unbound addresses, if the VM still has that disk.

    While a neighbor's seed is unread, nothing is recorded for a copy, or for a template or snapshot
    that `is_source` of one. Its own VM or an earlier copy may be that neighbor.
    """
    if (vm := pool.vms.get(ref)) is None:
        return []
    entries, is_new = [(x.address, x.position) for x in addresses], bool(unchecked_seed(pool, vm))
    needs_neighbors = entries and (is_new or (is_source and vm.config.is_a_template))
    if needs_neighbors and any(not x.config.is_a_template for x in unread_neighbors(pool, vm)):
        return []
    mark, seeds = format_address_entries(entries) or NO_ADDRESSES, seeds_of(pool, vm)
    events: list[ev.Event] = []
    for vbd in (x for x in unread_seeds(pool, vm) if vdi == x.config.VDI):
        events.append(set_key("VBD", vbd.ref, SEED_CHECK, SEED_CHECK_DONE))
        if entries or vbd in seeds:  # The mark would make a seed of any small disk.
            events.append(set_key("VBD", vbd.ref, CLOUD_INIT, mark))
    if events and entries and not (is_new and assigned_address(pool, vm, entries)):
        own = format_address_entries([*static_addresses(vm), *entries])
        events.append(set_key("VM", vm.ref, STATIC_ADDRESS.key, own))
    return events
