"""PCI passthrough: the fields and methods of PCI and PCI_group, and the hosts' reports."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Annotated, Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log import pci_events as pev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.pci import obstacle_error, present_functions, requested_groups
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.schema.datamodel import (
    Field,
    command,
    derived,
    fields_of,
    inert,
    query,
    record_of,
)
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pci import Pci, PciGroup, PciGroupConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.hardware.pci import PCI_DEVICES_MAX, PciDevice
from shared.settings.definitions import PCI_GROUPS
from shared.xenapi.enums import PciDom0Access, Role
from shared.xenapi.errors import OperationNotAllowed, PciDeviceInUse, PciDeviceMissing
from shared.xenapi.refs import NULL_PCI_GROUP, HostRef, PciGroupRef, derive, derive_ref, is_null


def _reported(name: str, attribute: str, doc: str, annotation: Any = str) -> Field:
    read = attrgetter(attribute)
    return derived(name, annotation, doc, lambda _pool, pci: read(pci.device))


PCI_FIELDS: Final[tuple[Field, ...]] = (
    *fields_of(Pci),
    _reported("pci_id", "address", "the address on the host, such as 0000:03:00.0"),
    _reported("class_id", "class_id", "the class and subclass, in hexadecimal"),
    _reported("class_name", "class_name", "the name of the class"),
    _reported("vendor_id", "vendor_id", "the vendor's ID, in hexadecimal"),
    _reported("vendor_name", "vendor", "the name of the vendor"),
    _reported("device_id", "device_id", "the model's ID, in hexadecimal"),
    _reported("device_name", "product", "the name of the model"),
    _reported("driver_name", "driver", "the host's driver; vfio-pci while a guest has the device"),
    _reported(
        "serial", "serial", "vmpool extension: a disk's serial number or a NIC's MAC address"
    ),
    _reported("iommu_group", "iommu_group", "vmpool extension: the IOMMU group, or -1", int),
    _reported(
        "physical_function_id",
        "physical_function",
        "vmpool extension: for an SR-IOV virtual function, the address of its physical function",
    ),
    derived(
        "obstacle",
        str,
        "vmpool extension: why the host cannot pass the device through, such as no_iommu or "
        "file_system; empty if it can",
        lambda _pool, pci: str(pci.device.obstacle or ""),
    ),
    _reported(
        "obstacle_address",
        "obstacle_address",
        "vmpool extension: the function that causes the obstacle: this one or a dependency",
    ),
    _reported(
        "obstacle_user",
        "obstacle_user",
        "vmpool extension: the disk, interface, watchdog or domain that causes the obstacle",
    ),
    inert("subsystem_vendor_name", str, ""),
    inert("subsystem_device_name", str, ""),
)


def decide_pci_devices(pool: Pool, host: HostRef, devices: Sequence[PciDevice]) -> list[ev.Event]:
    """Return the event for the differences between a host's inventory and its PCI records."""
    known = {address: pci.device for address, pci in present_functions(pool, host).items()}
    reported = {device.address: device for device in devices[:PCI_DEVICES_MAX]}
    changed = tuple(x for x in reported.values() if _differs(x, known.get(x.address)))
    removed = tuple(address for address in known if address not in reported)
    event = pev.HostPciDevicesChanged(host=host, changed=changed, removed=removed)
    return [event] if changed or removed else []


def _differs(device: PciDevice, known: PciDevice | None) -> bool:
    """Return whether a report is news. The absence of a known serial number is not."""
    if known is None or device.serial or not known.serial:
        return device != known
    return with_changes(device, serial=known.serial) != known


def _with_dependencies(pool: Pool, pci: Pci) -> list[Pci]:
    return [pci, *(pool.pcis[ref] for ref in pci.dependencies)]


def _set_passthrough(functions: list[Pci], *, is_enabled: bool) -> list[ev.Event]:
    return [
        pev.PciPassthroughSet(
            pci=x.ref, host=x.host, address=x.device.address, is_enabled=is_enabled
        )
        for x in functions
        if x.passthrough_enabled != is_enabled
    ]


def _disabled() -> PciDom0Access:
    return PciDom0Access.DISABLED


def _enabled() -> PciDom0Access:
    return PciDom0Access.ENABLED


@call(command, of="PCI", role=Role.POOL_OPERATOR, result=_disabled)
def disable_dom0_access(pool: Pool, self: Pci) -> list[ev.Event]:
    """Release the device and its dependencies for guests. The host needs no reboot.

    The host keeps the device until a VM starts with it. The release does not extend to other
    hardware that later appears at the same address.
    """
    if not self.is_present:
        raise PciDeviceMissing(
            self.device.address, f"{self.device.vendor_id}:{self.device.device_id}"
        )
    if error := obstacle_error(self):
        raise error
    return _set_passthrough(_with_dependencies(pool, self), is_enabled=True)


@call(command, of="PCI", role=Role.POOL_OPERATOR, result=_enabled)
def enable_dom0_access(pool: Pool, self: Pci) -> list[ev.Event]:
    """Withdraw the release of the device and its dependencies. No VM may have the device.

    The record of a missing device is deleted.
    """
    functions = _with_dependencies(pool, self)
    for pci in functions:
        for vm in pci.attached_VMs:
            raise PciDeviceInUse(pci.device.address, vm)
    return _set_passthrough(functions, is_enabled=False)


@call(query, of="PCI")
def get_dom0_access_status(self: Pci) -> PciDom0Access:
    """Return "disabled" if the device is released for guests, and otherwise "enabled"."""
    return _disabled() if self.passthrough_enabled else _enabled()


@call(command, of="PCI", role=Role.POOL_OPERATOR)
def set_PCI_group(pool: Pool, self: Pci, value: PciGroupRef) -> list[ev.Event]:
    """vmpool extension: move the device and its dependencies into a group, or with NULL out of it.

    VMs get the device only while it is also released. A VM that has the device keeps it.
    """
    group = (
        NULL_PCI_GROUP if is_null(value) else lookup_record(pool.pci_groups, "PCI_group", value).ref
    )
    return [
        ev.FieldSet(object_class="PCI", ref=pci.ref, field="PCI_group", value=group)
        for pci in _with_dependencies(pool, self)
        if pci.PCI_group != group
    ]


def created_pci_group(context: Context) -> PciGroupRef:
    """Return the reference of the group that this command creates."""
    return PciGroupRef(derive_ref(context.command_id, "PCI_group"))


@call(command, of="PCI_group", role=Role.POOL_OPERATOR, result=created_pci_group)
def create(
    pool: Pool, context: Context, args: Annotated[PciGroupConfig, record_of("PCI_group")]
) -> list[ev.Event]:
    """Create an empty group of equivalent PCI devices, and return its handle.

    PCI.set_PCI_group adds a device. A VM requests one with the group's UUID in
    other_config:pci-groups.
    """
    if created_pci_group(context) in pool.pci_groups:
        return []
    uuid = derive(context.command_id, "PCI_group")
    return [pev.PciGroupCreated(group=created_pci_group(context), uuid=uuid, config=args)]


@call(command, of="PCI_group", role=Role.POOL_OPERATOR)
def destroy(pool: Pool, self: PciGroup) -> list[ev.Event]:
    """Destroy a PCI group that no VM or template requests. Its devices stay released."""
    for vm in vms_where(pool, _requests_groups):
        if self.uuid in requested_groups(vm.config):
            raise OperationNotAllowed(
                f"{vm.config.name_label} requests a device of {self.config.name_label}; remove the "
                f"group from its other_config:{PCI_GROUPS.key} first"
            )
    return [pev.PciGroupDestroyed(group=self.ref)]


def _requests_groups(vm: Vm) -> bool:
    return not vm.is_a_snapshot and bool(requested_groups(vm.config))
