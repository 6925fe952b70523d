"""The protocol between masters and hosts: commands, reports and leases.

The two sides share nothing but this protocol (I22). A command is an instruction to a host, with all
decisions already made. A report describes what a host has observed, and only the leader turns it
into events.

Every command carries its leader's term, the VM and the VM's incarnation. A host ignores a command
that is older than the newest it knows, which protects it from deposed leaders and delayed messages.

Sizes are in bytes, and times are in seconds unless the name says otherwise.
"""

from enum import StrEnum
from typing import ClassVar, Final

from msgspec import Struct, field

from shared.hardware.host_conditions import HostCondition
from shared.hardware.pci import PciAssignment, PciDevice
from shared.hardware.rtc import RtcOffsetSeen as RtcOffsetSeen
from shared.limits.quotas import POOL
from shared.protocol.action import Action
from shared.protocol.cleanups import CleanupChanged as CleanupChanged
from shared.protocol.devices import AttachDisk as AttachDisk
from shared.protocol.devices import AttachedDisk as AttachedDisk
from shared.protocol.devices import AttachNic as AttachNic
from shared.protocol.devices import ChangeMedium as ChangeMedium
from shared.protocol.devices import ConnectNetwork as ConnectNetwork
from shared.protocol.devices import DetachDisk as DetachDisk
from shared.protocol.devices import DetachNic as DetachNic
from shared.protocol.devices import DeviceChange as DeviceChange
from shared.protocol.devices import DeviceLimits
from shared.protocol.devices import DisconnectNetwork as DisconnectNetwork
from shared.protocol.devices import HostNetwork as HostNetwork
from shared.protocol.devices import NicConfig as NicConfig
from shared.protocol.devices import SetDeviceLimits as SetDeviceLimits
from shared.protocol.fencing_exemptions import NONE_UNBOUND, UnboundGuests
from shared.protocol.firmware import EfiVariablesChanged as EfiVariablesChanged
from shared.protocol.firmware import UefiConfig as UefiConfig
from shared.protocol.guest import GuestChanged as GuestChanged
from shared.protocol.guest import GuestInfo as GuestInfo
from shared.protocol.guest import GuestLoad as GuestLoad
from shared.protocol.guest import GuestsThawed as GuestsThawed
from shared.protocol.guest import StorageStalled as StorageStalled
from shared.protocol.guest_networks import AdoptConnections, PolicyRequest
from shared.protocol.hotplug import GrowDomain as GrowDomain
from shared.protocol.log_mark import LogMark
from shared.protocol.machine import MachineIdentity
from shared.protocol.memory_images import CommitResume as CommitResume
from shared.protocol.memory_images import DiscardImage as DiscardImage
from shared.protocol.memory_images import DumpDomain as DumpDomain
from shared.protocol.memory_images import ResumeDomain as ResumeDomain
from shared.protocol.memory_images import SuspendDomain as SuspendDomain
from shared.protocol.memory_images import image_name as image_name
from shared.protocol.migration import CommitMigration as CommitMigration
from shared.protocol.migration import IncomingVmPermit as IncomingVmPermit
from shared.protocol.migration import MigrateDomain as MigrateDomain
from shared.protocol.migration import MigrationProgress as MigrationProgress
from shared.protocol.migration import MoveDisk as MoveDisk
from shared.protocol.power import MachineStopping as MachineStopping
from shared.protocol.power import StopMachine as StopMachine
from shared.protocol.sr_access import SrRequest
from shared.protocol.sr_generations import ExpectedGeneration, GenerationRequest
from shared.protocol.storage import (
    ConfiguredStorage,
    DiskConfig,
    DiskSpec,
    StorageAction,
    StorageConfig,
    StorageObservation,
)
from shared.protocol.storage import DirectoryUsage as DirectoryUsage
from shared.protocol.storage import SpaceExhausted as SpaceExhausted
from shared.protocol.usb import DetachUsb as DetachUsb
from shared.protocol.usb import UsbDevice as UsbDevice
from shared.protocol.vtpm import VTPM_STATE as VTPM_STATE
from shared.protocol.vtpm import DiscardVtpm as DiscardVtpm
from shared.protocol.vtpm import StoreIncomingVtpm as StoreIncomingVtpm
from shared.storage.luns import LunPath
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit, VmTrigger


class DomainState(StrEnum):
    """The state of a domain, as the hypervisor reports it."""

    RUNNING = "running"
    PAUSED = "paused"
    SHUTOFF = "shutoff"
    CRASHED = "crashed"


class DomainChange(StrEnum):
    """The kind of a domain state change that no command caused."""

    STARTED = "started"
    POWERED_OFF = "powered_off"
    REBOOTED = "rebooted"
    CRASHED = "crashed"
    DESTROYED = "destroyed"
    PAUSED = "paused"
    RESUMED = "resumed"
    MIGRATED_IN = "migrated_in"
    MIGRATED_OUT = "migrated_out"
    FENCED = "fenced"


class GuestCpu(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A guest CPU in libvirt's terms: a model, with required (`has`) and disabled features."""

    model: str
    has: tuple[str, ...] = ()
    lacks: tuple[str, ...] = ()


class DomainConfig(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Everything that a host needs to create the domain for one incarnation of a VM.

    Attributes:
        memory_static_max: The guest's maximum memory.
        memory_target: The memory with which the guest starts.
        memory_limit: The memory to which DIMMs can grow the guest, or 0 for no DIMM slots.
        vcpus_limit: The number of VCPUs to which the guest can grow, or 0 for `vcpus_max`.
        vcpus_params: The scheduler parameters weight, cap and mask.
        kernel: The kernel for a direct boot. Without one, the firmware boots.
        boot_order: As in XenAPI's HVM_boot_params: c is disk, d is CD and n is network.
        bios_strings: The SMBIOS strings.
        uefi: The UEFI configuration, or None for BIOS firmware.
        machine_version: The version of QEMU's machine type, such as 7.2, or "" for the host's
            newest.
        cpu: The guest CPU, or None for the host's CPU.
        hyperv: The Hyper-V enlightenments that all hosts offer, or None if they are unknown.
        generation: The VM generation ID, a UUID by which the guest detects a rollback.
        adopts: An existing domain, running or not, becomes the VM's domain unchanged.
        boot_images: The temporary overlays that are recreated for this domain.
        usb_devices, pci_devices: The host's devices to pass through.
        addresses: The addresses that the devices should have (hardware/device_addresses.py).
        limits: The rate limits of the NICs and drives that have one.
        vm_ref: The VM's reference, which owns its console log.
        vtpm_storage: The SR that holds the TPM state, if any (vtpm.py).
        has_vtpm_state: The TPM has had state, so that the start fails if no copy is found.
        vtpm_incarnation_min: The start also fails if the copy is from before this incarnation.
        boot_disks: The positions of the disks, without CD drives, that are tried first.
        drive_numbers: For an adopted VM, the `userdevice` of each drive by its name.
    """

    vm_uuid: str
    name_label: str
    incarnation: int
    memory_static_max: int
    memory_target: int
    vcpus_max: int
    vcpus_at_startup: int
    memory_limit: int = 0
    vcpus_limit: int = 0
    vcpus_params: dict[str, str] = field(default_factory=dict)
    kernel: str = ""
    ramdisk: str = ""
    kernel_args: str = ""
    bootloader: str = ""
    bootloader_args: str = ""
    boot_order: str = "cd"
    actions_after_shutdown: OnNormalExit = OnNormalExit.DESTROY
    actions_after_reboot: OnNormalExit = OnNormalExit.RESTART
    actions_after_crash: OnCrashBehaviour = OnCrashBehaviour.DESTROY
    platform: dict[str, str] = field(default_factory=dict)
    bios_strings: dict[str, str] = field(default_factory=dict)
    disks: tuple[DiskConfig, ...] = ()
    nics: tuple[NicConfig, ...] = ()
    has_vtpm: bool = False
    uefi: UefiConfig | None = None
    machine_version: str = ""
    cpu: GuestCpu | None = None
    hyperv: tuple[str, ...] | None = None
    generation: str = ""
    adopts: bool = False
    boot_images: tuple[DiskSpec, ...] = ()
    usb_devices: tuple[UsbDevice, ...] = ()
    pci_devices: tuple[PciAssignment, ...] = ()
    addresses: dict[str, str] = field(default_factory=dict)
    limits: DeviceLimits = field(default_factory=dict)
    vm_ref: str = ""
    vtpm_storage: StorageConfig | None = None
    has_vtpm_state: bool = False
    vtpm_incarnation_min: int = 0
    boot_disks: tuple[int, ...] = ()
    drive_numbers: dict[str, int] = field(default_factory=dict)


class StartDomain(Action, frozen=True, kw_only=True):
    """Create the domain, and run it or leave it paused."""

    starts_guest: ClassVar[bool] = True
    needs_lease: ClassVar[bool] = True

    config: DomainConfig
    start_paused: bool = False


class PauseDomain(Action, frozen=True, kw_only=True):
    """Stop the domain's VCPUs."""


class UnpauseDomain(Action, frozen=True, kw_only=True):
    """Resume the domain's VCPUs."""

    needs_lease: ClassVar[bool] = True


class ShutdownDomain(Action, frozen=True, kw_only=True):
    """Shut the guest down cleanly, or fail with VM_SHUTDOWN_TIMEOUT after `timeout_s`."""

    waits_for_guest: ClassVar[bool] = True

    timeout_s: float


class DestroyDomain(Action, frozen=True, kw_only=True):
    """Stop the domain immediately; succeeds if it does not exist."""

    ends_guest: ClassVar[bool] = True


class KillDomainWithoutPaths(Action, frozen=True, kw_only=True):
    """Kill the guest, unless the host has a path to the LUN of one of these SRs.

    A success confirms that the guest can never execute again, even if its process cannot exit yet.
    The result has an observation if the domain could not be removed.

    See docs/design/leases-and-fencing.md#a-live-host-loses-its-storage.
    """

    ends_guest: ClassVar[bool] = True

    sr_uuids: tuple[str, ...]


class ForgetDomain(Action, frozen=True, kw_only=True):
    """Destroy and undefine the domain of a stale incarnation.

    This is the only command that removes a guest outside an operation. It also deletes the memory
    image in the host's image directory, unless `keeps_image` is set because the guest may need it
    on another host.
    """

    ends_guest: ClassVar[bool] = True

    keeps_image: bool = False


class RestartDomain(Action, frozen=True, kw_only=True):
    """Stop the domain of an older incarnation, and start the one in `config`.

    With `clean`, ask the guest to shut down first, and fail with VM_SHUTDOWN_TIMEOUT after
    `timeout_s`.
    """

    starts_guest: ClassVar[bool] = True
    needs_lease: ClassVar[bool] = True

    config: DomainConfig
    clean: bool
    timeout_s: float

    @property
    def waits_for_guest(self) -> bool:
        """Whether the restart waits for a clean shutdown of the guest."""
        return self.clean


class CancelCommand(Action, frozen=True, kw_only=True):
    """Stop waiting for the command `cancelled_command_id`, if it is still waiting."""

    cancelled_command_id: str


class FailCommand(Action, frozen=True, kw_only=True):
    """Fail without changing anything, and report the domain's current state.

    The master sends this when an internal error, given in `reason`, prevents it from building the
    real action. If the host has already executed the command, it repeats its earlier result.
    """

    reason: str


class SetDomainVcpus(Action, frozen=True, kw_only=True):
    """Set the number of VCPUs of the running domain."""

    vcpus: int


class SetDomainMemory(Action, frozen=True, kw_only=True):
    """Set the balloon target of the running guest, in bytes.

    If `is_awaited` is False, the command does not wait for the guest to reach the target.
    """

    target: int
    is_awaited: bool = True


class SetDomainScheduler(Action, frozen=True, kw_only=True):
    """Apply VCPUs_params (weight, cap, mask) to the running domain; missing ones are not changed."""

    params: dict[str, str]


class SendSysrq(Action, frozen=True, kw_only=True):
    """Send Alt, SysRq and this key to the guest's keyboard."""

    key: str


class SendTrigger(Action, frozen=True, kw_only=True):
    """Send a hardware signal such as a reset or NMI; see XenAPI's VM.send_trigger."""

    trigger: VmTrigger


DomainTuning = SetDomainVcpus | SetDomainMemory | SetDomainScheduler | SetDeviceLimits | GrowDomain
DomainSignal = SendSysrq | SendTrigger

HostAction = (
    StartDomain
    | PauseDomain
    | UnpauseDomain
    | ShutdownDomain
    | DestroyDomain
    | KillDomainWithoutPaths
    | RestartDomain
    | MigrateDomain
    | MoveDisk
    | CommitMigration
    | ForgetDomain
    | CancelCommand
    | FailCommand
    | DomainTuning
    | DomainSignal
    | DeviceChange
    | SuspendDomain
    | ResumeDomain
    | CommitResume
    | DiscardImage
    | DiscardVtpm
    | StoreIncomingVtpm
    | DumpDomain
    | StorageAction
    | ConnectNetwork
    | DisconnectNetwork
    | StopMachine
)


class HostCommand(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A command from the leader to one host.

    Attributes:
        command_id: Derived from the task and its step, so it is the same for every delivery and
            under every leader.
        host_epoch: The number of times that the host has been declared dead. The host must not
            execute a command from an earlier epoch.
        owner: The user against whose quota the host counts the command (quotas.py).
        generations: The host must find these in the SRs before it executes the command (I62).
        needs_policy: The host must first fetch its network policy (I65).
    """

    command_id: str
    task: str
    term: int
    vm_uuid: str
    incarnation: int
    action: HostAction
    host_epoch: int = 0
    owner: str = POOL
    generations: tuple[ExpectedGeneration, ...] = ()
    needs_policy: bool = False


class DomainObservation(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The current state of one domain.

    Attributes:
        domid: The hypervisor's domain ID, or -1 if the domain is not running.
        memory_size: Its boot memory plus its DIMMs, or 0 if it has no DIMM slots.
        nics: The MAC addresses of its NICs, in lower case.
        disks: Its disks, or None if they were not read.
        addresses: The addresses of its devices (hardware/device_addresses.py).
        pci_devices: The host's PCI devices with which it was started.
        ended: How a stopped domain ended, if the host knows.
        disk_error: The disks that caused the domain to pause, and the reason. With `ended` FENCED,
            it is set if the domain was killed because its disk locks were revoked.
        is_asleep: The guest has suspended itself to RAM (ACPI S3). It can wake at any time, so its
            `state` is RUNNING.
        is_oom_killed: The domain counts as crashed, because the host's OOM killer has killed QEMU.
    """

    vm_uuid: str
    incarnation: int
    state: DomainState
    domid: int = -1
    memory_actual: int = 0
    memory_size: int = 0
    vcpus: int = 0
    console_rfb: str = ""
    console_vt100: str = ""
    cpu_flags: dict[str, str] = field(default_factory=dict)
    nics: tuple[str, ...] = ()
    disks: tuple[AttachedDisk, ...] | None = None
    addresses: dict[str, str] = field(default_factory=dict)
    ended: DomainChange | None = None
    disk_error: str = ""
    is_asleep: bool = False
    is_oom_killed: bool = False
    pci_devices: tuple[PciAssignment, ...] = ()


class CommandSucceeded(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report that a command succeeded.

    `observation` is the domain's state afterwards, or None if there is no domain. For a storage
    command, `storage` is the result and `vm_uuid` is the UUID of the disk or SR. `remark` has
    sentences for the user about a partial success. With `leaves_domain`, the guest was stopped
    without the hypervisor, so its domain must still be removed.
    """

    command_id: str
    task: str
    vm_uuid: str
    incarnation: int
    observation: DomainObservation | None = None
    storage: StorageObservation | None = None
    remark: str = ""
    leaves_domain: bool = False


class CommandFailed(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report that a command failed with the XenAPI error `code`.

    `observation` is the domain's state afterwards, or None if there is no domain. If `was_started`
    is False, nothing was changed and the domain was not read, so `observation` is meaningless.

    `discarded` is the term and host epoch of a command that the host has discarded as outdated. The
    failure counts only if they are current, because the leader otherwise sends the command again.
    """

    command_id: str
    task: str
    vm_uuid: str
    incarnation: int
    code: str
    parameters: tuple[str, ...] = ()
    observation: DomainObservation | None = None
    was_started: bool = True
    discarded: tuple[int, int] | None = None


class CommandProgressed(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report of a long command's progress, from 0 to 1. A migration adds its details.

    `done_bytes` is the data that an import or export has moved, and otherwise 0.
    """

    command_id: str
    task: str
    progress: float
    migration: MigrationProgress | None = None
    done_bytes: int = 0


class DomainChanged(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report of a domain change caused by the guest or by something other than vmpool.

    `is_by_watchdog` marks a reboot that the guest's watchdog device has caused.
    """

    change: DomainChange
    observation: DomainObservation
    is_by_watchdog: bool = False


class FreeMemoryChanged(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report of the host's free memory in bytes, sent when it has changed significantly."""

    memory_free: int


class HostInventory(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report of the host's properties and all its domains, sent on connecting and periodically.

    Attributes:
        hypervisor: The libvirt driver.
        cpu_info: A map with the keys of XenAPI's host.cpu_info.
        domains: The domains that have vmpool's metadata.
        memory_overhead: The bytes that are not offered to VMs. `memory_unmanaged` is the part of
            them that exceeds the host reserve.
        unknown_domains: The names of all other domains, which are displayed but never changed.
        is_first: This is the agent's first inventory since it started.
        boot_id: The kernel's boot ID.
        storages: The SRs in the host's configuration.
        libraries: The other ISO libraries that the host has plugged.
        boot_time_s: The Unix time of the last boot.
        free_interfaces: The MAC address, by name, of each interface that is in no bridge or bond.
        term: The newest term that the host knew when it started the inventory.
        host_epoch: The number of times that the host knows it has been declared dead.
        machine: The identity of the reporting machine.
        guest_agents: By VM UUID, True if the guest agent has responded to the last query, and False
            if it has been silent for minutes. Guests in between are omitted.
        monitor_waits_s: By VM UUID, how long a request has waited for the guest's QEMU. Guests
            without an open request are omitted.
        guest_loads: The smoothed CPU load of each guest that has been measured.
        iscsi_iqn: The machine's iSCSI initiator name, or "".
        lun_paths: The paths of each connected LUN, by the UUID of its SR.
        virtualization, kernel_watchdog: See `shared.hardware.host_facts`.
        incarnations: By UUID, the newest that the host has seen of the lease's `suspended_vms`.
    """

    hostname: str
    address: str
    hypervisor: str
    migrate_uri: str
    memory_total: int
    memory_free: int
    cpu_count: int
    cpu_info: dict[str, str]
    software_version: dict[str, str]
    capabilities: tuple[str, ...]
    domains: tuple[DomainObservation, ...]
    memory_overhead: int = 0
    memory_unmanaged: int = 0
    unknown_domains: tuple[str, ...] = ()
    peer_address: str = ""
    is_first: bool = False
    networks: tuple[HostNetwork, ...] = ()
    boot_id: str = ""
    storages: tuple[ConfiguredStorage, ...] = ()
    libraries: tuple[ConfiguredStorage, ...] = ()
    boot_time_s: int = 0
    bios_strings: dict[str, str] = field(default_factory=dict)
    free_interfaces: dict[str, str] = field(default_factory=dict)
    usb_devices: tuple[UsbDevice, ...] = ()
    pci_devices: tuple[PciDevice, ...] = ()
    term: int = -1
    host_epoch: int = -1
    machine: MachineIdentity = MachineIdentity()
    guest_agents: dict[str, bool] = field(default_factory=dict)
    monitor_waits_s: dict[str, int] = field(default_factory=dict)
    guest_loads: tuple[GuestLoad, ...] = ()
    iscsi_iqn: str = ""
    lun_paths: dict[str, tuple[LunPath, ...]] = field(default_factory=dict)
    virtualization: dict[str, str] = field(default_factory=dict)
    kernel_watchdog: dict[str, str] = field(default_factory=dict)
    incarnations: dict[str, int] = field(default_factory=dict)


ReportBody = (
    CommandSucceeded
    | CommandFailed
    | CommandProgressed
    | DomainChanged
    | HostInventory
    | GuestChanged
    | GuestsThawed
    | EfiVariablesChanged
    | RtcOffsetSeen
    | FreeMemoryChanged
    | StorageStalled
    | DirectoryUsage
    | SpaceExhausted
    | MachineStopping
    | CleanupChanged
)


class HostReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The envelope of one report from a host.

    Attributes:
        journal: The ID of the agent's command journal.
        epoch: The number of times that the agent has started with this journal.
        sequence: The report's number in this journal, from 1. The leader ignores a report that is
            not newer than the last one.
        time_us: The host's wall clock in microseconds, for display only.
    """

    host: str
    journal: str
    epoch: int
    sequence: int
    time_us: int
    body: ReportBody


# The leader rejects a batch with more reports.
REPORTS_PER_MESSAGE_MAX: Final = 1_000


class ReportBatch(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Consecutive reports of one host, sent together so that they share one write to disk.

    `boot_id` is the boot ID of the sending machine. A batch with an `sr_request` has no reports,
    and is answered with an `SrResponse`. The same holds for a `generation_request`, and its
    `GenerationResponse`, for a `policy_request`, and for `connections`.
    """

    reports: tuple[HostReport, ...]
    boot_id: str = ""
    sr_request: SrRequest | None = None
    generation_request: GenerationRequest | None = None
    policy_request: PolicyRequest | None = None
    connections: AdoptConnections | None = None


class CommandBatch(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The commands for one host, in order. One batch is sent per host and event log commit."""

    commands: tuple[HostCommand, ...]
    log_mark: LogMark | None = None


class LeaseRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host's request for a lease, which permits it to run guests.

    The host times the lease from the moment at which it sent the request.

    Attributes:
        peers_known: The digest of the hosts that this host would ask for promises if it lost its
            lease.
        answers_heard: The number of responses that this agent has received. If it stops growing,
            responses are not reaching the host. -1 means that no agent is running to count them.
        addresses_known: The digest of all peer addresses that the host has, including its own, or
            "".
        has_watchdog: A watchdog kills the guests if the agent hangs.
        arriving: A VM that another host is trying to migrate here. The leader permits that in
            `LeaseGranted.arrivals`.
        host_epoch: The host epoch of the last grant.
        unbound_known: The version of the list of unbound guests that the host applies.
        returns: This agent is about to exit, and its successor will start shortly.
        machine: The identity of the requesting machine.
        is_copy: The machine runs from a copy of another machine's disk, and sends the request only
            so that administrators are notified.
        is_lease_expired: The host has no valid lease by its own clock.
        promised_s: The seconds for which the host will start no guest, because of promises that it
            made to its peers while it had no lease.
        has_frozen_guests: The host may have frozen guests, which it wants to resume.
        time_us: The host's wall clock (UTC, microseconds), or 0. It does not affect the lease.
        protocol: The agent's PROTOCOL_VERSION.
        conditions: All current conditions of the host, or None if the agent does not know them yet.
        disk_conditions: Those of Dependency.DISK, which `conditions` omits.
        wants_dependencies: The grant should contain `dependencies`.
        is_report_only: The agent cannot reach its hypervisor yet, and only reports `conditions`.
            The request is refused, and is no heartbeat.
        log_mark: The newest mark that the host has received.
        log_mark_age_s: The time since a lease has brought this agent a mark; infinity if none has.
        waiting_peers: The hosts that query this one while they wait for a lease, and that the
            leader may not know.
        may_have_guests: The host has had a lease since its boot, and has not killed all its guests.
    """

    host: str
    journal: str = ""
    epoch: int = 0
    peer_address: str = ""
    peers_known: str = ""
    answers_heard: int = -1
    addresses_known: str = ""
    has_watchdog: bool = True
    arriving: str = ""
    host_epoch: int = -1
    unbound_known: tuple[int, int] = NONE_UNBOUND.version
    returns: bool = False
    machine: MachineIdentity = MachineIdentity()
    is_copy: bool = False
    is_lease_expired: bool = False
    promised_s: float = 0.0
    has_frozen_guests: bool = False
    time_us: int = 0
    protocol: int = 0
    conditions: tuple[HostCondition, ...] | None = None
    wants_dependencies: bool = False
    is_report_only: bool = False
    log_mark: LogMark | None = None
    log_mark_age_s: float = 0.0
    waiting_peers: tuple[str, ...] = ()
    may_have_guests: bool = False
    disk_conditions: tuple[HostCondition, ...] = ()


class HostDependencies(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The SRs and networks that a host must probe, and the conditions that the log has for it.

    `heartbeat_sr` is the UUID of `pool.heartbeat_SR`, or "".
    """

    srs: tuple[StorageConfig, ...] = ()
    heartbeat_sr: str = ""
    networks: tuple[HostNetwork, ...] = ()
    conditions: tuple[HostCondition, ...] = ()
    disk_conditions: tuple[HostCondition, ...] = ()


class LeaseGranted(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The leader's response that grants a lease.

    Attributes:
        lease_s: The duration of the lease.
        fence_s: The self-fencing time. The host must have stopped its guests this long after the
            end of the lease and the grace period (`extra_s`).
        peers: The peer addresses of the other hosts, by UUID.
        wants_inventory: This leader has no inventory of the host yet, and requests one.
        host_epoch: See HostCommand.
        keeps_peers: `peers` is omitted, because the host's list is current.
        arrivals: The response to `arriving`. It is empty if that VM may not migrate here.
        extra_s: The grace period after the lease, in which the host may keep its guests but start
            none.
        unbound: The guests that need not be stopped at all, or None if the host's list is current.
        dead_hosts: The host epochs of the hosts that are declared dead, by UUID.
        may_thaw: False if the host's frozen guests may have been restarted elsewhere, even though
            `host_epoch` is unchanged.
        is_restored: The pool was restored, and has not confirmed this host yet. It knows none of
            the commands of earlier terms.
        suspended_vms: While `is_restored`, the first group of digits of each suspended VM's UUID.
        is_failover_postponed: The leader has restarted the other hosts' timeouts. This lease must
            therefore not make a peer conclude that its guests are being restarted.
        protocol: The leader's PROTOCOL_VERSION.
        dependencies: The response to `wants_dependencies`.
        log_mark: The end of the event log, or None while the leader does not trust its log yet.
    """

    term: int
    lease_s: float
    fence_s: float
    peers: dict[str, str] = field(default_factory=dict)
    wants_inventory: bool = False
    host_epoch: int = 0
    keeps_peers: bool = False
    arrivals: tuple[IncomingVmPermit, ...] = ()
    extra_s: float = 0.0
    unbound: UnboundGuests | None = None
    dead_hosts: dict[str, int] = field(default_factory=dict)
    may_thaw: bool = False
    is_restored: bool = False
    suspended_vms: tuple[str, ...] = ()
    is_failover_postponed: bool = False
    protocol: int = 0
    dependencies: HostDependencies | None = None
    log_mark: LogMark | None = None


# The refusal reasons on which the agent or the machine service acts.
FORGOTTEN: Final = "forgotten"
OTHER_MACHINE: Final = "other_machine"
OTHER_BOOT: Final = "other_boot"
OLD_JOURNAL: Final = "old_journal"
REPLACED: Final = "replaced"
REPORT_ONLY: Final = "report_only"


class LeaseRefused(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The leader's response that refuses a lease.

    The values of `reason` are:

    - unknown_host: The host is not in this pool.
    - forgotten: The host was removed from the pool. Its guests may start elsewhere, so it must stop
      them.
    - no_authority: This master may not grant leases at the moment.
    - not_known_to_all: The host has just joined, and some hosts do not know yet that they need its
      promise to keep guests without a lease.
    - awaits_peer: One of `waiting_peers` may have joined in records that the log has lost. It keeps
      its guests only while no peer has a lease.
    - not_noted: The event log does not record yet that the host has no watchdog, or that it has
      booted.
    - not_heard: No response has reached the host for the duration of a lease, so it has no lease,
      regardless of what was granted.
    - old_journal: The host's disk was rolled back, for example from a backup, so the agent does not
      know what it has done since.
    - other_boot: An earlier boot of this machine, or the machine that it replaces, may still hold a
      lease.
    - other_machine: The host belongs to another machine, and the requester runs from a copy of its
      disk.
    - replaced: Another machine or boot has acted as this host in the meantime, so the frozen guests
      must be killed.
    - report_only: The request has not asked for a lease. The machine may act as the host.

    `protocol` is the leader's PROTOCOL_VERSION.
    """

    term: int
    reason: str
    protocol: int = 0


LeaseReply = LeaseGranted | LeaseRefused
