"""The protected settings of a clone and of a reverted VM (access/protected_settings.py).

A snapshot can be older than a restriction, or still have a privilege that an operator has since
withdrawn. Clones and reverts therefore take restrictions from the VM as it is now, and grant no
privilege that the caller could not set.
"""

from pool_master.core.rules.access.protected_settings import (
    RESTRICTIONS,
    drop_forbidden,
    drop_privileges,
    protected_settings,
    reset_settings,
)
from pool_master.core.rules.device_limits import LIMIT_ROLE, protected_limit, with_limit_of
from pool_master.core.rules.networks.vifs import (
    VIF_LOCK_ROLE,
    has_limited_vif,
    has_locked_vif,
    is_locked,
    vifs_of,
)
from pool_master.core.rules.storage.disks import disks_of, vbds_of_vm, vdi_in
from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.state.network import Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import VbdConfig
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import Role, VbdType


def current_vm(pool: Pool, vm: Vm) -> Vm:
    """Return the VM of a snapshot if that VM still exists, and otherwise `vm` itself."""
    return pool.vms.get(vm.snapshot_of, vm)


def cloned_settings(
    pool: Pool, source: Vm, config: VmConfig, role: Role
) -> tuple[VmConfig, list[Adjustment]]:
    """Return `config` adjusted for a clone of `source`, and the privileges that were removed.

    The clone gets the restrictions of the current VM, and only the privileges that `role` may set.
    """
    current = current_vm(pool, source).config
    restrictions = [
        setting
        for setting in protected_settings(VmConfig)
        if setting.name in RESTRICTIONS and setting.differs(current, None)
    ]
    return drop_privileges(role, reset_settings(config, restrictions, current)[0])


def inherited_vifs(pool: Pool, source: Vm, role: Role) -> list[Vif]:
    """Return the VIFs that a clone of `source` copies, or that a revert to `source` restores.

    A VM with a locked VIF keeps its current VIFs, because any older VIF could bypass the lock. So
    does a VM with a protected rate limit, unless `role` may lift it. Otherwise, a snapshot's VIFs
    are returned with the current protected limits, and without the settings that `role` may not
    change.
    """
    vm = current_vm(pool, source)
    if vm.ref == source.ref or has_locked_vif(pool, vm.ref):
        return vifs_of(pool, vm.ref)
    if has_limited_vif(pool, vm.ref) and not role.includes(LIMIT_ROLE):
        return vifs_of(pool, vm.ref)
    by_device = {x.config.device: x.config for x in vifs_of(pool, vm.ref)}
    saved = [
        with_changes(x, config=_with_current_limit(x.config, by_device.get(x.config.device)))
        for x in vifs_of(pool, source.ref)
    ]
    if role.includes(VIF_LOCK_ROLE):
        return saved
    current = {(x.config.device, x.config.network): x.config for x in vifs_of(pool, vm.ref)}
    return [
        with_changes(
            x,
            config=_restored_vif_config(
                x.config, current.get((x.config.device, x.config.network)), role
            ),
        )
        for x in saved
    ]


def inherited_vbd(pool: Pool, source: Vm, saved: VbdConfig, role: Role) -> VbdConfig:
    """Return a VBD of `source` for a clone or a revert, with the VM's current protected settings.

    A disk that the VM no longer has gets the protected limit of another disk, if there is one,
    unless `role` may lift it. It is never excluded from backups.
    """
    current = [x.config for x in vbds_of_vm(pool, current_vm(pool, source).ref)]
    saved = with_changes(saved, exclude_from_backups=_is_excluded_now(pool, source, saved))
    for vbd in current:
        if (vbd.userdevice, vbd.type) == (saved.userdevice, saved.type):
            return _with_current_limit(saved, vbd)
    if saved.type is not VbdType.DISK or role.includes(LIMIT_ROLE):
        return saved
    return _with_current_limit(saved, next(filter(protected_limit, current), None))


def _is_excluded_now(pool: Pool, source: Vm, saved: VbdConfig) -> bool:
    """Return whether the VM now excludes the disk that `source` has at the device of `saved`.

    The disk is identified by its VDI, because another disk may have taken its device number. The
    disk of a replica names no original, and is identified by that number.
    """
    for vbd in disks_of(pool, source):
        if vbd.config.userdevice == saved.userdevice:
            vdi = vdi_in(pool, vbd)
            return any(
                x.config.userdevice == saved.userdevice
                if source.replicates
                else x.config.VDI in {vdi.ref, vdi.snapshot_of}
                for x in disks_of(pool, current_vm(pool, source))
                if x.config.exclude_from_backups
            )
    return False


def _with_current_limit[Config: (VifConfig, VbdConfig)](
    saved: Config, current: Config | None
) -> Config:
    """Return a snapshot's device with the limit of the VM's device, if either limit is protected."""
    if current is not None and (protected_limit(saved) or protected_limit(current)):
        return with_limit_of(saved, current)
    return saved


def _restored_vif_config(old: VifConfig, current: VifConfig | None, role: Role) -> VifConfig:
    """Return a snapshot's VIF settings without the changes that `role` may not make.

    `current` is the VM's present VIF with the same device and network, if any.
    """
    if current is None and is_locked(old):
        return drop_privileges(role, old)[0]
    return drop_forbidden(role, old, current)[0]
