"""Records the static addresses of seed disks whose VBDs do not list them.

Such disks come from release 0.3.0 or earlier, or from an OVA. An existing VM becomes the owner of
its addresses in the same commit, so that the new mark never prevents its start. A copy becomes the
owner only if the seeds of all other VMs in its networks are known to lack them.
"""

from typing import NamedTuple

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


class DiskContent(NamedTuple):
    """Whether a disk is a seed, and the addresses that it gives any guest."""

    is_seed: bool
    addresses: list[NicAddress]


def has_unread_seed(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM may own addresses on an unread seed.

    A snapshot counts, because a revert brings its seed back.
    """
    return bool(unread_seeds(pool, vm)) and _may_own_addresses(pool, vm)


def _has_unread_neighbor(pool: Pool, vm: Vm) -> bool:
    networks = dict.fromkeys(vif.config.network for vif in vifs_of(pool, vm.ref))
    vifs = (pool.vifs[VifRef(ref)] for x in networks for ref in pool.linked_refs("network.VIFs", x))
    others = (pool.vms[x.config.VM] for x in vifs if vm.ref != x.config.VM)
    return any(not x.config.is_a_template and has_unread_seed(pool, x) for x in others)


def _may_own_addresses(pool: Pool, vm: Vm) -> bool:
    is_new = vm.job or vm.awaits_manual_start or unchecked_seed(pool, vm)
    return not (is_new or is_managed_copy(pool, vm.ref))


def record_seed(
    pool: Pool, ref: VmRef, vdi: VdiRef, *, content: DiskContent, is_source: bool = False
) -> list[ev.Event]:
    """Return the events that record a seed's unbound addresses, if the VM still has that disk.

    While a neighbor's seed is unread, nothing is recorded for a copy, or for a template or snapshot
    that `is_source` of one. Its own VM or an earlier copy may be that neighbor.
    """
    if (vm := pool.vms.get(ref)) is None:
        return []
    entries = [(x.address, x.position) for x in content.addresses]
    is_new = bool(unchecked_seed(pool, vm))
    needs_neighbors = entries and (is_new or (is_source and vm.config.is_a_template))
    if needs_neighbors and _has_unread_neighbor(pool, vm):
        return []
    mark, seeds = format_address_entries(entries) or NO_ADDRESSES, seeds_of(pool, vm)
    events: list[ev.Event] = []
    for vbd in (x for x in unread_seeds(pool, vm) if vdi == x.config.VDI):
        events.append(set_key("VBD", vbd.ref, SEED_CHECK, SEED_CHECK_DONE))
        if content.is_seed or vbd in seeds:  # The mark would make a seed of any small disk.
            events.append(set_key("VBD", vbd.ref, CLOUD_INIT, mark))
    if events and entries and not (is_new and assigned_address(pool, vm, entries)):
        own = format_address_entries([*static_addresses(vm), *entries])
        events.append(set_key("VM", vm.ref, STATIC_ADDRESS.key, own))
    return events
