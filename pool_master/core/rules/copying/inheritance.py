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
from pool_master.core.rules.networks.vifs import VIF_LOCK_ROLE, has_locked_vif, is_locked, vifs_of
from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.state.network import Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import Role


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

    A VM with a locked VIF keeps its current VIFs, because any older VIF could bypass the lock.
    Otherwise, a snapshot's VIFs are returned without the settings that `role` may not change.
    """
    vm = current_vm(pool, source)
    if vm.ref == source.ref or has_locked_vif(pool, vm.ref):
        return vifs_of(pool, vm.ref)
    if role.includes(VIF_LOCK_ROLE):
        return vifs_of(pool, source.ref)
    current = {(x.config.device, x.config.network): x.config for x in vifs_of(pool, vm.ref)}
    return [
        with_changes(
            x,
            config=_restored_vif_config(
                x.config, current.get((x.config.device, x.config.network)), role
            ),
        )
        for x in vifs_of(pool, source.ref)
    ]


def _restored_vif_config(old: VifConfig, current: VifConfig | None, role: Role) -> VifConfig:
    """Return a snapshot's VIF settings without the changes that `role` may not make.

    `current` is the VM's present VIF with the same device and network, if any.
    """
    if current is None and is_locked(old):
        return drop_privileges(role, old)[0]
    return drop_forbidden(role, old, current)[0]
