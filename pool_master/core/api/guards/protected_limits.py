"""Keeps users below pool-operator from lifting or bypassing a protected rate limit (I37).

A limit on one device is useless if the VM can use another device instead. A VM with a protected
limit on a VIF therefore keeps all its VIFs, and one with such a limit on a VBD keeps all its disks.
authorization.py applies these checks to the effect of every call.

See docs/design/guests.md#rate-limits.
"""

from collections.abc import Sequence
from typing import Any

from pool_master.core.log.events import Event
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.rules.device_limits import LIMIT_ROLE, protected_limit
from pool_master.core.rules.networks.vifs import has_limited_vif, vifs_of
from pool_master.core.rules.storage.disks import vbds_of_vdi, vbds_of_vm
from pool_master.core.state import arguments as args
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageTask, Vbd, VbdConfig
from shared.xenapi.enums import VbdType
from shared.xenapi.errors import PermissionDenied
from shared.xenapi.refs import VdiRef, VmRef


def assert_limits_intact(before: Pool, after: Pool, *, old: Any, new: Any, method: str) -> None:
    """Raise PermissionDenied if the change of a record from `old` to `new` evades a limit.

    `old` is None for a created record, and `new` for a deleted one.
    """
    device = new or old
    if new is old or not isinstance(device, Vif | Vbd) or device.config.VM not in after.vms:
        return
    vm = device.config.VM
    if isinstance(device, Vif):
        if has_limited_vif(before, vm) and _nics(before, vm) != _nics(after, vm):
            raise _refusal(before, vm, "NICs", method)
        return
    if _has_limited_drive(before, vm) and _disks(before, vm) != _disks(after, vm):
        raise _refusal(before, vm, "disks", method)
    is_disk = new is not None and new.config.type is VbdType.DISK
    if is_disk and (old is None or old.config.type is not VbdType.DISK):
        _assert_disk_unlimited(before, new.config.VDI, method)


def assert_limits_outlast(pool: Pool, after: Pool, events: Sequence[Event], method: str) -> None:
    """Raise PermissionDenied if `events` start an operation that changes a limited VM's disks.

    Such an operation changes the VBDs when it ends, long after the call. `after` is the pool with
    the events. A disk may be deleted there if the call has also destroyed its VM.
    """
    for event in events:
        if not isinstance(event, StorageOperationAccepted):
            continue
        match event.arguments:
            case args.Revert(snapshot=snapshot):
                saved, current = (
                    [x.userdevice for x in _guarded_drives(pool, vm) if x.type is VbdType.DISK]
                    for vm in (snapshot, event.vm)
                )
                changes_disks = saved != current
            case args.Provision():
                changes_disks = bool(event.new_disks)
            case _:
                changes_disks = False
        if changes_disks and _has_limited_drive(pool, event.vm):
            raise _refusal(pool, event.vm, "disks", method)
        if event.kind is StorageTask.DESTROY:
            _assert_disk_unlimited(after, event.vdi, method)


def _assert_disk_unlimited(pool: Pool, vdi: VdiRef, method: str) -> None:
    """Refuse the call if a VM other than a snapshot has this disk with a protected limit."""
    for vbd in (x.config for x in vbds_of_vdi(pool, vdi)):
        if vbd.type is VbdType.DISK and protected_limit(vbd) and not pool.vms[vbd.VM].is_a_snapshot:
            raise _refusal(pool, vbd.VM, "disks", method)


def _has_limited_drive(pool: Pool, vm: VmRef) -> bool:
    return any(protected_limit(vbd.config) for vbd in vbds_of_vm(pool, vm))


def _nics(pool: Pool, vm: VmRef) -> list[object]:
    return [(x.config.device, protected_limit(x.config)) for x in vifs_of(pool, vm)]


def _disks(pool: Pool, vm: VmRef) -> list[object]:
    return [(x.userdevice, x.type, protected_limit(x)) for x in _guarded_drives(pool, vm)]


def _guarded_drives(pool: Pool, vm: VmRef) -> list[VbdConfig]:
    """Return a VM's disks, and its CD drives that have a protected limit."""
    drives = (vbd.config for vbd in vbds_of_vm(pool, vm))
    return [x for x in drives if x.type is VbdType.DISK or protected_limit(x)]


def _refusal(pool: Pool, vm: VmRef, devices: str, method: str) -> PermissionDenied:
    return PermissionDenied(
        method,
        f"an operator has limited the {devices} of {pool.vms[vm].config.name_label}, so changing"
        f" the limits or the set of {devices} requires the role {LIMIT_ROLE}: ask an administrator",
    )
