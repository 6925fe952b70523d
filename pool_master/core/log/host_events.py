"""Events of hosts, under the rules of events.py."""

from msgspec import field

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.schema.event import Event
from shared.protocol.machine import Machine
from shared.protocol.usb import UsbDevice
from shared.xenapi.refs import HostRef, VmRef


class HostJoined(Event, frozen=True, kw_only=True):
    """A host joined the pool; its agent's reports are accepted from now on."""

    host: HostRef
    uuid: str
    name_label: str
    hostname: str = ""
    address: str = ""


class HostForgotten(Event, frozen=True, kw_only=True):
    """A host was removed from the pool."""

    host: HostRef


class HostDescribed(Event, frozen=True, kw_only=True):
    """A host reported its properties, and they differ from those known."""

    host: HostRef
    hostname: str
    address: str
    hypervisor: str
    migrate_uri: str
    memory_total: int
    memory_free: int
    cpu_count: int
    cpu_info: StringMap
    software_version: StringMap
    capabilities: tuple[str, ...]
    unknown_domains: tuple[str, ...] = ()
    peer_address: str = ""
    boot_id: str = ""
    boot_time_s: int = 0
    bios_strings: StringMap = field(default_factory=dict)
    free_interfaces: StringMap = field(default_factory=dict)
    machine: Machine = Machine()
    usb_devices: tuple[UsbDevice, ...] = ()


class HostAgentStarted(Event, frozen=True, kw_only=True):
    """The host's agent started with this journal and epoch; its reports are counted from there."""

    host: HostRef
    journal: str
    epoch: int


class HostCameAlive(Event, frozen=True, kw_only=True):
    """The host is live: it holds a lease and has reported what runs on it."""

    host: HostRef


class HostLost(Event, frozen=True, kw_only=True):
    """The host is declared lost: none of the pool's guests run there any more. `evidence` is the proof of that.

    `survivors` are exceptions: they are not bound to the host's lease, and may run on.
    The host's epoch grows by one, and by `epochs_skipped`.
    """

    host: HostRef
    evidence: str
    survivors: tuple[VmRef, ...] = ()
    epochs_skipped: int = 0


class HostConfirmed(Event, frozen=True, kw_only=True):
    """The host has reported all that it runs since the pool was restored from a backup.

    `lost_count` is how often it knows to have been declared lost, which may be more often than the backup knows.
    """

    host: HostRef
    lost_count: int = 0


class HostEnabled(Event, frozen=True, kw_only=True):
    """The host accepts new VMs."""

    host: HostRef


class HostDisabled(Event, frozen=True, kw_only=True):
    """The host accepts no new VMs; those that run there stay. `until_boot`: it is enabled at its next boot."""

    host: HostRef
    until_boot: bool = False


class HostMemorySeen(Event, frozen=True, kw_only=True):
    """The host has this much free memory (bytes), which differs much from the last value."""

    host: HostRef
    memory_free: int


class HostReportsSeen(Event, frozen=True, kw_only=True):
    """The host's reports up to this one are in the log; repeated ones are ignored."""

    host: HostRef
    journal: str
    sequence: int


class StaleDomainFound(Event, frozen=True, kw_only=True):
    """A host runs, or still knows, an outdated incarnation, which it must remove."""

    host: HostRef
    vm_uuid: str
    incarnation: int


class StaleDomainDropped(Event, frozen=True, kw_only=True):
    """The host has removed it."""

    host: HostRef
    vm_uuid: str
    incarnation: int


class StaleDomainKept(Event, frozen=True, kw_only=True):
    """The host could not remove it; if its next inventory still lists it, the command is sent again."""

    host: HostRef
    vm_uuid: str
    incarnation: int
    error_info: tuple[str, ...]
