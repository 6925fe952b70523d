"""Events about PCI devices and their groups. The rules in events.py apply.

The devices that a VM gets are in `OperationAccepted`.
"""

from pool_master.core.schema.event import Event
from pool_master.core.state.pci import PciGroupConfig
from shared.hardware.pci import PciDevice
from shared.xenapi.refs import HostRef, PciGroupRef, PciRef


class HostPciDevicesChanged(Event, frozen=True, kw_only=True):
    """A host reported new or changed PCI functions, or none at the addresses in `removed`."""

    host: HostRef
    changed: tuple[PciDevice, ...] = ()
    removed: tuple[str, ...] = ()


class PciPassthroughSet(Event, frozen=True, kw_only=True):
    """The PCI function at this address of the host was released for guests, or is no longer."""

    pci: PciRef
    host: HostRef
    address: str
    is_enabled: bool


class PciGroupCreated(Event, frozen=True, kw_only=True):
    """A group of equivalent PCI devices was created."""

    group: PciGroupRef
    uuid: str
    config: PciGroupConfig


class PciGroupDestroyed(Event, frozen=True, kw_only=True):
    """The PCI group was destroyed; its devices are no longer in any group."""

    group: PciGroupRef
