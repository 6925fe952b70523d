"""Decides when VBD.bootable selects the disk that boots.

The flag had no effect in 0.3.0, so an existing VM may have it on another disk than the one that
boots. It therefore counts only after a call has made a later disk the first bootable one, which
sets `platform:boot-flags`. Backups, clones and migrations carry that key. A paravirtual guest from
XenServer gets it at its import (docs/design/guests.md#the-boot-disk).

If a later disk was already the first bootable one, the flags count after `VBD.set_bootable`.
"""

from collections.abc import Iterable

from pool_master.core.log import events as ev
from pool_master.core.rules.device_addresses import set_platform_key
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, VbdConfig
from pool_master.core.state.vm import Vm, platform_has
from shared.xenapi.enums import VbdType
from shared.xenapi.virtual_hardware import BOOT_FLAGS
from shared.xenapi.vm_keys import OVF_ENVIRONMENT


def bootable_disks(pool: Pool, vm: Vm) -> tuple[int, ...]:
    """Return the positions of the VM's bootable disks among its disks, if the flags count."""
    disks = _hard_disks(pool, vm) if platform_has(vm.config, BOOT_FLAGS) else ()
    return tuple(number for number, vbd in enumerate(disks) if vbd.config.bootable)


def enable_boot_flags(
    pool: Pool, *, old: VbdConfig | None, new: VbdConfig | None, is_explicit: bool = False
) -> list[ev.Event]:
    """Return the event that makes the flags count, if they select a later disk after a change.

    `old` is None for a new VBD, and `new` for a destroyed one. Flags that already selected a later
    disk count only if the change `is_explicit`.
    """
    changed = [x for x in (old, new) if x is not None]
    vm = pool.vms[changed[0].VM]
    if vm.is_a_snapshot or all(x.type is not VbdType.DISK for x in changed):
        return []
    before = [vbd.config for vbd in _hard_disks(pool, vm)]
    after = [x for x in before if x != old]
    if new and new.type is VbdType.DISK and OVF_ENVIRONMENT not in new.other_config:
        after.append(new)
    if (is_explicit or not _skips_first_disk(before)) and _skips_first_disk(after):
        return set_platform_key(vm, BOOT_FLAGS, "true")
    return []


def enable_for_new_disks(vm: Vm, disks: Iterable[VbdConfig]) -> list[ev.Event]:
    """Return the event that makes the flags count, if a new VM's disks select a later disk."""
    return set_platform_key(vm, BOOT_FLAGS, "true") if _skips_first_disk(disks) else []


def _hard_disks(pool: Pool, vm: Vm) -> list[Vbd]:
    return [vbd for vbd in disks_of(pool, vm) if not vbd.appears_as_cd]


def _skips_first_disk(disks: Iterable[VbdConfig]) -> bool:
    flags = [x.bootable for x in sorted(disks, key=lambda x: int(x.userdevice))]
    return any(flags) and not flags[0]
