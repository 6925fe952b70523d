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
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.refs import HostRef, VdiRef
from shared.xenapi.virtual_hardware import CURRENT_HARDWARE_VERSION, EFI_VARIABLES


@call(query, operation=VmOperation.ASSERT_OPERATION_VALID)
def assert_operation_valid(pool: Pool, self: Vm, op: VmOperation) -> None:
    """Raise an error unless this operation is allowed in the current state of the system.

    XenAPI reference 1.1: the error is the one that the operation itself would raise.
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
    """Return the list of hosts on which this VM may run. XenAPI reference 1.1."""
    return possible_hosts(pool, vm)


@call(query, role=Role.READ_ONLY)
def assert_can_boot_here(pool: Pool, self: Vm, host: Host) -> None:
    """Returns an error if the VM could not boot on this host for some reason. XenAPI reference 1.6."""
    if error := config_error(self) or boot_error(pool, self, host.ref):
        raise error


@call(query, role=Role.READ_ONLY)
def assert_agile(pool: Pool, self: Vm) -> None:
    """Raise an error if the VM is not agile, for example because it uses host-local storage."""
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
    blocked has none.
    """
    return tuple(disk.ref for disk in own_disks(pool, self))


@call(query, returns=STRING, role=Role.READ_ONLY)
def get_latest_hardware_version() -> str:
    """vmpool extension: return the latest `platform:hardware-version` that all machines support."""
    return CURRENT_HARDWARE_VERSION
