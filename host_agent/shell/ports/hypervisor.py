"""The port interface for hypervisors, implemented for libvirt and for simulated guests.

Every implementation follows these rules:

- A domain is identified by its VM and incarnation. A domain of another incarnation is never
  changed.
- Calls are idempotent: work that is already done counts as success.
- A rejected call raises a XenApiError. After HypervisorUnavailable, the effect of the call is
  unknown until the domain is observed again.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final, Protocol

from host_agent.core.control.migration_progress import MigrationStatistics
from host_agent.core.domains.hotplug import OnlineResources
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.clocks import GuestClocks
from host_agent.shell.ports.probes import Probe
from host_agent.shell.ports.start_requests import StartRequests
from shared.hardware.pci import PciDevice
from shared.images.control import CommandControl
from shared.protocol.fencing_exemptions import NONE_UNBOUND, UnboundGuests
from shared.protocol.filesystems import Filesystem
from shared.protocol.messages import (
    AttachDisk,
    ConnectNetwork,
    DeviceChange,
    DomainChanged,
    DomainConfig,
    DomainObservation,
    DomainSignal,
    DomainTuning,
    GuestInfo,
    HostDependencies,
    HostNetwork,
    MigrateDomain,
    ResumeDomain,
)
from shared.protocol.requests.found_domains import DomainsFound, FindDomains
from shared.protocol.storage import CopyVtpm, DiskConfig, StorageConfig
from shared.protocol.usb import UsbDevice
from shared.xenapi.enums import Quiescence

# A saved memory image: a name in the host's suspend image directory, or a path on an SR.
Image = str | Path


@dataclass(frozen=True, slots=True, kw_only=True)
class UseOverlays:
    """A live change that atomically redirects the guest's writes to new overlays (a snapshot).

    Attributes:
        disks: the overlays, matched to the domain's disks by device name. Each is empty and is
            backed by the disk's previous image, which is no longer written.
        memory: if set, the file that receives the guest's memory as of the same instant. The guest
            can be resumed from this file.
    """

    disks: tuple[DiskConfig, ...]
    memory: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyDisks:
    """A disk job that makes a point-in-time copy of the domain's disks, which stay unchanged.

    `targets` are the destination images, matched to the domain's disks by device name. With
    `only_begins`, the call returns as soon as the point in time is fixed. A second call, with
    `has_begun`, then waits for the copies.

    A network disk must be the only target of its job. Its point in time is the job's end.
    """

    targets: tuple[DiskConfig, ...]
    only_begins: bool = False
    has_begun: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeDisk:
    """A disk job that removes the image `top` from the chain of the disk `device`.

    `base` is the backing file of `top`, if it has one. The data of `top` is committed into `base`
    or, with `is_pull`, streamed into the active image.
    """

    device: str
    top: str
    base: str
    is_pull: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorDisk:
    """A disk job that mirrors one of the domain's disks to `disk`, an empty image of the same size.

    The job finishes when both images are in sync. From then on, every write goes to both images
    until `UseMirror` is applied.
    """

    disk: DiskConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class UseMirror:
    """A live change that switches a paused domain from a mirrored disk to its mirror, `disk`."""

    disk: DiskConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class GrowDisk:
    """A disk job that grows a disk to `size` bytes, both in its image and as the guest sees it."""

    device: str
    size: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AbortJob:
    """A disk job that aborts a copy or a mirror, if it is running, so that its targets are closed."""

    job: CopyDisks | MirrorDisk


DiskJob = CopyDisks | MergeDisk | MirrorDisk | GrowDisk | AbortJob
LiveChange = DomainTuning | DeviceChange | UseOverlays | UseMirror
AS_SAVED: Final = ResumeDomain(image="")
# Live changes that are also allowed while the domain is paused, or stopped after a crash.
WHILE_PAUSED: Final = (AttachDisk, UseOverlays, UseMirror)


@dataclass(frozen=True, slots=True, kw_only=True)
class StalledGuest:
    """A guest that a disk error has paused.

    `full_disks` are its disks on volumes that are too small for a write that it has attempted.
    """

    vm_uuid: str
    incarnation: int
    full_disks: tuple[DiskConfig, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class StopProof:
    """The proof that a guest executes nothing on this host, now or later (I1).

    Attributes:
        observation: the stopped domain. It has ended as DESTROYED if the agent has killed it.
        has_exited: the process is gone, with its locks and open volumes. Otherwise the kernel may
            still complete writes that the guest issued earlier.
    """

    observation: DomainObservation
    has_exited: bool


class HypervisorUnavailable(OSError):
    """The hypervisor does not respond, even after a reconnect. Its guests may still be running."""


class MigrationStatus(StrEnum):
    """The state of an incarnation's migration on one host."""

    HERE = "here"  # on this host, with no migration running
    UNDER_WAY = "under_way"  # on this host, with a migration to another one running
    UNDECIDED = "undecided"  # on this host, paused: the migration failed during its hand-over
    NOT_HERE = "not_here"  # no such domain, or an incoming copy that has never run


@dataclass(frozen=True, slots=True, kw_only=True)
class HostDescription:
    """The hardware, software and networks of a host, as its hypervisor reports them.

    Attributes:
        migrate_uri: the `destination_uri` for migrations to this host.
        memory_total: in bytes, like the other amounts of memory.
        memory_overhead: the memory that is not offered to VMs. `memory_unmanaged` is the part of it
            that exceeds the host reserve.
        cpu_info: has the keys of XenAPI's `host.cpu_info`.
        boot_id: an ID that changes with every boot of the machine.
        boot_time_s: the UNIX time of the last boot.
        free_interfaces: the MAC address, by name, of each interface in no bridge or bond.
        virtualization: the map of a `Virtualization`.
    """

    hostname: str
    hypervisor: str
    migrate_uri: str
    memory_total: int
    memory_free: int
    cpu_count: int
    memory_overhead: int = 0
    memory_unmanaged: int = 0
    cpu_info: dict[str, str] = field(default_factory=dict)
    software_version: dict[str, str] = field(default_factory=dict)
    capabilities: tuple[str, ...] = ()
    networks: tuple[HostNetwork, ...] = ()
    boot_id: str = ""
    boot_time_s: int = 0
    bios_strings: dict[str, str] = field(default_factory=dict)
    free_interfaces: dict[str, str] = field(default_factory=dict)
    usb_devices: tuple[UsbDevice, ...] = ()
    pci_devices: tuple[PciDevice, ...] = ()
    virtualization: dict[str, str] = field(default_factory=dict)


class Hypervisor(Protocol):
    """The hypervisor of one host.

    Every method may raise HypervisorUnavailable, except `close`, `prove_stopped`, `vanished_guests`
    and the methods for self-fencing: `destroy_all_fast`, `freeze_guests`, `frozen_guests`,
    `thaw_guests` and `destroy_frozen`.
    """

    @property
    def starts(self) -> StartRequests:
        """The requests of `start` and `resume` that the hypervisor may still execute."""
        ...

    @property
    def clocks(self) -> GuestClocks:
        """The RTCs and system clocks of the guests."""
        ...

    @property
    def cleanups(self) -> Cleanups:
        """The host's open cleanups. The agent runs them, and adds those of its other parts."""
        ...

    async def open(self) -> None:
        """Connect to the hypervisor. May be called again after `close`."""
        ...

    async def close(self) -> None:
        """Disconnect from the hypervisor. Guests keep running."""
        ...

    def probes(self, dependencies: HostDependencies) -> list[Probe]:
        """Return the probes of the hypervisor and of these networks. They work before `open`."""
        ...

    async def describe(self) -> HostDescription:
        """Return the host's description, including its current free memory."""
        ...

    async def connect_network(self, request: ConnectNetwork) -> None:
        """Create a bridge and its uplink if they are missing, and make them persist across reboots.

        Raises:
            PifConfigurationError: they cannot be created. Partial changes are rolled back.
        """
        ...

    async def disconnect_network(self, request: ConnectNetwork) -> None:
        """Remove the bridge and uplink that `connect_network` created, if they exist.

        Raises:
            PifConfigurationError: they cannot be removed.
        """
        ...

    async def inventory(self) -> tuple[DomainObservation, ...]:
        """Return all domains that carry vmpool's metadata, active or not, sorted by VM.

        Incoming migration copies that have never run are omitted.
        """
        ...

    async def unknown_domains(self) -> tuple[str, ...]:
        """Return the names of the domains that vmpool does not manage."""
        ...

    async def find_domains(self, request: FindDomains) -> DomainsFound:
        """Return the host's domains, managed or not, with any obstacles to adopting them."""
        ...

    async def observe(self, vm_uuid: str) -> DomainObservation | None:
        """Return the VM's domain as `inventory` would list it, or None if the VM has no domain."""
        ...

    async def start(self, config: DomainConfig, *, paused: bool) -> DomainObservation:
        """Start the incarnation that `config` describes, unless it is already running or paused.

        An inactive definition of the same or an older incarnation is replaced. If `config.adopts`
        is set, nothing is started. Instead, vmpool adopts the domain with the VM's UUID, running or
        not, without any change that the guest can see.

        Raises:
            OperationNotAllowed: the domain cannot be adopted, or does not match `config`. It is
                left unchanged.
            DomainExists: another incarnation is active, or a newer one has been on this host.
                Nothing was changed.
            XenApiError: the start failed and was cleaned up. The error is BootloaderFailed,
                DiskLocked, DomainBuilderError, FailedToStartEmulator, InvalidValue,
                ValueNotSupported or VmIncompatibleWithThisHost.
        """
        ...

    async def pause(self, vm_uuid: str, incarnation: int) -> DomainObservation:
        """Pause the VCPUs.

        Raises:
            VmBadPowerState: the incarnation is not running here.
        """
        ...

    async def unpause(self, vm_uuid: str, incarnation: int) -> DomainObservation:
        """Resume the VCPUs. This also resolves an UNDECIDED migration in favour of this host.

        Raises:
            VmBadPowerState: the incarnation is not running or paused here.
            DiskLocked: libvirt's lock manager has refused a disk. The domain stays paused.
        """
        ...

    async def stalled_guests(self) -> tuple[StalledGuest, ...]:
        """Return the guests that a disk error has paused.

        The call is cheap if there are none, and does not raise HypervisorUnavailable.
        """
        ...

    async def retry_io(self, vm_uuid: str, incarnation: int) -> None:
        """Resume the guest if a disk error has paused it, which repeats the failed requests.

        `events` reports the guest as resumed only if the requests succeed. A guest that has lost
        its NFS locks can never continue. It is killed instead, and is reported as fenced.
        """
        ...

    async def request_shutdown(self, vm_uuid: str, incarnation: int) -> None:
        """Press the guest's power button, without waiting. `events` reports the shutdown.

        Raises:
            VmBadPowerState: the incarnation is not running here.
        """
        ...

    async def request_agent_shutdown(
        self, vm_uuid: str, incarnation: int, timeout_s: float, /
    ) -> bool:
        """Ask the guest agent to power off the guest, and return whether it has accepted.

        The result is False if the guest is not running or is asleep, or if its agent is missing,
        refuses, or does not respond within `timeout_s`. An agent that accepts may still do nothing.
        """
        ...

    async def wake(self, vm_uuid: str, incarnation: int) -> None:
        """Wake the guest if it is asleep, and otherwise do nothing.

        The call never continues a paused, migrated or frozen guest, so it may run beside any
        command (I1).

        `pause`, `request_shutdown`, `change`, `switch_quiesced`, `signal`, `suspend` and `migrate`
        wake a guest themselves, and raise OperationNotAllowed if it does not stay awake. Queries and
        disk jobs leave a guest asleep.
        """
        ...

    async def change(self, vm_uuid: str, incarnation: int, change: LiveChange) -> DomainObservation:
        """Change the VCPUs, memory, scheduling, devices or disk images of a running domain.

        Changes that need the guest's cooperation complete asynchronously. Use `observe` to see the
        guest's current memory, and whether it has released a device. Disks can also be added and
        switched while the domain is stopped after a crash.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            OperationNotAllowed: the hypervisor or the guest does not support the change.
            InvalidValue: a parameter is not a valid number or CPU list.
            VmPciBusFull: the domain has no slot for a new disk or NIC. Nothing was changed.
        """
        ...

    async def switch_quiesced(
        self,
        vm_uuid: str,
        incarnation: int,
        overlays: tuple[DiskConfig, ...],
        switch: Callable[[], Awaitable[object]] | None = None,
    ) -> Quiescence:
        """Apply `UseOverlays` while the guest's file systems are frozen, and return whether they were.

        The switch also happens if the freeze fails. A thaw that the guest does not confirm is
        retried in the background. The errors are those of `change`.

        `switch` is called instead of `change`, if it is given. It must apply the overlays.
        """
        ...

    async def restore_caches(
        self, vm_uuid: str, incarnation: int, overlays: tuple[DiskConfig, ...]
    ) -> None:
        """Restore the metadata caches of the images that `UseOverlays` has made read-only.

        This is a separate step, so that it does not extend a freeze or a hold. Failures are ignored.
        """
        ...

    def hold(self, vm_uuid: str, incarnation: int) -> AbstractAsyncContextManager[None]:
        """Return a context manager during which the guest neither runs nor has writes in flight.

        The guest's reported state does not change, and `pause` and `unpause` wait for the block. A
        guest that was running continues afterwards, even if the agent dies in the block.

        Raises:
            VmBadPowerState: the incarnation has no process on this host.
            OperationNotAllowed: the guest is migrating, or another program resumed it in the block.
        """
        ...

    async def run_disk_job(
        self, vm_uuid: str, incarnation: int, job: DiskJob, control: CommandControl
    ) -> None:
        """Copy, merge, mirror or grow disk images of a running domain, and wait for the job.

        A repeated call starts over unless the job is already complete. A migration or a switch to
        new overlays aborts a merge. Jobs can also run while the domain is stopped after a crash.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            OperationNotAllowed: the hypervisor does not support the job, or the disk is unknown.
            SrBackendFailure: the job did not complete.
            Cancelled: the command was cancelled.
        """
        ...

    async def signal(self, vm_uuid: str, incarnation: int, signal: DomainSignal) -> None:
        """Send a key or a trigger to the running guest. Not idempotent: every call sends it.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            OperationNotAllowed, ValueNotSupported: the hypervisor or the guest does not support it.
        """
        ...

    async def suspend(self, vm_uuid: str, incarnation: int, image: Image) -> None:
        """Save the running domain's memory to `image`, and undefine the domain.

        The call also succeeds if the domain is already gone and the image is complete.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            VmNoSuspendSr: this host has no directory for suspend images.
        """
        ...

    async def resume(
        self, vm_uuid: str, incarnation: int, image: Image, wanted: ResumeDomain = AS_SAVED
    ) -> DomainObservation:
        """Restore the VM from a saved memory image as a new, paused incarnation.

        The image is not modified. `wanted` lists the disks that replace those recorded in the
        image, and all resources that the guest may use.

        Raises:
            UnsafeImage: the image refers to a host resource that `wanted` does not allow.
            OperationNotAllowed: the image was saved without one of the disks in `wanted`.
            DomainExists: another incarnation is active, or a newer one has been on this host.
                Nothing was changed.
            VmHasNoSuspendVdi: the image does not exist, or belongs to another VM.
        """
        ...

    async def discard_image(self, image: Image) -> None:
        """Delete a saved memory image, if it exists."""
        ...

    async def copy_vtpm(self, copy: CopyVtpm) -> None:
        """Copy the current TPM state of the source VM, if it has any, to the target VM."""
        ...

    async def begin_vtpm_move(self, vm_uuid: str, target: StorageConfig) -> None:
        """Copy a guest's TPM state to the SR `target` too, now and after each change.

        This ends when the guest arrives on a host or stops, or when one of the copies is discarded.
        """
        ...

    async def discard_vtpm(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, is_copy: bool = False
    ) -> None:
        """Remove the state of the VM's TPM, if any. `storage` is the SR that holds it, if any.

        With `is_copy`, only the copy in that location is removed, and the guest keeps its TPM.
        """
        ...

    async def efi_variables(self, vm_uuid: str) -> str:
        """Return the UEFI variables of the VM's domain, in the format of `VM.NVRAM`.

        The domain may be running or stopped. The result is "" for a BIOS guest, and for a VM that
        has not yet run on this host.
        """
        ...

    async def query_guest_agent(self, vm_uuid: str, incarnation: int) -> GuestInfo | None:
        """Return the guest agent's report, or None if there is no guest agent or it times out."""
        ...

    async def query_filesystems(
        self, vm_uuid: str, incarnation: int
    ) -> tuple[Filesystem, ...] | None:
        """Return the guest's fullest file systems, or None if no guest agent lists them in time."""
        ...

    async def bring_online(self, vm_uuid: str, incarnation: int) -> OnlineResources:
        """Ask the guest agent to bring all CPUs and memory online, and return what is online.

        The values are None if there is no guest agent, or if it does not report them.
        """
        ...

    async def vcpu_times(self, vm_uuid: str, incarnation: int) -> tuple[float, ...]:
        """Return the CPU time of each VCPU of the running domain, in seconds. Empty if unknown."""
        ...

    async def dump(self, vm_uuid: str, incarnation: int, path: Path) -> None:
        """Write the domain's memory to `path` as an ELF core file, and keep the domain.

        The guest may be running or crashed.

        Raises:
            VmBadPowerState: the incarnation is not on this host.
            OperationNotAllowed: this hypervisor does not support memory dumps.
        """
        ...

    async def destroy(self, vm_uuid: str, incarnation: int) -> None:
        """Stop the domain, or its incoming migration copy, immediately, and undefine it.

        Raises:
            DomainExists: the domain is of another incarnation, or vmpool does not manage it.
                Nothing was changed.
        """
        ...

    async def migrate(self, vm_uuid: str, incarnation: int, destination: MigrateDomain) -> None:
        """Live-migrate the domain, and return when it is paused at the destination and gone here.

        The guest runs at the destination only after `settle_incoming`. On return, the disks that
        move with the guest are identical on both hosts. The migration continues if the call is
        cancelled or the agent dies (see `migration_status`). The hand-over has not happened as long
        as any part of the domain remains on this host.

        Raises:
            VmBadPowerState: the incarnation is not running here.
            VmMigrateFailed: the guest was not handed over, although the destination may have a
                complete copy.
            OperationNotAllowed: this hypervisor does not support migration.
        """
        ...

    async def wait_handed_over(self, vm_uuid: str) -> None:
        """Wait until the VM's next `migrate` has handed the guest over and its process has exited.

        Call this before `migrate`. Once it returns, the hand-over is certain even if `migrate`
        later raises, and the domain is no longer listed. `migrate` then still cleans up, and the VM
        must not come back to this host until it has returned.

        This call never returns if the migration fails, or if the hypervisor cannot detect the
        hand-over before `migrate` returns.
        """
        ...

    async def memory_progress(self, vm_uuid: str) -> float | None:
        """Return the completed fraction of the VM's running suspend, checkpoint, dump or resume.

        The result is None if there is none, or if the query fails.
        """
        ...

    async def cancel_save(self, vm_uuid: str) -> None:
        """Abort the VM's running suspend, checkpoint or dump, if any. The aborted call fails."""
        ...

    async def cancel_migration(self, vm_uuid: str, *, is_forced: bool = False) -> None:
        """Abort the VM's running migration, if any. The aborted call fails.

        `is_forced` also closes the connections of its disks, so that the migration does not wait
        for a destination that hangs.
        """
        ...

    async def migration_statistics(self, vm_uuid: str) -> MigrationStatistics | None:
        """Return the counters of the VM's outgoing migration, or None if it has none."""
        ...

    async def migration_status(self, vm_uuid: str, incarnation: int) -> MigrationStatus:
        """Return the state of the incarnation's migration on this host."""
        ...

    async def store_incoming_vtpm(
        self, vm_uuid: str, incarnation: int, storage: StorageConfig | None
    ) -> DomainObservation | None:
        """Store the TPM state of a migrated guest in `storage`, without resuming the guest.

        Returns:
            The domain, or None if the incarnation has not arrived completely.

        Raises:
            HypervisorUnavailable: the state cannot be stored now.
        """
        ...

    async def settle_incoming(
        self, vm_uuid: str, incarnation: int, vtpm_storage: StorageConfig | None = None
    ) -> DomainObservation | None:
        """Commit an incoming migration by resuming the guest, or discard an incomplete copy.

        Call this only after the source has reported that the guest is gone there. Otherwise the
        guest may have resumed on the source (split brain).

        Returns:
            The domain, or None if the incarnation has not arrived completely.
        """
        ...

    async def prove_stopped(
        self, vm_uuid: str, incarnation: int, *, kill: bool
    ) -> StopProof | None:
        """Return the proof that the VM has no guest here, or None. Works while the hypervisor hangs.

        With `kill`, a guest of this or an older incarnation gets SIGKILL first. There is no proof
        while the hypervisor may still execute a start of the VM. The call does not wait for an exit,
        so repeat it as needed.

        After a proof, the incarnation's start is revoked, and `events` does not report the stop.
        Once the process has exited, its TPM state is saved. The domain's definition remains.
        """
        ...

    def monitor_waits_s(self) -> dict[tuple[str, int], int]:
        """Return how long a request had waited for each guest's emulator at the last `inventory`.

        The keys are VM UUIDs with incarnations. Guests without an open request are omitted.
        """
        ...

    async def kill(self, vm_uuid: str) -> None:
        """Stop the VM's guest without waiting for its other calls, which then fail."""
        ...

    async def vanished_guests(self) -> tuple[DomainObservation, ...]:
        """Return the domains that were last reported as active, but seem to have no process.

        The call is cheap, and works while the hypervisor hangs. Only `prove_stopped` is certain.
        """
        ...

    async def has_guest_processes(self) -> bool:
        """Return whether any of vmpool's guests has a process, which self-fencing can signal.

        This method and the following five work before `open`, and while the hypervisor hangs.
        """
        ...

    async def destroy_all_fast(self, unbound: UnboundGuests = NONE_UNBOUND) -> tuple[str, ...]:
        """Kill all of vmpool's guests except the `unbound` ones, and return their VM UUIDs.

        This is self-fencing, so it is best effort and never raises. The domain definitions remain
        for later inventories, and `events` does not report the kills.
        """
        ...

    async def freeze_guests(self, unbound: UnboundGuests) -> tuple[str, ...]:
        """Freeze vmpool's guests except the `unbound` ones; return all frozen VMs' UUIDs.

        A frozen guest executes nothing, keeps its memory and its disk locks, and is still observed
        in its previous state. Calls that change it wait or fail. A guest that cannot be frozen
        keeps running. A guest with a PCI device is killed instead, because the device would
        continue to do DMA. `events` reports it as fenced.
        """
        ...

    async def frozen_guests(self) -> tuple[str, ...]:
        """Return the UUIDs of the VMs that this agent, an earlier one or the watchdog has frozen."""
        ...

    async def thaw_guests(self) -> tuple[str, ...]:
        """Thaw all frozen guests, and return their VM UUIDs."""
        ...

    async def destroy_frozen(self, vm_uuids: Collection[str]) -> tuple[str, ...]:
        """Kill these VMs' frozen guests without letting them run, and return the killed VMs' UUIDs."""
        ...

    def events(self) -> AsyncIterator[DomainChanged]:
        """Iterate over the domain changes since the last `open` that this interface did not cause.

        Migrations to and from this host are always included. Several changes of one domain may be
        coalesced into the last one. Only one iterator may be active at a time.
        """
        ...
