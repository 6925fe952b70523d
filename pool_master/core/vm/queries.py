"""Read-only API methods of the VM class."""

from typing import Any

from pool_master.core.rules.allowed.vm_operations import (
    assert_vm_operation_allowed,
    operation_error,
)
from pool_master.core.rules.calls import build_method, call
from pool_master.core.rules.capacity.placement import (
    agile_error,
    boot_error,
    config_error,
    memory_overhead,
    possible_hosts,
)
from pool_master.core.rules.hardware.virtual_hardware import has_uefi
from pool_master.core.rules.storage.disks import hosts_with_access, srs_of_vm
from pool_master.core.rules.storage.own_disks import own_disks
from pool_master.core.schema.datamodel import (
    INT,
    STRING,
    ApiMethod,
    Field,
    query,
    record_of,
    ref_to,
    set_of,
)
from pool_master.core.schema.marshal import record_builder
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, platform_has
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.sr import srs_for_new_disk
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.refs import HostRef, SrRef, VdiRef
from shared.xenapi.virtual_hardware import CURRENT_HARDWARE_VERSION, EFI_VARIABLES


@call(query, operation=VmOperation.ASSERT_OPERATION_VALID)
def assert_operation_valid(pool: Pool, self: Vm, op: VmOperation) -> None:
    """Raise an error unless this operation is allowed in the current state of the system.

    The error is the one that the operation itself would raise. The first condition that applies
    determines it:

    1. The operation is in `blocked_operations`: OPERATION_BLOCKED, with the text in the map.
    2. The power state does not allow the operation (docs/api/VM.md#operations): VM_BAD_POWER_STATE.
       Its states are in lower case, and several are joined by ", ".
    3. Other operations are in progress, and this one may not run concurrently:
       OTHER_OPERATION_IN_PROGRESS. Several operations and tasks are written as `{a,b}`.
    4. The VM is a template and the operation is not allowed on templates, or it is `destroy` or
       `migrate_send` of a default template: VM_IS_TEMPLATE.
    5. The VM is a snapshot and the operation is not allowed on snapshots: VM_IS_SNAPSHOT.
    6. `provision` of a VM that is not a template: PROVISION_ONLY_ALLOWED_ON_TEMPLATE. `revert` to a
       VM that is not a snapshot: REVERT_ONLY_ALLOWED_ON_SNAPSHOT.
    7. The VM is a control domain: OPERATION_NOT_ALLOWED.
    8. The operation is `snapshot_with_quiesce`: VM_SNAPSHOT_WITH_QUIESCE_NOT_SUPPORTED.
    9. Suspend, checkpoint or migration of a guest with PCI devices: VM_HAS_PCI_ATTACHED.
    10. Suspend, snapshot, checkpoint or migration of a VM with USB devices: VM_HAS_VUSBS.
    11. `make_into_template` of a VM with a snapshot schedule: VM_ASSIGNED_TO_SNAPSHOT_SCHEDULE.
    12. `create_vtpm` for a VM that already has a VTPM: VTPM_MAX_AMOUNT_REACHED.
    13. Memory change of a Running guest that was started with `platform:nested-virt`:
        VM_IS_USING_NESTED_VIRT.
    14. Suspend, checkpoint or migration, unless forced, of a guest that was started with
        `platform:nomigrate` or `nested-virt`: VM_IS_IMMOBILE.
    15. The operation needs the VM's host, which is lost or unreachable: HOST_OFFLINE.
    16. `pool_migrate` from a host whose hypervisor does not support migration:
        OPERATION_NOT_ALLOWED.

    While `current_operations` is not empty, a new operation is accepted only in these cases:

    - It is `power_state_reset`, `assert_operation_valid` or `update_allowed_operations`.
    - The new and the current operations are all among `clone`, `copy` and `export`, all among
      `snapshot` and `checkpoint`, or all `get_boot_record`.
    - It is `hard_shutdown`, and no `hard_shutdown`, `suspend` or `resume` is in progress.
    - It is `hard_reboot`, and no `hard_shutdown`, `hard_reboot`, `suspend` or `resume` is in
      progress.
    - The only current operation is `migrate_send`, and the new one is `metadata_export`,
      `clean_shutdown` or `clean_reboot`.
    """
    if error := operation_error(
        self,
        op,
        is_host_offline=pool.is_host_offline(self),
        cannot_migrate=pool.cannot_migrate(self),
    ):
        raise error


@call(query, returns=set_of(ref_to("host")))
def get_possible_hosts(pool: Pool, vm: Vm) -> list[HostRef]:
    """Return the list of hosts on which this VM may run.

    This is the reserved host if there is one, and otherwise every host that passes
    VM.assert_can_boot_here. The list may be empty.
    """
    return possible_hosts(pool, vm)


@call(query, returns=set_of(ref_to("SR")))
def get_possible_SRs(pool: Pool, vm: Vm) -> list[SrRef]:
    """vmpool extension: return the SRs in which this VM can use a new disk.

    The VM's host must have access to the SR. For a VM without a host, any host that can access its
    other disks suffices.
    """
    own = srs_of_vm(pool, vm.ref, with_media=False)
    found = srs_for_new_disk(pool, own)
    if vm.resident_on not in pool.hosts:
        return found
    return [sr for sr in found if vm.resident_on in hosts_with_access(pool, [*own, sr])]


@call(query, role=Role.READ_ONLY)
def assert_can_boot_here(pool: Pool, self: Vm, host: Host) -> None:
    """Returns an error if the VM could not boot on this host for some reason.

    The first condition that applies determines the error. A start makes the last check first.

    1. `VCPUs_max` or `VCPUs_at_startup` is below 1: INVALID_VALUE.
    2. `VCPUs_at_startup` exceeds `VCPUs_max`: VALUE_NOT_SUPPORTED.
    3. `memory_static_min` or `memory_dynamic_min` exceeds its `_max`, or the guest has less than
       the 2 MiB that QEMU's firmware needs: MEMORY_CONSTRAINT_VIOLATION.
    4. `actions_after_crash` is `rename_restart`: VALUE_NOT_SUPPORTED.
    5. `HVM_boot_params:firmware`, or the `platform` key `device-model`, `nic_type`, `disk_type`,
       `vga`, `videoram` or `secureboot`, has an unsupported value (docs/reference/virtual-hardware.md#device-types):
       `INVALID_VALUE [field:key, value]`. `VCPUs_max` is not a multiple of `cores-per-socket`:
       VCPU_MAX_NOT_CORES_PER_SOCKET_MULTIPLE.
    6. The host is lost or unreachable: HOST_NOT_LIVE.
    7. The host is disabled, and the VM is not already on it: HOST_EVACUATE_IN_PROGRESS during an
       evacuation, and otherwise HOST_DISABLED.
    8. `hardware_platform_version` is unknown:
       VM_HOST_INCOMPATIBLE_VIRTUAL_HARDWARE_PLATFORM_VERSION. `other_config:allowed-hosts` or a
       strict VM group excludes the host: VM_INCOMPATIBLE_WITH_THIS_HOST.
    9. An SR with one of the VM's disks or its memory image is not plugged on the host:
       VM_REQUIRES_SR.
    10. The host lacks one of the VM's networks (docs/api/network.md): VM_REQUIRES_NETWORK.
    11. The VM has a VTPM, and the host cannot run one: VM_INCOMPATIBLE_WITH_THIS_HOST. The host
        lacks one of the VM's USB or PCI devices: the errors in VUSB.create and docs/api/PCI.md.
    12. The host lacks the VM's UEFI firmware, its Secure Boot variant, or support for
        `platform:exact-hardware` (see host.adopt): VM_INCOMPATIBLE_WITH_THIS_HOST.
    13. The host has too little memory (see host.compute_free_memory): HOST_NOT_ENOUGH_FREE_MEMORY,
        in bytes.
    14. `VCPUs_max` exceeds the host's CPUs, and `platform:vcpu-unrestricted` is not set:
        HOST_NOT_ENOUGH_PCPUS.
    15. A condition of the host affects the VM
        (docs/how-to/runbook/host-degraded.md#effects-on-new-work): VM_INCOMPATIBLE_WITH_THIS_HOST.
    16. A disk is missing, busy with another operation, or in use elsewhere: VDI_MISSING,
        VDI_READONLY, OTHER_OPERATION_IN_PROGRESS or VDI_IN_USE.
    """
    if error := config_error(self) or boot_error(pool, self, host.ref):
        raise error


@call(query, role=Role.READ_ONLY)
def assert_agile(pool: Pool, self: Vm) -> None:
    """Raise an error if the VM is not agile, for example because it uses host-local storage.

    The error names what ties the VM to a subset of the hosts: HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED
    or HA_CONSTRAINT_VIOLATION_NETWORK_NOT_SHARED. A suspend image does not count.
    """
    if error := agile_error(pool, self):
        raise error


@call(query, returns=STRING)
def get_secureboot_readiness(self: Vm) -> str:
    """Return the secureboot readiness of the VM: not_supported, disabled, first_boot or ready."""
    if not has_uefi(self.config):
        return "not_supported"
    if not platform_has(self.config, "secureboot"):
        return "disabled"
    return "ready" if EFI_VARIABLES in self.config.NVRAM else "first_boot"


@call(query, returns=INT)
def compute_memory_overhead(vm: Vm) -> int:
    """Computes the virtualization memory overhead of a VM, in bytes."""
    return memory_overhead(vm)


def boot_record_method(fields: tuple[Field, ...]) -> ApiMethod:
    """Build the API method VM.get_boot_record for a VM record with these `fields`.

    That method returns the current record, but with the settings that the VM was booted with.
    """
    build = record_builder(fields)

    def get_boot_record(pool: Pool, self: Vm) -> dict[str, Any]:
        """Returns a record describing the VM's state when it last booted."""
        assert_vm_operation_allowed(self, VmOperation.GET_BOOT_RECORD)
        return build(pool, with_changes(self, config=self.booted_config or self.config))

    kind = VmOperation.GET_BOOT_RECORD
    return build_method(query, get_boot_record, operation=kind, returns=record_of("VM"))


@call(query)
def get_own_disks(pool: Pool, self: Vm) -> tuple[VdiRef, ...]:
    """vmpool extension: return the disks that a cleanup deletes together with the VM.

    Shared disks, ISOs, and disks that were added later are excluded. A VM whose `destroy` is
    blocked has none. The pool deletes these disks with a snapshot, or with a VM whose field `job`
    is set.
    """
    return tuple(disk.ref for disk in own_disks(pool, self))


@call(query, returns=STRING, role=Role.READ_ONLY)
def get_latest_hardware_version() -> str:
    """vmpool extension: return the latest `platform:hardware-version` that all machines support.

    See docs/reference/virtual-hardware.md.
    """
    return CURRENT_HARDWARE_VERSION
