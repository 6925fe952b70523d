"""Records the static addresses of seed disks whose VBDs do not list them.

Such disks come from release 0.3.0 or earlier, or from an OVA. An existing VM becomes the owner of
its addresses in the same commit, so that the new mark never prevents its start.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.access.managed_copies import is_managed_copy, is_site_replica
from pool_master.core.rules.hardware.guest_yaml import NicAddress
from pool_master.core.rules.networks.address_conflicts import assigned_address, static_addresses
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.vm.installation.steps import seeds_of
from shared.settings.definitions import STATIC_ADDRESS
from shared.xenapi.refs import VdiRef, VmRef
from shared.xenapi.vm_keys import CLOUD_INIT, NO_ADDRESSES, format_address_entries

# In an OVA, a seed is an ordinary disk. An ISO image has at least 18 sectors.
_IMPORTED_SEED_BYTES: Final = range(18 * 2048, 1 << 20)


def unread_seeds(pool: Pool, vm: Vm) -> list[Vbd]:
    """Return the VBDs of the VM's disks that may be seeds with unknown addresses."""
    if is_site_replica(pool, vm):  # Its source pool replaces its settings.
        return []
    small = (x for x in disks_of(pool, vm)[1:] if may_be_seed(vdi_in(pool, x)))
    found = {x.ref: x for x in (*seeds_of(pool, vm), *small)}
    return [x for x in found.values() if not x.config.other_config.get(CLOUD_INIT)]


def may_be_seed(vdi: Vdi) -> bool:
    """Return whether a disk has the size of a seed."""
    return vdi.config.virtual_size in _IMPORTED_SEED_BYTES


def may_own_addresses(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM is an ordinary one, or a snapshot that it can be reverted to."""
    return not (vm.job or vm.awaits_manual_start or is_managed_copy(pool, vm.ref))


def record_seed(
    pool: Pool, ref: VmRef, vdi: VdiRef, *, addresses: list[NicAddress], is_new: bool
) -> list[ev.Event]:
    """Return the events that record a seed's unbound addresses, if the VM still has that disk.

    A VM that `is_new` gets them as its own only if no other VM has one of them.
    """
    if (vm := pool.vms.get(ref)) is None:
        return []
    entries = [(x.address, x.position) for x in addresses]
    mark = format_address_entries(entries) or NO_ADDRESSES
    # A mark would make a seed of any small disk.
    vbds = unread_seeds(pool, vm) if entries else seeds_of(pool, vm)
    events = [_set_key("VBD", x.ref, CLOUD_INIT, mark) for x in vbds if vdi == x.config.VDI]
    if events and entries and not (is_new and assigned_address(pool, vm, entries)):
        own = format_address_entries([*static_addresses(vm), *entries])
        events.append(_set_key("VM", vm.ref, STATIC_ADDRESS.key, own))
    return events


def _set_key(object_class: str, ref: str, key: str, value: str) -> ev.Event:
    return ev.MapKeySet(
        object_class=object_class, ref=ref, field="other_config", key=key, value=value
    )
