"""The records for PCI passthrough: PCI and PCI_group.

A PCI record stands for one function of one piece of hardware. Different hardware at the same
address gets a new record. The record of a missing function is retained while it is released.
"""

from typing import Annotated

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, StringMap, runtime, rw
from shared.hardware.pci import PciDevice
from shared.xenapi.refs import (
    NULL_PCI_GROUP,
    HostRef,
    PciGroupRef,
    PciRef,
    VmRef,
)


class Pci(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """PCI: a PCI function of a host. `device` is its last report, with the last known serial."""

    ref: PciRef
    device: PciDevice
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    host: Annotated[HostRef, runtime("the host that has the device")]
    dependencies: Annotated[
        tuple[PciRef, ...], runtime("the other functions that go to a guest with this one")
    ] = ()
    is_present: Annotated[
        bool, runtime("vmpool extension: whether the host reports the device")
    ] = True
    passthrough_enabled: Annotated[
        bool, runtime("vmpool extension: whether the device is released for guests")
    ] = False
    PCI_group: Annotated[PciGroupRef, runtime("vmpool extension: the device's group, or NULL")] = (
        NULL_PCI_GROUP
    )
    attached_VMs: Annotated[
        tuple[VmRef, ...], runtime("the VM that has the device or is starting with it, if any")
    ] = ()
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class PciGroupConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The user's settings of a PCI group."""

    name_label: Annotated[str, rw("a human-readable name")] = ""
    name_description: Annotated[str, rw("a notes field")] = ""


class PciGroup(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """PCI_group: equivalent PCI devices, of which a VM can use any."""

    ref: PciGroupRef
    config: PciGroupConfig
    uuid: Annotated[str, runtime("unique identifier/object reference")]


class PciClaim(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A PCI device that the pool has chosen for a boot of a VM.

    Attributes:
        request: the entry of the VM's settings that the device satisfies: an address, or the UUID
            of a group.
        number: selects the device's address in the guest (`PciAssignment.number`).
        device: the function at the requested address, or for a group the first function.
        functions: all functions of the device, in the order of their addresses.
    """

    request: str
    number: int
    host: HostRef
    device: PciDevice
    functions: tuple[PciRef, ...]
