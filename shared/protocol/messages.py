"""The messages between masters and hosts: commands, reports and leases. Neither side knows more of the other (I22).

A command says what a host shall do, with all choices made. A report says what a host has observed; only the leader turns it
into events. Every command has the term of its leader, the VM and its incarnation, and a host ignores those that are older
than what it knows. Sizes are in bytes, and times in seconds unless the name says otherwise.
"""

from enum import StrEnum
from typing import ClassVar, Final

from msgspec import Struct, field

from shared.protocol.action import Action
from shared.protocol.devices import AttachDisk as AttachDisk
from shared.protocol.devices import AttachNic as AttachNic
from shared.protocol.devices import ChangeMedium as ChangeMedium
from shared.protocol.devices import ConnectNetwork as ConnectNetwork
from shared.protocol.devices import DetachDisk as DetachDisk
from shared.protocol.devices import DetachNic as DetachNic
from shared.protocol.devices import DeviceChange as DeviceChange
from shared.protocol.devices import DisconnectNetwork as DisconnectNetwork
from shared.protocol.devices import DiskSeen as DiskSeen
from shared.protocol.devices import HostNetwork as HostNetwork
from shared.protocol.devices import NicConfig as NicConfig
from shared.protocol.firmware import EfiVariablesSeen as EfiVariablesSeen
from shared.protocol.firmware import UefiConfig as UefiConfig
from shared.protocol.guest import GuestChanged as GuestChanged
from shared.protocol.guest import GuestLoaded as GuestLoaded
from shared.protocol.guest import GuestSight as GuestSight
from shared.protocol.guest import GuestsThawed as GuestsThawed
from shared.protocol.guest import StorageStalled as StorageStalled
from shared.protocol.machine import Machine
from shared.protocol.memory_images import DiscardImage as DiscardImage
from shared.protocol.memory_images import DumpDomain as DumpDomain
from shared.protocol.memory_images import ResumeDomain as ResumeDomain
from shared.protocol.memory_images import SettleResume as SettleResume
from shared.protocol.memory_images import SuspendDomain as SuspendDomain
from shared.protocol.memory_images import image_name as image_name
from shared.protocol.migration import Arrival as Arrival
from shared.protocol.migration import MigrateDomain as MigrateDomain
from shared.protocol.migration import MoveDisk as MoveDisk
from shared.protocol.migration import SettleMigration as SettleMigration
from shared.protocol.power import MachineStops as MachineStops
from shared.protocol.power import StopMachine as StopMachine
from shared.protocol.quotas import POOL
from shared.protocol.storage import (
    ConfiguredStorage,
    DiskConfig,
    DiskOrder,
    StorageAction,
    StorageObservation,
)
from shared.protocol.storage import FolderMeasured as FolderMeasured
from shared.protocol.storage import SpaceExhausted as SpaceExhausted
from shared.protocol.unbound import NONE_UNBOUND, UnboundGuests
from shared.protocol.usb import DetachUsb as DetachUsb
from shared.protocol.usb import UsbDevice as UsbDevice
from shared.protocol.vtpm import VTPM_STATE as VTPM_STATE
from shared.protocol.vtpm import DiscardVtpm as DiscardVtpm
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit, VmTrigger


class DomainState(StrEnum):
    """The state of a domain, as the hypervisor reports it."""

    RUNNING = "running"
    PAUSED = "paused"
    SHUTOFF = "shutoff"
    CRASHED = "crashed"


class DomainChange(StrEnum):
    """Why a host reports a domain although no command caused the change."""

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
    """A processor for guests, by libvirt's names: a model, with all features that they have, and some that they do not."""

    model: str
    has: tuple[str, ...] = ()
    lacks: tuple[str, ...] = ()


class DomainConfig(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Everything that a host needs to create the domain for one incarnation of a VM.

    Without `kernel`, the firmware boots by `boot_order` (as in XenAPI's HVM_boot_params: c disk, d CD, n network), or on Xen
    `bootloader` does. `vcpus_params` has weight, cap and mask. `memory_static_max` is the guest's maximum, `memory_target`
    the amount with which it starts. Without `uefi`, the firmware is a BIOS. `bios_strings` are what it says of the machine.
    `machine_version` is that of QEMU's machine type, as 7.2; "" is the host's newest. Without `cpu`, it is the host's. By
    `generation`, a uuid, the guest notices that time has gone back for it.
    `adopts`: an existing domain, running or not, becomes the VM's as it is. `boot_images` are made anew, for this domain.
    `usb_devices` are those of the host that it gets.
    """

    vm_uuid: str
    name_label: str
    incarnation: int
    memory_static_max: int
    memory_target: int
    vcpus_max: int
    vcpus_at_startup: int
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
    generation: str = ""
    adopts: bool = False
    boot_images: tuple[DiskOrder, ...] = ()
    usb_devices: tuple[UsbDevice, ...] = ()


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
    """Ask the guest to power off, and wait until it has; fails with VM_SHUTDOWN_TIMEOUT after `timeout_s`."""

    waits_for_guest: ClassVar[bool] = True

    timeout_s: float


class DestroyDomain(Action, frozen=True, kw_only=True):
    """Stop the domain immediately; succeeds if it does not exist."""

    ends_guest: ClassVar[bool] = True


class ForgetDomain(Action, frozen=True, kw_only=True):
    """Destroy and undefine the domain of a stale incarnation; no other command removes a guest without an operation.

    Its image in the host's folder for images is removed too. `keeps_image`: not that, because the guest may run elsewhere
    and need it.
    """

    ends_guest: ClassVar[bool] = True

    keeps_image: bool = False


class RestartDomain(Action, frozen=True, kw_only=True):
    """Stop the domain of an older incarnation, and start the one in `config`.

    With `clean`, ask the guest to shut down first, and fail with VM_SHUTDOWN_TIMEOUT after `timeout_s`.
    """

    starts_guest: ClassVar[bool] = True
    needs_lease: ClassVar[bool] = True

    config: DomainConfig
    clean: bool
    timeout_s: float

    @property
    def waits_for_guest(self) -> bool:
        """Whether it waits for the guest to shut down."""
        return self.clean


class CancelCommand(Action, frozen=True, kw_only=True):
    """Stop waiting for the command `cancelled_command_id`, if it is still waiting."""

    cancelled_command_id: str


class FailCommand(Action, frozen=True, kw_only=True):
    """Change nothing and fail, with the domain as it is: for an error of its own, the master cannot say what is to be done.

    If the host has carried out the command before, it answers as it did then. `why` is the error.
    """

    why: str


class SetDomainVcpus(Action, frozen=True, kw_only=True):
    """Set the number of VCPUs of the running domain."""

    vcpus: int


class SetDomainMemory(Action, frozen=True, kw_only=True):
    """Set the memory target of the running guest's balloon (bytes); unless `is_awaited`, the guest follows when it can."""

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


DomainTuning = SetDomainVcpus | SetDomainMemory | SetDomainScheduler
DomainSignal = SendSysrq | SendTrigger

HostAction = (
    StartDomain
    | PauseDomain
    | UnpauseDomain
    | ShutdownDomain
    | DestroyDomain
    | RestartDomain
    | MigrateDomain
    | MoveDisk
    | SettleMigration
    | ForgetDomain
    | CancelCommand
    | FailCommand
    | DomainTuning
    | DomainSignal
    | DeviceChange
    | SuspendDomain
    | ResumeDomain
    | SettleResume
    | DiscardImage
    | DiscardVtpm
    | DumpDomain
    | StorageAction
    | ConnectNetwork
    | DisconnectNetwork
    | StopMachine
)


class HostCommand(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A command from the leader to one host.

    `command_id` is derived from the task and its step, so it is the same at every delivery and under every leader.
    `host_epoch` counts how often the host was declared lost; the host must not run commands from before the last time.
    `owner` is the user against whose quota the host counts the command (quotas.py).
    """

    command_id: str
    task: str
    term: int
    vm_uuid: str
    incarnation: int
    action: HostAction
    host_epoch: int = 0
    owner: str = POOL


class DomainObservation(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The current state of one domain; `domid` is -1 if it does not run.

    `nics` has the MACs of its network interfaces in lower case. `disks` is None if they were not read. `ended` is how a
    domain that does not run has ended, if the host knows. `disk_error` names the disks that have paused it, and the reason.
    A domain that has ended as FENCED has a `disk_error` if it was killed because its locks were revoked.
    """

    vm_uuid: str
    incarnation: int
    state: DomainState
    domid: int = -1
    memory_actual: int = 0
    vcpus: int = 0
    console_rfb: str = ""
    console_vt100: str = ""
    cpu_flags: dict[str, str] = field(default_factory=dict)
    nics: tuple[str, ...] = ()
    disks: tuple[DiskSeen, ...] | None = None
    ended: DomainChange | None = None
    disk_error: str = ""


class CommandSucceeded(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The command has succeeded; `observation` is the domain afterwards, None if there is none.

    `storage` is the result of a command about disks, which has the uuid of the disk or SR in `vm_uuid`.
    """

    command_id: str
    task: str
    vm_uuid: str
    incarnation: int
    observation: DomainObservation | None = None
    storage: StorageObservation | None = None


class CommandFailed(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The command has failed with a XenAPI `code`; `observation` is the domain afterwards, None if there is none.

    `was_begun` is False if nothing was changed and the domain was not read either, so `observation` says nothing.
    """

    command_id: str
    task: str
    vm_uuid: str
    incarnation: int
    code: str
    parameters: tuple[str, ...] = ()
    observation: DomainObservation | None = None
    was_begun: bool = True


class CommandProgressed(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The progress of a long command, from 0 to 1."""

    command_id: str
    task: str
    progress: float


class DomainChanged(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A domain has changed by itself, or something other than vmpool has changed it."""

    change: DomainChange
    observation: DomainObservation


class FreeMemoryChanged(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The host's free memory (bytes) differs from that last reported by a part of all memory."""

    memory_free: int


class HostInventory(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The host's properties and all its domains; sent after connecting and periodically.

    `domains` are those with vmpool's metadata; `unknown_domains` are the names of all others, which are shown but never
    changed. `hypervisor` is the libvirt driver; `cpu_info` has the keys of XenAPI's host.cpu_info. `boot_id` changes
    with each boot of the machine, the last of which was at `boot_time_s` (UNIX time). `storages` are the SRs in the
    host's configuration, `libraries` the other ISO libraries that it has plugged. `free_interfaces` belong to no bridge or
    bond; their MAC addresses by name. `term` is the newest of which the host had heard when it began the inventory, and
    `host_epoch` how often it knows to have been declared lost. `machine` is who reports.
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
    term: int = -1
    host_epoch: int = -1
    machine: Machine = Machine()


ReportBody = (
    CommandSucceeded
    | CommandFailed
    | CommandProgressed
    | DomainChanged
    | HostInventory
    | GuestChanged
    | GuestLoaded
    | GuestsThawed
    | EfiVariablesSeen
    | FreeMemoryChanged
    | StorageStalled
    | FolderMeasured
    | SpaceExhausted
    | MachineStops
)


class HostReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An observation by one host.

    `journal` identifies the agent's journal, and `sequence` counts its reports from 1: the leader ignores a report that is
    not newer than the last one. `epoch` counts the agent's starts with this journal. `time_us` is from the host's clock, and
    only for people.
    """

    host: str
    journal: str
    epoch: int
    sequence: int
    time_us: int
    body: ReportBody


# The leader refuses a message with more.
REPORTS_PER_MESSAGE_MAX: Final = 1_000


class ReportBatch(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Reports of one host in order; one message for several reports, which so share one write to disk.

    `boot_id` is that of the machine that sends them.
    """

    reports: tuple[HostReport, ...]
    boot_id: str = ""


class CommandBatch(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Commands for one host in order; one message per host and commit of the log."""

    commands: tuple[HostCommand, ...]


class LeaseRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host requests a lease, which permits it to run guests; it counts the lease from when it sent the request.

    `peers_known` is the digest of the hosts that it would ask if it lost its lease. `answers_heard` counts the answers that
    this agent has received; if it stops growing, answers do not reach the host. -1: no agent runs that could count.
    `addresses_known` is the digest of all hosts' peer addresses that it has, including its own; "" means none.
    `has_watchdog`: something kills the guests if the agent freezes.
    `arriving` is a VM that another host wants to migrate to here: the answer says what the leader knows of that.
    `host_epoch` is that of the last grant, and `unbound_known` the version of the list of unbound guests by which the host
    acts. `returns`: this agent ends now, and the next one comes soon.
    `promised_s`: for so long the host starts nothing, as it has promised its peers while it had no lease (seconds).
    `has_frozen_guests`: the host may have frozen guests, which it wants to resume.
    `is_lease_expired`: the host has no valid lease by its own clock. Agents of version 0.1.0 never report that.
    `keeps_s_min`: the lease plus grace period that the host needs from a leader of version 0.1.0 (seconds); later
    leaders ignore it and apply the HA timeout.
    `machine` is who asks. `is_copy`: its disk is from another one, so it only wants people to know.
    `time_us` is the host's wall clock (UTC, microseconds), which does not affect the lease; 0 if unknown.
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
    keeps_s_min: float = 0.0
    machine: Machine = Machine()
    is_copy: bool = False
    is_lease_expired: bool = False
    promised_s: float = 0.0
    has_frozen_guests: bool = False
    time_us: int = 0


class LeaseGranted(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The lease lasts for `lease_s`, and guests must be stopped within `fence_s` after it ends.

    `peers` are the other hosts' peer addresses by uuid. With `keeps_peers` they are omitted, because the host has them
    already. `wants_inventory` requests an inventory, because this leader has none yet. For `host_epoch` see HostCommand.
    `arrivals` answers `arriving`: empty if no such VM may come. `extra_s` is the grace period: for so long after
    the lease the host may keep its guests, but start none. `unbound` are the guests that need not be stopped at all,
    None if the host knows that already. `dead_hosts` maps the uuids of hosts that are declared dead to their
    host epochs. `may_thaw` is False if the host's frozen guests may have been restarted elsewhere, even
    though `host_epoch` is unchanged.
    """

    term: int
    lease_s: float
    fence_s: float
    peers: dict[str, str] = field(default_factory=dict)
    wants_inventory: bool = False
    host_epoch: int = 0
    keeps_peers: bool = False
    arrivals: tuple[Arrival, ...] = ()
    extra_s: float = 0.0
    unbound: UnboundGuests | None = None
    dead_hosts: dict[str, int] = field(default_factory=dict)
    may_thaw: bool = False


# Reasons to refuse a lease that the agent or its machine is to know.
OTHER_MACHINE: Final = "other_machine"
OTHER_BOOT: Final = "other_boot"
OLD_JOURNAL: Final = "old_journal"
REPLACED: Final = "replaced"


class LeaseRefused(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The host gets no lease, for this `reason`:

    - unknown_host: the host is not in this pool.
    - forgotten: the host was removed from the pool. Its guests may start elsewhere, so it must stop them.
    - no_authority: this master may not grant a lease now.
    - not_known_to_all: the host has just joined, and some hosts do not know yet that they must ask it before they keep
      guests without a lease.
    - not_noted: the log does not say yet that the host has no watchdog, or that it has booted.
    - not_heard: no answer has reached the host for the duration of a lease, so it has none, whatever was granted.
    - old_journal: the host's disk is as it was before, as from a backup: its agent does not know what it has done since.
    - other_boot: an earlier boot of the host's machine, or the machine whose place this one takes, may still have a lease.
    - other_machine: the host is another machine, and this one has a copy of its disk.
    - replaced: another machine or boot has acted as this host meanwhile, so the frozen guests must be killed.
    """

    term: int
    reason: str


class LeaseHeld(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A lease extension: for `hold_s` after its request the host may keep its guests, but start none.

    Only masters of version 0.1.0 send it, while there is no leader.
    """

    hold_s: float


LeaderReply = LeaseGranted | LeaseRefused
LeaseReply = LeaderReply | LeaseHeld
