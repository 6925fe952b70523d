"""The port to a hypervisor, which libvirt and the simulation implement.

Rules: a domain is identified by VM and incarnation, and a domain of another incarnation is never changed. Every method may
be repeated: what is already done counts as success. A refusal is a XenApiError; HypervisorUnavailable means that the
effect of the call is unknown until the domain is observed.
"""

from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final, Protocol

from host_agent.shell.ports.storage import Work
from shared.protocol.found_domains import DomainsFound, FindDomains
from shared.protocol.messages import (
    AttachDisk,
    ConnectNetwork,
    DeviceChange,
    DomainChanged,
    DomainConfig,
    DomainObservation,
    DomainSignal,
    DomainTuning,
    GuestSight,
    HostNetwork,
    MigrateDomain,
    ResumeDomain,
)
from shared.protocol.storage import DiskConfig
from shared.protocol.unbound import NONE_UNBOUND, UnboundGuests
from shared.protocol.usb import UsbDevice

Progress = Callable[[float], None]
# The memory of a suspended guest: a name in the host's folder for images, or a path from its storage.
Image = str | Path


@dataclass(frozen=True, slots=True, kw_only=True)
class UseOverlays:
    """The guest writes to these images from one moment on, instead of to those that the devices of the same names have.

    Each is an empty overlay on the image before it, which is not written to any more. `memory`: the file for the guest's
    memory of that moment, from which it can be resumed.
    """

    disks: tuple[DiskConfig, ...]
    memory: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyDisks:
    """Copies the domain's disks, all as of one moment, into the images of the same device names; they are not changed."""

    targets: tuple[DiskConfig, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeDisk:
    """Takes the image `top` out of a disk's chain; `base` is the next image, if there is one.

    The data of `top` is committed into `base`, or with `is_pull` streamed into the active image.
    """

    device: str
    top: str
    base: str
    is_pull: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorDisk:
    """Copies a disk of the domain into this image, an empty disk of the same size.

    The job ends when both are equal; from then on all writes go to both, until `UseMirror`.
    """

    disk: DiskConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class UseMirror:
    """The domain, which is paused, has this disk from now on, and not any more the one that was copied into it."""

    disk: DiskConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class GrowDisk:
    """Enlarges a disk of the domain to `size` bytes, for the guest and in its image."""

    device: str
    size: int


DiskJob = CopyDisks | MergeDisk | MirrorDisk | GrowDisk
LiveChange = DomainTuning | DeviceChange | UseOverlays | UseMirror
AS_SAVED: Final = ResumeDomain(image="")
# Also possible while the domain is paused, or stands still after a crash.
WHILE_PAUSED: Final = (AttachDisk, UseOverlays, UseMirror)


class HypervisorUnavailable(OSError):
    """The hypervisor does not answer, even after reconnecting; its guests may be running."""


class MigrationStatus(StrEnum):
    """The state of an incarnation's migration on one host."""

    HERE = "here"  # on this host, with no migration running
    UNDER_WAY = "under_way"  # on this host, with a migration to another one running
    UNDECIDED = "undecided"  # on this host, paused: the migration failed during its hand-over
    NOT_HERE = "not_here"  # no such domain, or an incoming copy that has never run


@dataclass(frozen=True, slots=True, kw_only=True)
class HostDescription:
    """The description of a host. `cpu_info` has the keys of XenAPI's host.cpu_info; memory is in bytes.

    `migrate_uri` is the `destination_uri` of migrations to this host. `boot_id` is another after each boot of the machine,
    which was last at `boot_time_s` (UNIX time).
    """

    hostname: str
    hypervisor: str
    migrate_uri: str
    memory_total: int
    memory_free: int
    cpu_count: int
    cpu_info: dict[str, str] = field(default_factory=dict)
    software_version: dict[str, str] = field(default_factory=dict)
    capabilities: tuple[str, ...] = ()
    networks: tuple[HostNetwork, ...] = ()
    boot_id: str = ""
    boot_time_s: int = 0
    bios_strings: dict[str, str] = field(default_factory=dict)
    free_interfaces: dict[str, str] = field(default_factory=dict)
    usb_devices: tuple[UsbDevice, ...] = ()


class Hypervisor(Protocol):
    """The hypervisor of one host.

    Every method may raise HypervisorUnavailable, except `close` and the methods for self-fencing:
    `destroy_all_fast`, `freeze_guests`, `frozen_guests`, `thaw_guests` and `destroy_frozen`.
    """

    async def open(self) -> None:
        """Connect; may be called again after `close`."""
        ...

    async def close(self) -> None:
        """Disconnect; guests keep running."""
        ...

    async def describe(self) -> HostDescription:
        """Return the host's description with its free memory."""
        ...

    async def connect_network(self, asked: ConnectNetwork) -> None:
        """Make a bridge and its uplink, unless they are there, and let them be there after a reboot.

        Raises:
            PifConfigurationError: they cannot be made; nothing is left.
        """
        ...

    async def disconnect_network(self, asked: ConnectNetwork) -> None:
        """Remove them, if they are there.

        Raises:
            PifConfigurationError: they cannot be removed.
        """
        ...

    async def inventory(self) -> tuple[DomainObservation, ...]:
        """Return all domains with vmpool's metadata, active or not, by VM, except incoming copies that have never run."""
        ...

    async def unknown_domains(self) -> tuple[str, ...]:
        """Return the names of the domains that are not vmpool's."""
        ...

    async def find_domains(self, request: FindDomains) -> DomainsFound:
        """Return the host's domains, vmpool's or not, with what keeps them from being adopted."""
        ...

    async def observe(self, vm_uuid: str) -> DomainObservation | None:
        """Return one domain as `inventory` does, None if there is none."""
        ...

    async def start(self, config: DomainConfig, *, paused: bool) -> DomainObservation:
        """Start the incarnation of `config`, unless it is running or paused already.

        An inactive definition of the same or an older incarnation is replaced. If `config.adopts`, nothing is started: the
        domain with the VM's uuid, running or not, becomes vmpool's without any change that its guest can see.

        Raises:
            OperationNotAllowed: the domain cannot be adopted, or is not what `config` says; it is left as it is.
            DomainExists: another incarnation is active, or a newer one has been here; nothing was changed.
            BootloaderFailed, DiskLocked, DomainBuilderError, FailedToStartEmulator, InvalidValue, ValueNotSupported,
            VmIncompatibleWithThisHost: nothing is left of it.
        """
        ...

    async def pause(self, vm_uuid: str, incarnation: int) -> DomainObservation:
        """Pause the VCPUs.

        Raises:
            VmBadPowerState: the incarnation is not running here.
        """
        ...

    async def unpause(self, vm_uuid: str, incarnation: int) -> DomainObservation:
        """Resume the VCPUs; also ends UNDECIDED, in favour of this host.

        Raises:
            VmBadPowerState: the incarnation is not running or paused here.
            DiskLocked: libvirt's lock manager has refused a disk; the domain stays paused.
        """
        ...

    async def request_shutdown(self, vm_uuid: str, incarnation: int) -> None:
        """Ask the guest to power off and return at once; `events` reports when it has.

        Raises:
            VmBadPowerState: the incarnation is not running here.
        """
        ...

    async def change(self, vm_uuid: str, incarnation: int, change: LiveChange) -> DomainObservation:
        """Change the running domain: its VCPUs, memory, scheduling, devices or images.

        What takes the cooperation of the guest takes time: `observe` shows its present memory, and whether it has released a
        device. Disks can be added and exchanged also while it stands still after a crash.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            OperationNotAllowed: the hypervisor or the guest cannot do that.
            InvalidValue: a parameter is no number or no list of CPUs.
        """
        ...

    async def run_disk_job(self, vm_uuid: str, incarnation: int, job: DiskJob, work: Work) -> None:
        """Copy, merge, mirror or enlarge images of the running domain. A repeated call starts over, unless all is done.

        A migration and new overlays end a merge. Also possible while the domain stands still after a crash.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            OperationNotAllowed: this hypervisor does not support it, or the domain has no such disk.
            SrBackendFailure: it is incomplete.
            Cancelled: the command was cancelled.
        """
        ...

    async def signal(self, vm_uuid: str, incarnation: int, signal: DomainSignal) -> None:
        """Send a key or a trigger to the running guest; a repeated call sends it again.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            OperationNotAllowed, ValueNotSupported: the hypervisor or the guest does not support it.
        """
        ...

    async def suspend(self, vm_uuid: str, incarnation: int, image: Image) -> None:
        """Save the running domain's memory as `image` and undefine the domain.

        If the domain is gone and the image complete, that is success.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            VmNoSuspendSr: this host has no folder for images.
        """
        ...

    async def resume(
        self, vm_uuid: str, incarnation: int, image: Image, wanted: ResumeDomain = AS_SAVED
    ) -> DomainObservation:
        """Restore the VM's saved image as a new incarnation, paused; the image is not changed.

        `wanted` has the disks that it gets in place of those that it was saved with, and all that its guest may use.

        Raises:
            UnsafeImage: it names anything else of this host.
            OperationNotAllowed: it was saved without one of these disks.
            DomainExists: another incarnation is active, or a newer one has been here; nothing was changed.
            VmHasNoSuspendVdi: there is no such image, or it is not this VM's.
        """
        ...

    async def discard_image(self, image: Image) -> None:
        """Remove an image, if it exists."""
        ...

    async def copy_vtpm(self, source: str, target: str) -> None:
        """Let the TPM of the VM `target` hold what that of `source` does now, if that holds anything."""
        ...

    async def discard_vtpm(self, vm_uuid: str) -> None:
        """Remove the state of the VM's TPM, if there is any."""
        ...

    async def efi_variables(self, vm_uuid: str) -> str:
        """Return the UEFI variables of the VM's domain, as in VM.NVRAM, whether it runs or has ended.

        Empty if its firmware is a BIOS, and until it has run here.
        """
        ...

    async def ask_guest(self, vm_uuid: str, incarnation: int) -> GuestSight | None:
        """Return what the agent in the running guest reports; None if there is none, or it does not answer in time."""
        ...

    async def vcpu_times(self, vm_uuid: str, incarnation: int) -> tuple[float, ...]:
        """Return the run time (s) of each VCPU of the running domain; empty where it is unknown."""
        ...

    async def dump(self, vm_uuid: str, incarnation: int, place: Path) -> None:
        """Write the memory of the domain, crashed or not, as an ELF core file; the domain stays.

        Raises:
            VmBadPowerState: the incarnation is not here.
            OperationNotAllowed: this hypervisor does not support it.
        """
        ...

    async def destroy(self, vm_uuid: str, incarnation: int) -> None:
        """Stop the domain, or an incoming copy of it, at once and undefine it.

        Raises:
            DomainExists: the domain is of another incarnation or not vmpool's; nothing was changed.
        """
        ...

    async def migrate(
        self, vm_uuid: str, incarnation: int, destination: MigrateDomain, progress: Progress
    ) -> None:
        """Migrate the running domain; returns when it is complete and paused at the destination, and gone here.

        Only `settle_incoming` lets it run there. Disks that move with it are then equal on both sides. The migration
        continues if the call is cancelled or the agent dies: see `migration_status`. While anything of the domain is left
        here, it has not been handed over.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            VmMigrateFailed: it was not handed over, though the destination may have a complete copy.
            OperationNotAllowed: this hypervisor does not support migration.
        """
        ...

    async def wait_handed_over(self, vm_uuid: str) -> None:
        """Return as soon as a `migrate` that is called after this has handed the guest over, and its process here has ended.

        That is certain, whatever `migrate` raises later, and the domain is not shown any more. Until that returns it tidies
        up, and the VM must not come here again. Never returns if the migration fails, or if the hypervisor cannot tell
        sooner than `migrate` does.
        """
        ...

    async def cancel_save(self, vm_uuid: str) -> None:
        """Abort a running suspend, checkpoint or dump, which then fails; no error if there is none."""
        ...

    async def cancel_migration(self, vm_uuid: str) -> None:
        """Abort a running migration, which then fails; no error if there is none."""
        ...

    async def migration_status(self, vm_uuid: str, incarnation: int) -> MigrationStatus:
        """Return the state of the incarnation's migration on this host."""
        ...

    async def settle_incoming(self, vm_uuid: str, incarnation: int) -> DomainObservation | None:
        """Resume the incarnation and return it if it has arrived completely; otherwise remove its incoming copy.

        Only after the source has reported that the guest is gone there: otherwise it may have continued on the source.
        """
        ...

    async def destroy_all_fast(self, unbound: UnboundGuests = NONE_UNBOUND) -> tuple[str, ...]:
        """Kill vmpool's guests on this host but the `unbound`, best effort and without raising, and return their VMs.

        Definitions are kept for later inventories. `events` does not report the kills.
        """
        ...

    async def freeze_guests(self, unbound: UnboundGuests) -> tuple[str, ...]:
        """Freeze vmpool's guests on this host but the `unbound`, and return the VMs that are frozen now.

        A frozen guest executes nothing, keeps its memory and its disk locks, and is still observed in
        its previous state. Calls that change it wait or fail. A guest that cannot be frozen keeps running.
        """
        ...

    async def frozen_guests(self) -> tuple[str, ...]:
        """Return the VMs whose guests are frozen, by any agent or by the watchdog."""
        ...

    async def thaw_guests(self) -> tuple[str, ...]:
        """Let all frozen guests continue, and return their VMs."""
        ...

    async def destroy_frozen(self, vm_uuids: Collection[str]) -> tuple[str, ...]:
        """Kill the frozen guests of these VMs without letting them run, and return the VMs as `destroy_all_fast` does."""
        ...

    def events(self) -> AsyncIterator[DomainChanged]:
        """Return changes that no call of this port made, from the last `open` on.

        Migrations to and from this host are always included. Several changes of one domain may be reported as the last one.
        Only one iterator at a time.
        """
        ...
