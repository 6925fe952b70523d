"""Validating setters for VM settings that apply at the next boot, such as NVRAM.

Only NVRAM and the BIOS strings affect QEMU guests. The other values are merely stored, as
docs/api/VM.md states for each field. The checks follow XenAPI, so clients get the same errors as
from XenServer.
"""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.virtual_hardware import certificates_state
from pool_master.core.schema.datamodel import command
from pool_master.core.schema.marshal import assert_storable
from pool_master.core.state.host import Host
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import (
    DomainType,
    PowerState,
    Role,
    SecurebootCertificatesState,
    UefiMode,
    VmOperation,
)
from shared.xenapi.errors import (
    InvalidValue,
    MapDuplicateKey,
    OperationNotAllowed,
    ValueNotSupported,
    VmBadPowerState,
    VmBiosStringsAlreadySet,
)
from shared.xenapi.virtual_hardware import (
    BIOS_STRING,
    BIOS_STRING_CHARACTERS_MAX,
    BIOS_STRINGS,
    EFI_VARIABLES,
    GENERIC_BIOS_STRINGS,
    UPDATE_CERTIFICATES,
)

NVRAM: Final = "NVRAM"
# The maximum length of a BIOS string. Firmware supports only ASCII.


_NVRAM_OPTIONS: Final[dict[str, Any]] = {
    "role": Role.VM_ADMIN,
    "waits": True,
    "operation": VmOperation.CHANGING_NVRAM,
}


@call(command, **_NVRAM_OPTIONS)
def set_NVRAM(self: Vm, value: dict[str, str]) -> list[ev.Event]:
    """Set the NVRAM of a Halted VM."""
    assert_vm_operation_allowed(self, VmOperation.CHANGING_NVRAM)
    return [_set(self, NVRAM, value)]


@call(command, **_NVRAM_OPTIONS)
def add_to_NVRAM(self: Vm, key: str, value: str) -> list[ev.Event]:
    """Add the given key-value pair to the NVRAM of a Halted VM.

    As for every add_to method, an existing key is an error, regardless of its value.
    """
    assert_vm_operation_allowed(self, VmOperation.CHANGING_NVRAM)
    if key in self.config.NVRAM:
        raise MapDuplicateKey("VM", NVRAM, self.ref, key)
    values = {**self.config.NVRAM, key: value}
    assert_storable(values, NVRAM)
    return [_set(self, NVRAM, values)]


@call(command, **_NVRAM_OPTIONS)
def remove_from_NVRAM(self: Vm, key: str) -> list[ev.Event]:
    """Remove the given key and its value from the NVRAM of a Halted VM.

    As for every remove_from method, a missing key is not an error.
    """
    assert_vm_operation_allowed(self, VmOperation.CHANGING_NVRAM)
    remaining = {name: value for name, value in self.config.NVRAM.items() if name != key}
    has_copy = key == EFI_VARIABLES and self.unreported_incarnation
    return [_set(self, NVRAM, remaining)] if has_copy or key in self.config.NVRAM else []


@call(command, **_NVRAM_OPTIONS)
def set_uefi_mode(self: Vm, mode: UefiMode) -> list[ev.Event]:
    """Set the UEFI mode of a Halted VM.

    User mode resets the UEFI variables, so the VM starts with Microsoft's keys and without boot
    entries. Setup mode, which has no keys, is not supported (VALUE_NOT_SUPPORTED).
    """
    if mode is UefiMode.SETUP:
        raise ValueNotSupported(
            "mode",
            mode,
            "setup mode is not supported; a VM either has the Secure Boot keys or boots "
            "without Secure Boot",
        )
    return remove_from_NVRAM(self, EFI_VARIABLES)


@call(command, role=Role.VM_ADMIN)
def update_secureboot_certificates_on_boot(self: Vm, mark: bool) -> list[ev.Event]:
    """Schedule or cancel the update of the VM's Secure Boot certificates at its next start.

    The VM can be in any power state. If secureboot_certificates_state is `ok`, the call fails with
    OPERATION_NOT_ALLOWED. After the update, BitLocker may ask for its recovery key. The request is
    stored in `NVRAM:update-certificates-on-boot`. The update only adds certificates, and never
    replaces the platform key (docs/how-to/uefi.md#update-secure-boot-certificates).
    """
    if certificates_state(self.config) is SecurebootCertificatesState.OK:
        raise OperationNotAllowed(
            f"no Secure Boot certificate update is available for {self.config.name_label}: the VM "
            "has the current certificates, a custom platform key, or no Secure Boot keys"
        )
    key = UPDATE_CERTIFICATES
    if mark == (key in self.config.NVRAM):
        return []
    if mark:
        return [ev.MapKeySet(object_class="VM", ref=self.ref, field=NVRAM, key=key, value="true")]
    return [ev.MapKeyRemoved(object_class="VM", ref=self.ref, field=NVRAM, key=key)]


@call(command, role=Role.VM_ADMIN)
def set_bios_strings(self: Vm, value: dict[str, str]) -> list[ev.Event]:
    """Set the SMBIOS strings that the guest sees from its next start. They can be set once."""
    for key, text in value.items():
        if key not in BIOS_STRINGS or not BIOS_STRING.fullmatch(text):
            raise InvalidValue(key, text[:BIOS_STRING_CHARACTERS_MAX])
    return _with_bios_strings(self, value)


@call(command, role=Role.VM_ADMIN)
def copy_bios_strings(vm: Vm, host: Host) -> list[ev.Event]:
    """Copy the BIOS strings from the given host to the given VM. They can be set once.

    Vendors' Windows installers require these strings.
    """
    known = {key: host.bios_strings.get(key, "") for key in BIOS_STRINGS}
    return _with_bios_strings(
        vm, {key: text for key, text in known.items() if BIOS_STRING.fullmatch(text)}
    )


def _with_bios_strings(vm: Vm, value: dict[str, str]) -> list[ev.Event]:
    if vm.config.bios_strings:
        raise VmBiosStringsAlreadySet()
    return [_set(vm, "bios_strings", {**GENERIC_BIOS_STRINGS, **value})]


@call(command, role=Role.VM_ADMIN)
def set_HVM_boot_policy(self: Vm, value: str) -> list[ev.Event]:
    """Set the HVM_boot_policy. Deprecated in favor of set_domain_type.

    The VM can be in any power state.
    """
    return [_set(self, "HVM_boot_policy", value)]


@call(command, role=Role.VM_ADMIN)
def set_domain_type(self: Vm, value: DomainType) -> list[ev.Event]:
    """Set the domain_type.

    The VM can be in any power state. The value is only stored, and `HVM_boot_policy` does not
    change.
    """
    return [_set(self, "domain_type", value)]


@call(command, role=Role.VM_ADMIN)
def set_has_vendor_device(self: Vm, value: bool) -> list[ev.Event]:
    """Set whether Windows in the VM may search for drivers automatically.

    The VM must be Halted.
    """
    if self.power_state is not PowerState.HALTED:
        raise VmBadPowerState(self.ref, expected=(PowerState.HALTED,), actual=self.power_state)
    return [_set(self, "has_vendor_device", value)]


@call(command, role=Role.VM_POWER_ADMIN, waits=True, operation=VmOperation.CHANGING_SHADOW_MEMORY)
def set_HVM_shadow_multiplier(self: Vm, value: float) -> list[ev.Event]:
    """Set the shadow memory multiplier (at least 1) of a Halted VM.

    A lower value is INVALID_VALUE. Neither VM.create nor a start checks the multiplier.
    """
    assert_vm_operation_allowed(self, VmOperation.CHANGING_SHADOW_MEMORY)
    if not value >= 1.0:
        raise InvalidValue("HVM_shadow_multiplier", value)
    return [_set(self, "HVM_shadow_multiplier", value)]


def _set(vm: Vm, field: str, value: Any) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=vm.ref, field=field, value=value)
