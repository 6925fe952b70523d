"""Events about hosts. The rules in events.py apply."""

from msgspec import field

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.schema.event import Event
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.machine import MachineIdentity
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


class HostPropertiesChanged(Event, frozen=True, kw_only=True):
    """A host reported properties that differ from the recorded ones."""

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
    memory_overhead: int = 0
    memory_unmanaged: int = 0
    unknown_domains: tuple[str, ...] = ()
    peer_address: str = ""
    boot_id: str = ""
    boot_time_s: int = 0
    bios_strings: StringMap = field(default_factory=dict)
    free_interfaces: StringMap = field(default_factory=dict)
    machine: MachineIdentity = MachineIdentity()
    usb_devices: tuple[UsbDevice, ...] = ()
    iscsi_iqn: str = ""
    virtualization: StringMap = field(default_factory=dict)
    kernel_watchdog: StringMap = field(default_factory=dict)
    storage_directories: tuple[str, ...] = ()


class HostAgentStarted(Event, frozen=True, kw_only=True):
    """The host's agent started with this command journal and epoch (its count of starts).

    Its reports are numbered within that journal.
    """

    host: HostRef
    journal: str
    epoch: int


class HostBecameLive(Event, frozen=True, kw_only=True):
    """The host became live: it holds a lease and has reported its guests."""

    host: HostRef


class HostDeclaredDead(Event, frozen=True, kw_only=True):
    """The host was declared dead: none of the pool's guests run there, except `survivors`.

    Attributes:
        evidence: the proof that the guests have stopped, as text for users.
        silence_us: the time since the host's last lease, if the expiry of that lease is the proof.
        survivors: the VMs that are exempt from self-fencing and may still be running.
        epochs_skipped: the host epoch (`Host.lost_count`) increases by one plus this number.
    """

    host: HostRef
    evidence: str
    silence_us: int | None = None
    survivors: tuple[VmRef, ...] = ()
    epochs_skipped: int = 0


class HostFencingRequested(Event, frozen=True, kw_only=True):
    """An operator asked for the host's fencing. It gets no lease until it is dead or has booted."""

    host: HostRef


class HostFoundAfterRestore(Event, frozen=True, kw_only=True):
    """The host has had leases in records that the log has lost, and must report its guests."""

    host: HostRef


class HostConfirmedAfterRestore(Event, frozen=True, kw_only=True):
    """The host has reported all its guests since the pool was restored from a backup.

    `lost_count` is the host epoch. The host may have been declared dead more often than the backup
    records.
    """

    host: HostRef
    lost_count: int = 0


class HostEnabled(Event, frozen=True, kw_only=True):
    """The host was enabled, and accepts new VMs."""

    host: HostRef


class HostDisabled(Event, frozen=True, kw_only=True):
    """The host was disabled, and accepts no new VMs. The VMs that run there are not affected.

    With `until_boot`, the host is enabled again at its next boot.
    """

    host: HostRef
    until_boot: bool = False


class HostConditionBegan(Event, frozen=True, kw_only=True):
    """A dependency of the host's guests is impaired, or is now impaired in another way.

    The fields are those of `HostCondition`.
    """

    host: HostRef
    dependency: Dependency
    failure: Failure
    subject: str = ""
    detail: str = ""


class HostConditionEnded(Event, frozen=True, kw_only=True):
    """A dependency of the host's guests works again, or the host no longer has it."""

    host: HostRef
    dependency: Dependency
    subject: str = ""


class HostFreeMemoryReported(Event, frozen=True, kw_only=True):
    """The host reported a significant change in its free memory (bytes)."""

    host: HostRef
    memory_free: int


class HostReportsRecorded(Event, frozen=True, kw_only=True):
    """The host's reports up to `sequence` in this journal are logged. Duplicates are ignored."""

    host: HostRef
    journal: str
    sequence: int


class StaleDomainFound(Event, frozen=True, kw_only=True):
    """A host still runs or knows an outdated incarnation of a VM, and must remove that domain."""

    host: HostRef
    vm_uuid: str
    incarnation: int


class StaleDomainRemoved(Event, frozen=True, kw_only=True):
    """The host has removed the stale domain."""

    host: HostRef
    vm_uuid: str
    incarnation: int


class StaleDomainRemovalFailed(Event, frozen=True, kw_only=True):
    """The host failed to remove the stale domain.

    The command is sent again if the host's next inventory still lists the domain.
    """

    host: HostRef
    vm_uuid: str
    incarnation: int
    error_info: tuple[str, ...]
