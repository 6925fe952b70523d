"""Finds a VM's seed disks, and marks those of a copy whose static addresses are unknown."""

from collections.abc import Mapping
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.access.managed_copies import is_site_replica
from pool_master.core.rules.hardware.cloud_init import SEED_SUFFIX
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.schema.default_records import OWNER
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, Vdi
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import VbdMode
from shared.xenapi.vm_keys import CLOUD_INIT, SEED_CHECK, SEED_CHECK_DONE, SEED_CHECK_PENDING

# In an OVA, a seed is an ordinary disk. An ISO image has at least 18 sectors. LVM rounds a volume up
# to 4 MiB, and Proxmox VE creates its seeds with that size.
_IMPORTED_SEED_BYTES: Final = range(18 * 2048, (4 << 20) + 1)


def seeds_of(pool: Pool, vm: Vm) -> list[Vbd]:
    """Return the VBDs of the seed disks that the pool has given a VM, or has found in it."""

    def is_seed(vbd: Vbd) -> bool:
        marks = vbd.config.other_config
        # Release 0.2.0 did not mark its seed disks.
        has_sign = CLOUD_INIT in marks or vdi_in(pool, vbd).config.name_label.endswith(SEED_SUFFIX)
        is_found = bool(marks.get(CLOUD_INIT)) and SEED_CHECK in marks
        return is_found or (has_sign and vbd.config.mode is VbdMode.RO and OWNER in marks)

    return [vbd for vbd in disks_of(pool, vm) if is_seed(vbd)]


def unread_seeds(pool: Pool, vm: Vm) -> list[Vbd]:
    """Return the VBDs of the VM's disks that may be seeds with unknown addresses."""
    if is_site_replica(pool, vm):  # Its source pool replaces its settings.
        return []
    disks = disks_of(pool, vm)
    small = (x for x in disks[1:] if may_be_seed(vdi_in(pool, x)))
    pending = (x for x in disks if x.config.other_config.get(SEED_CHECK) == SEED_CHECK_PENDING)
    found = (x for x in (*seeds_of(pool, vm), *small) if not _is_read(x.config.other_config))
    return [*{x.ref: x for x in (*found, *pending)}.values()]


def _is_read(marks: Mapping[str, str]) -> bool:
    return bool(marks.get(CLOUD_INIT)) or marks.get(SEED_CHECK) == SEED_CHECK_DONE


def may_be_seed(vdi: Vdi) -> bool:
    """Return whether a disk has the size of a seed."""
    return vdi.config.virtual_size in _IMPORTED_SEED_BYTES


def require_seed_checks(pool: Pool, copy: Vm) -> list[ev.Event]:
    """Return the events that keep a new copy off the network until its unread seeds are read."""
    return [set_key("VBD", x.ref, SEED_CHECK, SEED_CHECK_PENDING) for x in unread_seeds(pool, copy)]


def set_key(object_class: str, ref: str, key: str, value: str) -> ev.Event:
    """Return the event that sets or replaces an entry of an object's `other_config`."""
    return ev.MapKeySet(
        object_class=object_class, ref=ref, field="other_config", key=key, value=value
    )
