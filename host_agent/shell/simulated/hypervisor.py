"""Hypervisor adapter for one host of a SimulatedFabric.

It uses only asyncio, without threads, the wall clock or randomness. Durations and failures are
parameters. The guests live in the fabric, so they survive a restart of the agent. Each call first
waits for its duration, and then changes the domain in one step.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from host_agent.core.control.migration_progress import MigrationStatistics
from host_agent.core.domains.hotplug import OnlineResources
from host_agent.core.domains.pci_devices import assert_assignable
from host_agent.shell.networks.bridges import free_interfaces
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.hypervisor import (
    AS_SAVED,
    WHILE_PAUSED,
    AbortJob,
    CopyDisks,
    DiskJob,
    HostDescription,
    HypervisorUnavailable,
    Image,
    LiveChange,
    MergeDisk,
    MigrationStatus,
    MirrorDisk,
    StalledGuest,
    StopProof,
    UseOverlays,
)
from host_agent.shell.ports.probes import Probe
from host_agent.shell.ports.start_requests import StartRequests
from host_agent.shell.simulated.actions import (
    after_wake,
    apply_signal,
    assert_has_job_disks,
    guest_filesystems,
    guest_info,
    is_stalled,
    observe_domain,
    press_power_button,
    require_active,
    require_running,
    require_started,
    shut_down_by_agent,
    start_domain,
    with_change,
)
from host_agent.shell.simulated.clocks import SimulatedClocks
from host_agent.shell.simulated.cpu_load import VcpuClocks, demand_of
from host_agent.shell.simulated.domain_changes import FabricChangeTracker
from host_agent.shell.simulated.fabric import (
    SimulatedFabric,
    after_freeze,
    after_resume,
    after_stop,
    loop_time,
    record_change,
    with_disks,
)
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from host_agent.shell.simulated.machine import (
    DEFAULT_MACHINE,
    INSTANT,
    SimulatedMachine,
    SimulatedTimings,
)
from shared.hardware.host_conditions import Dependency
from shared.images.control import CommandControl
from shared.protocol.fencing_exemptions import NONE_UNBOUND, UnboundGuests
from shared.protocol.filesystems import Filesystem
from shared.protocol.messages import (
    ConnectNetwork,
    DomainChange,
    DomainChanged,
    DomainConfig,
    DomainObservation,
    DomainSignal,
    DomainState,
    DomainTuning,
    GuestInfo,
    HostDependencies,
    HostNetwork,
    MigrateDomain,
    ResumeDomain,
)
from shared.protocol.requests.found_domains import DomainsFound, FindDomains
from shared.protocol.storage import CopyVtpm, DiskConfig, StorageConfig
from shared.xenapi.enums import PowerState, Quiescence
from shared.xenapi.errors import (
    DomainExists,
    PifConfigurationError,
    VmBadPowerState,
    VmHasNoSuspendVdi,
    VmMigrateFailed,
)

SCHEME: Final = "simulated://"
# The limit of most NICs.
MTU_MAX: Final = 9_000
# A migration notices its cancellation only between two steps.
MIGRATION_STEP_S_MAX: Final = 30.0

Faults = Callable[[str], Exception | None]


def no_faults(_: str) -> Exception | None:
    """Return None for every fault injection point. This is the default `Faults` function."""
    return None


def _kill_for_fencing(domain: SimulatedDomain) -> SimulatedDomain:
    return after_stop(domain, DomainChange.FENCED)


class SimulatedHypervisor:
    """The `Hypervisor` implementation for one host of a fabric.

    `faults` returns the exception to raise at a named injection point, or None. The points are:

    - a method's name, before its effect;
    - that name plus ".answer", after its effect;
    - "migrate.copy", while memory is copied;
    - "migrate.hand_over.arrived" and "migrate.hand_over.lost", which interrupt the hand-over;
    - "migrate.tidy", after the hand-over.
    """

    clocks = SimulatedClocks()

    def __init__(
        self,
        fabric: SimulatedFabric,
        host_name: str,
        *,
        timings: SimulatedTimings = INSTANT,
        machine: SimulatedMachine = DEFAULT_MACHINE,
        faults: Faults = no_faults,
    ) -> None:
        self._fabric = fabric
        self._host = host_name
        self._timings = timings
        self._machine = machine
        self._faults = faults
        self.cleanups, self.starts = Cleanups(), StartRequests()
        self._departures: dict[str, asyncio.Event] = {}
        self._connected: dict[str, HostNetwork] = {}
        self._bonds: dict[str, tuple[str, ...]] = {}
        self._vcpu_clocks = VcpuClocks(machine.cpu_count)
        self._tracker = FabricChangeTracker(fabric, host_name, poll_s=timings.poll_s)

    async def open(self) -> None:
        """Start tracking domain changes."""
        await self._simulate_call("open")
        self._tracker.open()

    async def close(self) -> None:
        """Stop tracking domain changes. The guests keep running."""
        self._tracker.close()

    def probes(self, dependencies: HostDependencies) -> list[Probe]:
        """Return a probe that makes a call at the injection point "check"."""
        check = partial(self._simulate_call, "check")
        return [Probe(name="the hypervisor", dependency=Dependency.HYPERVISOR, check=check)]

    async def describe(self) -> HostDescription:
        """Return the simulated machine's hardware, capabilities and networks.

        The free memory is the total minus the static maximum of each guest with a process. The
        networks include the bridges that `connect_network` has created.
        """
        await self._simulate_call("describe")
        guests = (each.config for each in self._fabric.domains(self._host) if each.domid >= 0)
        used = sum(guest.memory_static_max for guest in guests)
        machine = self._machine
        return HostDescription(
            hostname=self._host,
            hypervisor="simulated",
            migrate_uri=f"{SCHEME}{self._host}",
            memory_total=machine.memory_total,
            memory_free=max(0, machine.memory_total - used),
            cpu_count=machine.cpu_count,
            cpu_info=machine.cpu_info,
            software_version={"hypervisor": "simulated"},
            capabilities=machine.capabilities,
            boot_id=machine.boot_id,
            boot_time_s=machine.boot_time_s,
            bios_strings=machine.bios_strings,
            free_interfaces=self._free_interfaces(),
            usb_devices=machine.usb_devices,
            pci_devices=machine.pci_devices,
            networks=(*machine.networks, *self._connected.values()),
        )

    def _free_interfaces(self) -> dict[str, str]:
        if self._machine.real_networks is not None:
            return free_interfaces()
        bonded = {name for each in self._bonds.values() for name in each}
        free = (name for name in self._machine.free_interfaces if name not in bonded)
        return {name: f"02:00:00:00:00:0{name[-1]}" for name in free}

    async def connect_network(self, request: ConnectNetwork) -> None:
        """Create a bridge with an uplink, simulated unless the machine has `real_networks`.

        A simulated bridge is lost when the agent restarts, like that of a machine without systemd
        after a reboot.

        Raises:
            PifConfigurationError: The MTU of a simulated bridge exceeds MTU_MAX.
        """
        await self._simulate_call("connect_network")
        if (real := self._machine.real_networks) is not None:
            await asyncio.to_thread(real.connect, request)
        elif request.mtu > MTU_MAX:
            raise PifConfigurationError(
                request.bridge, f"{request.device} does not support an MTU of {request.mtu}"
            )
        else:
            self._connected[request.bridge] = HostNetwork(
                bridge=request.bridge, device=request.device, mtu=request.mtu, vlan=request.vlan
            )
            self._bonds[request.bridge] = request.members

    async def disconnect_network(self, request: ConnectNetwork) -> None:
        """Remove a bridge and its uplink."""
        await self._simulate_call("disconnect_network")
        if (real := self._machine.real_networks) is not None:
            await asyncio.to_thread(real.disconnect, request)
        self._connected.pop(request.bridge, None)
        self._bonds.pop(request.bridge, None)

    async def inventory(self) -> tuple[DomainObservation, ...]:
        """Return the states of the host's domains, except incoming copies."""
        await self._simulate_call("inventory")
        return tuple(self._observation(domain) for domain in self._fabric.domains(self._host))

    async def unknown_domains(self) -> tuple[str, ...]:
        """Return (), because a simulated host has only vmpool's domains."""
        await self._simulate_call("unknown_domains")
        return ()

    async def find_domains(self, _request: FindDomains) -> DomainsFound:
        """Return an empty result, because a simulated host has no domains to adopt."""
        return DomainsFound()

    async def observe(self, vm_uuid: str) -> DomainObservation | None:
        """Return the state of a VM's domain, or None if it is missing or still incoming."""
        await self._simulate_call("observe")
        domain = self._fabric.get(self._host, vm_uuid)
        return None if domain is None or domain.comes_from else self._observation(domain)

    async def start(self, config: DomainConfig, *, paused: bool) -> DomainObservation:
        """Start the incarnation of `config`.

        An active domain of the same incarnation is returned unchanged. Otherwise, unrecorded merges
        of the disks are rolled back first.

        Raises:
            DomainExists: Another domain of the VM has a process, is incoming, or is newer.
            DiskLocked: Locks are enforced, and another domain has locked a disk.
            XenApiError: A PCI device cannot be assigned, as in `assert_assignable`.
        """
        state = DomainState.PAUSED if paused else DomainState.RUNNING
        create = partial(self._start_domain, config, state)
        return await self._request_start("start", (config.vm_uuid, config.incarnation), create)

    async def _request_start(
        self, name: str, guest: tuple[str, int], create: Callable[[], SimulatedDomain | None]
    ) -> DomainObservation:
        """Simulate the call `name`, which creates the guest with this VM UUID and incarnation."""
        await self._simulate_call(name, duration_s=self._timings.start_s)
        # The request takes no time, so it is never open.
        self.starts.announce(*guest, None)()
        return self._respond(name, create())

    def _start_domain(self, config: DomainConfig, state: DomainState) -> SimulatedDomain | None:
        def start(domain: SimulatedDomain | None) -> SimulatedDomain:
            started = start_domain(domain, config, state)
            if started is not domain:
                self._assert_assignable(config)
                self._fabric.locks.assert_unlocked(self._host, config)
                self._fabric.roll_back_unrecorded_merges(self._host, config.disks)
            return started

        return self._change(config.vm_uuid, start)

    def _assert_assignable(self, config: DomainConfig) -> None:
        if not config.pci_devices:
            return
        groups = {device.address: device.iommu_group for device in self._machine.pci_devices}
        owners = {
            groups[function.address]: domain.config.vm_uuid
            for domain in self._fabric.store.domains(self._host)
            if domain.domid >= 0
            for assignment in domain.config.pci_devices
            for function in assignment.functions
            if function.address in groups
        }
        assert_assignable(config.pci_devices, self._machine.pci_devices, owners)

    async def pause(self, vm_uuid: str, incarnation: int) -> DomainObservation:
        """Pause the VCPUs, unless they are already paused, and return the domain's state.

        Raises:
            VmBadPowerState: The incarnation is neither running nor paused.
        """
        await self._simulate_call("pause")

        def pause(domain: SimulatedDomain | None) -> SimulatedDomain:
            found = require_active(domain, vm_uuid, incarnation)
            if found.state is DomainState.PAUSED:
                return found
            paused = replace(after_wake(found), state=DomainState.PAUSED)
            return record_change(paused, DomainChange.PAUSED)

        return self._respond("pause", self._change(vm_uuid, pause))

    async def unpause(self, vm_uuid: str, incarnation: int) -> DomainObservation:
        """Resume the VCPUs, which also decides an interrupted migration in favour of this host.

        A running domain is returned unchanged.

        Raises:
            VmBadPowerState: The incarnation is neither running nor paused.
        """
        await self._simulate_call("unpause")

        def unpause(domain: SimulatedDomain | None) -> SimulatedDomain:
            found = require_active(domain, vm_uuid, incarnation)
            return found if found.state is DomainState.RUNNING else after_resume(found)

        return self._respond("unpause", self._change(vm_uuid, unpause))

    async def stalled_guests(self) -> tuple[StalledGuest, ...]:
        """Return the guests that `after_disk_error` has paused. The call takes no time."""
        return tuple(
            StalledGuest(
                vm_uuid=domain.config.vm_uuid,
                incarnation=domain.config.incarnation,
                full_disks=tuple(
                    disk for disk in domain.config.disks if disk.device in domain.full_devices
                ),
            )
            for domain in self._fabric.domains(self._host)
            if is_stalled(domain)
        )

    async def retry_io(self, vm_uuid: str, incarnation: int) -> None:
        """Resume a guest that a disk error has paused. `events` reports that."""
        await self._simulate_call("retry_io")

        def retry(domain: SimulatedDomain | None) -> SimulatedDomain | None:
            if domain and domain.config.incarnation == incarnation and is_stalled(domain):
                return after_resume(domain)
            return domain

        self._fabric.change(self._host, vm_uuid, retry)

    async def request_shutdown(self, vm_uuid: str, incarnation: int) -> None:
        """Press the guest's power button, and return without waiting.

        The guest powers off after `shutdown_s`, unless its VM is configured to ignore the press.

        Raises:
            VmBadPowerState: The incarnation is not running, or is paused.
        """
        await self._simulate_call("request_shutdown")

        def press(domain: SimulatedDomain | None) -> SimulatedDomain:
            found = require_running(domain, vm_uuid, incarnation)
            return press_power_button(found, at=self._fabric.now() + self._timings.shutdown_s)

        self._change(vm_uuid, press)
        self._raise_fault("request_shutdown.answer")

    async def request_agent_shutdown(
        self, vm_uuid: str, incarnation: int, _timeout_s: float
    ) -> bool:
        """Make a guest with a running agent power off after `shutdown_s`. The call takes no time."""
        domain = self._fabric.get(self._host, vm_uuid)
        info = guest_info(domain, incarnation, has_agent=self._machine.guests_have_agents)
        if domain is None or info is None or domain.is_frozen:
            return False
        at = self._fabric.now() + self._timings.shutdown_s
        self._change(vm_uuid, lambda found: found and shut_down_by_agent(found, at=at))
        return True

    async def wake(self, vm_uuid: str, incarnation: int) -> None:
        """Wake the guest if it is asleep. The call takes no time."""
        domain = self._fabric.get(self._host, vm_uuid)
        if domain is not None and domain.is_asleep and domain.config.incarnation == incarnation:
            self._change(vm_uuid, lambda found: require_running(found, vm_uuid, incarnation))

    async def change(self, vm_uuid: str, incarnation: int, change: LiveChange) -> DomainObservation:
        """Apply a live change. The guest complies immediately, unless it refuses to unplug.

        `UseOverlays` with `memory` also saves the domain as that suspend image.

        Raises:
            VmBadPowerState: The incarnation is not running, or is paused and the change is not in
                WHILE_PAUSED.
        """
        name = "tune" if isinstance(change, DomainTuning) else "change_device"
        await self._simulate_call(name)

        def apply(domain: SimulatedDomain | None) -> SimulatedDomain:
            find = require_started if isinstance(change, WHILE_PAUSED) else require_running
            found = after_wake(find(domain, vm_uuid, incarnation))
            if isinstance(change, UseOverlays) and change.memory is not None:
                self._fabric.store.write_image(str(change.memory), found)
            return with_change(found, change)

        return self._respond(name, self._change(vm_uuid, apply))

    async def switch_quiesced(
        self,
        vm_uuid: str,
        incarnation: int,
        overlays: tuple[DiskConfig, ...],
        switch: Callable[[], Awaitable[object]] | None = None,
    ) -> Quiescence:
        """Switch to the overlays. A simulated guest has no file systems to freeze."""
        await (switch or partial(self.change, vm_uuid, incarnation, UseOverlays(disks=overlays)))()
        return Quiescence.UNAVAILABLE

    async def restore_caches(
        self, vm_uuid: str, incarnation: int, overlays: tuple[DiskConfig, ...]
    ) -> None:
        """Do nothing, because simulated images have no metadata caches."""

    @asynccontextmanager
    async def hold(self, vm_uuid: str, incarnation: int) -> AsyncIterator[None]:
        """Check that the domain exists. A simulated guest writes nothing, so it is not paused."""
        await self._simulate_call("pause")
        require_started(self._fabric.get(self._host, vm_uuid), vm_uuid, incarnation)
        yield

    async def run_disk_job(
        self, vm_uuid: str, incarnation: int, job: DiskJob, control: CommandControl
    ) -> None:
        """Mirror a disk or merge its images. For other jobs, only check the domain and its disks.

        The simulated storage makes the copies of disks. A merge takes `merge_s`. No progress is
        reported.

        Raises:
            VmBadPowerState: The incarnation has no process on the host.
            OperationNotAllowed: The domain lacks a disk that the job needs.
            Cancelled: `control` was cancelled before the job took effect.
        """
        merge_s = self._timings.merge_s if isinstance(job, MergeDisk) else 0.0
        await self._simulate_call("disk_job", duration_s=merge_s)
        domain = require_started(self._fabric.get(self._host, vm_uuid), vm_uuid, incarnation)
        assert_has_job_disks(domain, job)
        if isinstance(job, AbortJob):
            return  # A simulated job never outlasts its call.
        control.check()
        if not (isinstance(job, CopyDisks) and job.has_begun):
            self._finish_disk_job(domain, job)
        self._raise_fault("disk_job.answer")

    def _finish_disk_job(self, domain: SimulatedDomain, job: DiskJob) -> None:
        if isinstance(job, MirrorDisk):
            self._fabric.mirror(self._host, domain, self._host, job.disk)
        elif isinstance(job, MergeDisk):
            self._fabric.merge(self._host, domain, job)

    async def signal(self, vm_uuid: str, incarnation: int, signal: DomainSignal) -> None:
        """Apply a SysRq key or a trigger to the guest, which may reboot, stop or crash it.

        The effect is reported through `events`; see `apply_signal`.

        Raises:
            VmBadPowerState: The incarnation is not running, or is paused.
        """
        await self._simulate_call("signal")
        now = self._fabric.now()
        self._fabric.change(
            self._host,
            vm_uuid,
            lambda domain: apply_signal(
                require_running(domain, vm_uuid, incarnation), signal, now=now
            ),
        )
        self._raise_fault("signal.answer")

    async def suspend(self, vm_uuid: str, incarnation: int, image: Image) -> None:
        """Save the domain to `image` and remove it, in one step.

        If the domain is gone and `image` already contains this VM, the call succeeds without a
        change.

        Raises:
            VmBadPowerState: The incarnation is not running, or is paused.
        """
        await self._simulate_call("suspend")
        store = self._fabric.store

        def save(domain: SimulatedDomain | None) -> SimulatedDomain | None:
            existing = store.read_image(str(image))
            if domain is None and existing is not None and existing.config.vm_uuid == vm_uuid:
                return None
            store.write_image(str(image), require_running(domain, vm_uuid, incarnation))
            return None

        self._change(vm_uuid, save)
        self._raise_fault("suspend.answer")

    async def resume(
        self, vm_uuid: str, incarnation: int, image: Image, wanted: ResumeDomain = AS_SAVED
    ) -> DomainObservation:
        """Restore a domain from a suspend image, as a paused guest of this incarnation.

        The disks in `wanted` replace the saved disks with the same device names. The domain is then
        created as in `start`, with the same checks and errors.

        Raises:
            VmHasNoSuspendVdi: The image does not exist, or belongs to another VM.
        """

        def restore() -> SimulatedDomain | None:
            saved = self._fabric.store.read_image(str(image))
            if saved is None or saved.config.vm_uuid != vm_uuid:
                raise VmHasNoSuspendVdi(vm_uuid)
            new_disks = with_disks(saved.config.disks, wanted.disks)
            config = replace(
                saved.config, incarnation=incarnation, disks=new_disks, limits=wanted.limits
            )
            return self._start_domain(config, DomainState.PAUSED)

        return await self._request_start("resume", (vm_uuid, incarnation), restore)

    async def discard_image(self, image: Image) -> None:
        """Remove a suspend image."""
        await self._simulate_call("discard_image")
        self._fabric.store.remove_image(str(image))

    async def copy_vtpm(self, copy: CopyVtpm) -> None:
        """Copy nothing, because simulated TPMs have no state."""
        await self._simulate_call("copy_vtpm")

    async def begin_vtpm_move(self, vm_uuid: str, target: StorageConfig) -> None:
        """Copy nothing, because simulated TPMs have no state."""
        await self._simulate_call("begin_vtpm_move")

    async def discard_vtpm(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, is_copy: bool = False
    ) -> None:
        """Discard nothing, because simulated TPMs have no state."""
        await self._simulate_call("discard_vtpm")

    async def efi_variables(self, vm_uuid: str) -> str:
        """Return "", because simulated firmware writes no EFI variables."""
        return ""

    async def query_guest_agent(self, vm_uuid: str, incarnation: int) -> GuestInfo | None:
        """Return the guest agent's report, or None if the guest has no running agent."""
        await self._simulate_call("query_guest_agent")
        domain = self._fabric.get(self._host, vm_uuid)
        return guest_info(domain, incarnation, has_agent=self._machine.guests_have_agents)

    async def query_filesystems(
        self, vm_uuid: str, incarnation: int
    ) -> tuple[Filesystem, ...] | None:
        """Return the guest's root file system, or None if the guest has no running agent."""
        domain = self._fabric.get(self._host, vm_uuid)
        return guest_filesystems(domain, incarnation, has_agent=self._machine.guests_have_agents)

    async def bring_online(self, vm_uuid: str, incarnation: int) -> OnlineResources:
        """Return the guest's whole size if it has a running agent."""
        domain = self._fabric.get(self._host, vm_uuid)
        has_agent = self._machine.guests_have_agents
        if domain is None or guest_info(domain, incarnation, has_agent=has_agent) is None:
            return OnlineResources()
        return OnlineResources(domain.config.memory_static_max, domain.config.vcpus_at_startup)

    async def vcpu_times(self, vm_uuid: str, incarnation: int) -> tuple[float, ...]:
        """Return each VCPU's run time in seconds, or () if the guest has no defined load."""
        domain = self._fabric.get(self._host, vm_uuid)
        if domain is None or domain.config.incarnation != incarnation or demand_of(domain) is None:
            return ()
        return self._vcpu_clocks.read(domain, self._fabric.domains(self._host), loop_time())

    async def dump(self, vm_uuid: str, incarnation: int, path: Path) -> None:
        """Store the domain's state under `path`, in place of a memory dump.

        Raises:
            VmBadPowerState: This incarnation has no process on the host.
        """
        await self._simulate_call("dump")
        found = self._fabric.get(self._host, vm_uuid)
        if found is None or found.domid < 0 or found.config.incarnation != incarnation:
            raise VmBadPowerState(vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.HALTED)
        self._fabric.store.write_image(str(path), found)

    async def destroy(self, vm_uuid: str, incarnation: int) -> None:
        """Stop and remove the domain, if any. Raise DomainExists if it is another incarnation."""
        await self._simulate_call("destroy")

        def remove(domain: SimulatedDomain | None) -> SimulatedDomain | None:
            if domain is not None and domain.config.incarnation != incarnation:
                raise DomainExists(vm_uuid, str(domain.domid))
            return None

        self._change(vm_uuid, remove)
        self._raise_fault("destroy.answer")

    async def migrate(self, vm_uuid: str, incarnation: int, destination: MigrateDomain) -> None:
        """Migrate the domain. The fabric completes it on schedule, even if this call is cancelled.

        The call takes at least ten steps over `migrate_s`, and waits for the hand-over, after
        which the guest is paused on the destination. It then wakes `wait_handed_over`. An error
        during the copy aborts the migration.

        Raises:
            VmBadPowerState: The incarnation is not running, or is paused.
            VmMigrateFailed: The destination cannot accept the domain, or the domain has not moved.
        """
        await self._simulate_call("migrate")
        target = destination.destination_uri.removeprefix(SCHEME) or destination.destination_host
        await self.wake(vm_uuid, incarnation)
        guest = require_running(self._fabric.get(self._host, vm_uuid), vm_uuid, incarnation)
        self._assert_destination_ready(guest, target, destination)
        begins_at = self._fabric.now()
        # A migration needs a nonzero duration, during which it can fail.
        ends_at = begins_at + max(self._timings.migrate_s, 1e-6)
        begin = partial(self._fabric.begin_migration, self._host, vm_uuid, target, ends_at=ends_at)
        if not begin(disks=destination.disks, above=destination.above):
            raise VmMigrateFailed(
                vm_uuid, self._host, target, "the destination cannot accept the domain"
            )
        self._tracker.mark_reported(vm_uuid, self._fabric.get(self._host, vm_uuid))
        try:
            steps = max(10, math.ceil(self._timings.migrate_s / MIGRATION_STEP_S_MAX))
            for step in range(1, steps + 1):
                self._raise_fault("migrate.copy")
                self._inject_hand_over_fault(vm_uuid, target, is_last=step == steps)
                step_ends_at = begins_at + (ends_at - begins_at) * step / steps
                await asyncio.sleep(max(0.0, step_ends_at - self._fabric.now()))
                domain = self._fabric.get(self._host, vm_uuid)
                if domain is None or not domain.moves_to:
                    break
        except Exception:
            # Not on a cancellation, because a migration continues when its agent exits.
            self._fabric.abort_migration(self._host, vm_uuid)
            raise
        if self._fabric.get(self._host, vm_uuid) is not None:
            raise VmMigrateFailed(vm_uuid, self._host, target, "the domain has not moved")
        self._raise_fault("migrate.answer")
        self._departures.pop(vm_uuid, asyncio.Event()).set()
        await self._simulate_call("migrate.tidy")

    def _assert_destination_ready(
        self, domain: SimulatedDomain, target: str, destination: MigrateDomain
    ) -> None:
        """Raise VmMigrateFailed if `target` cannot open the disks. Files can always be opened."""

    async def wait_handed_over(self, vm_uuid: str) -> None:
        """Wait for a migration's hand-over, which is one call duration before `migrate` returns.

        The call never returns if the migration fails, or if the hand-over preceded the call.
        """
        departure = self._departures[vm_uuid] = asyncio.Event()
        try:
            await departure.wait()
        finally:
            self._departures.pop(vm_uuid, None)

    def _inject_hand_over_fault(self, vm_uuid: str, target: str, *, is_last: bool) -> None:
        """In a migration's last step, interrupt the hand-over and raise if a fault is injected."""
        for end in ("arrived", "lost") if is_last else ():
            if error := self._faults(f"migrate.hand_over.{end}"):
                self._fabric.interrupt_hand_over(self._host, vm_uuid, arrived=end == "arrived")
                raise VmMigrateFailed(vm_uuid, self._host, target, str(error))

    async def memory_progress(self, vm_uuid: str) -> float | None:
        """Return None, because a simulated guest is saved and restored in one step."""
        return None

    async def cancel_save(self, vm_uuid: str) -> None:
        """Do nothing, because a simulated guest is saved in one step."""

    async def cancel_migration(self, vm_uuid: str, *, is_forced: bool = False) -> None:
        """Abort a migration before its hand-over."""
        await self._simulate_call("cancel_migration")
        self._fabric.abort_migration(self._host, vm_uuid)

    async def migration_statistics(self, vm_uuid: str) -> MigrationStatistics | None:
        """Return the counters of a migration that sends the memory once, at a constant rate."""
        await self._simulate_call("migration_statistics")
        domain = self._fabric.get(self._host, vm_uuid)
        if domain is None or not domain.moves_to:
            return None
        left_s = domain.moves_at - self._fabric.now()
        return linear_statistics(domain, 1 - left_s / max(self._timings.migrate_s, left_s, 1e-6))

    async def migration_status(self, vm_uuid: str, incarnation: int) -> MigrationStatus:
        """Return whether the incarnation is here, leaving, or paused by a failed hand-over.

        The result is NOT_HERE if the domain is missing, stopped, still incoming or of another
        incarnation.
        """
        await self._simulate_call("migration_status")
        domain = self._fabric.get(self._host, vm_uuid)
        if domain is None or domain.config.incarnation != incarnation:
            return MigrationStatus.NOT_HERE
        if domain.domid < 0 or domain.comes_from:
            return MigrationStatus.NOT_HERE
        if domain.is_undecided:
            return MigrationStatus.UNDECIDED
        return MigrationStatus.UNDER_WAY if domain.moves_to else MigrationStatus.HERE

    async def store_incoming_vtpm(
        self, vm_uuid: str, incarnation: int, storage: StorageConfig | None
    ) -> DomainObservation | None:
        """Return the incarnation if it has arrived completely. Simulated TPMs have no state."""
        await self._simulate_call("store_incoming_vtpm")
        domain = self._fabric.get(self._host, vm_uuid)
        if domain is None or domain.comes_from or domain.config.incarnation != incarnation:
            return None
        return self._observation(domain) if domain.domid >= 0 else None

    async def settle_incoming(
        self, vm_uuid: str, incarnation: int, vtpm_storage: StorageConfig | None = None
    ) -> DomainObservation | None:
        """Resume a completely arrived incarnation and return it, or remove an incomplete copy.

        An incoming copy is removed whatever its incarnation. A running domain is returned
        unchanged. The result is None if this incarnation has no process here.
        """
        await self._simulate_call("settle_incoming")

        def resume_or_remove(domain: SimulatedDomain | None) -> SimulatedDomain | None:
            if domain is None or domain.comes_from:
                return None
            if domain.config.incarnation != incarnation or domain.state is not DomainState.PAUSED:
                return domain
            return after_resume(require_started(domain, vm_uuid, incarnation))

        domain = self._change(vm_uuid, resume_or_remove)
        if domain is None or domain.config.incarnation != incarnation or domain.domid < 0:
            return None
        return self._observation(domain)

    async def prove_stopped(
        self, vm_uuid: str, incarnation: int, *, kill: bool
    ) -> StopProof | None:
        """Return the proof that the VM has no guest, or None. The call takes no time."""
        domain = self._fabric.get(self._host, vm_uuid)
        if domain is not None and (domain.comes_from or domain.config.incarnation > incarnation):
            return None
        if domain is not None and domain.domid >= 0 and not kill:
            return None
        if not self.starts.revoke(vm_uuid, incarnation, exited=self._exited_daemons()):
            return None
        domain = self._change(vm_uuid, lambda x: x and after_stop(x, DomainChange.DESTROYED))
        gone = DomainObservation(
            vm_uuid=vm_uuid, incarnation=incarnation, state=DomainState.SHUTOFF
        )
        return StopProof(observation=self._observation(domain) if domain else gone, has_exited=True)

    def _exited_daemons(self) -> Collection[Hashable]:
        """Return the daemons that can execute no request any more. None stands for an earlier agent's."""
        return (None,)

    def monitor_waits_s(self) -> dict[tuple[str, int], int]:
        """Return no waits, because a simulated guest has no emulator."""
        return {}

    async def kill(self, vm_uuid: str) -> None:
        """Stop the VM's guest, and keep its domain."""
        self._change(vm_uuid, lambda x: x and after_stop(x, DomainChange.DESTROYED))

    async def vanished_guests(self) -> tuple[DomainObservation, ...]:
        """Return the domains that have stopped since they were last reported."""
        stopped = (x.config.vm_uuid for x in self._fabric.domains(self._host) if x.domid < 0)
        reported = map(self._tracker.last_reported, stopped)
        return tuple(self._observation(x) for x in reported if x is not None and x.domid >= 0)

    async def has_guest_processes(self) -> bool:
        """Return whether any domain has a process."""
        return any(domain.domid >= 0 for domain in self._fabric.domains(self._host))

    async def destroy_all_fast(self, unbound: UnboundGuests = NONE_UNBOUND) -> tuple[str, ...]:
        """Kill all guests except those in `unbound`, and return the UUIDs of their VMs.

        The domains stay defined, shut off as FENCED, and `events` does not yield these stops.
        """
        return self._change_guests(
            lambda domain: domain.config.vm_uuid not in unbound, _kill_for_fencing
        )

    async def freeze_guests(self, unbound: UnboundGuests) -> tuple[str, ...]:
        """Freeze all guests except those in `unbound`, and return the UUIDs of their VMs.

        Their outgoing migrations are aborted. The result includes the guests that were already
        frozen. A guest with a PCI device is killed instead, which `events` yields.
        """
        for guest in (x.config for x in self._fabric.domains(self._host) if x.domid >= 0):
            if guest.pci_devices and guest.vm_uuid not in unbound:
                self._fabric.change(self._host, guest.vm_uuid, lambda x: x and _kill_for_fencing(x))
        self._change_guests(
            lambda x: not x.is_frozen and x.config.vm_uuid not in unbound, after_freeze
        )
        return tuple(vm_uuid for vm_uuid in await self.frozen_guests() if vm_uuid not in unbound)

    async def frozen_guests(self) -> tuple[str, ...]:
        """Return the VM UUIDs of the frozen guests."""
        return tuple(x.config.vm_uuid for x in self._fabric.domains(self._host) if x.is_frozen)

    async def thaw_guests(self) -> tuple[str, ...]:
        """Unfreeze all frozen guests, and return their VM UUIDs."""
        return self._change_guests(lambda x: x.is_frozen, partial(replace, is_frozen=False))

    async def destroy_frozen(self, vm_uuids: Collection[str]) -> tuple[str, ...]:
        """Kill the frozen guests of these VMs, and return the VM UUIDs of those killed."""
        return self._change_guests(
            lambda x: x.is_frozen and x.config.vm_uuid in vm_uuids, _kill_for_fencing
        )

    def _change_guests(
        self,
        is_selected: Callable[[SimulatedDomain], bool],
        transform: Callable[[SimulatedDomain], SimulatedDomain],
    ) -> tuple[str, ...]:
        """Apply `transform` to the selected domains with a process, and return their VM UUIDs.

        Domains that `transform` stops are marked as reported, so `events` does not yield them.
        """
        guests = (domain for domain in self._fabric.domains(self._host) if domain.domid >= 0)
        selected = tuple(domain.config.vm_uuid for domain in guests if is_selected(domain))
        for vm_uuid in selected:
            domain = self._fabric.change(self._host, vm_uuid, lambda x: x and transform(x))
            # The agent reports its kills itself. An unreported change of a frozen guest stays
            # pending.
            if domain is None or domain.domid < 0:
                self._tracker.mark_up_to_date(vm_uuid, domain)
        return selected

    async def events(self) -> AsyncIterator[DomainChanged]:
        """Yield the domain changes that have not been reported yet, as they happen."""
        while True:
            for vm_uuid in await self._wait_for_changes():
                if changed := self._unreported_change(vm_uuid):
                    yield changed

    async def _wait_for_changes(self) -> list[str]:
        return await self._tracker.wait_for_changed()

    def _unreported_change(self, vm_uuid: str) -> DomainChanged | None:
        domain = self._fabric.get(self._host, vm_uuid)
        if unreported := self._tracker.compare(vm_uuid, domain):
            changed = unreported.domain
            return DomainChanged(
                change=unreported.change,
                observation=self._observation(changed),
                is_by_watchdog=unreported.change is DomainChange.REBOOTED
                and changed.watchdog_change == changed.changes,
            )
        return None

    def _change(
        self,
        vm_uuid: str,
        transform: Callable[[SimulatedDomain | None], SimulatedDomain | None],
    ) -> SimulatedDomain | None:
        """Change a domain on behalf of the agent, and mark the change as reported."""
        domain = self._fabric.change(self._host, vm_uuid, transform)
        self._tracker.mark_up_to_date(vm_uuid, domain)
        return domain

    def _respond(self, name: str, domain: SimulatedDomain | None) -> DomainObservation:
        """Return the observation of `domain`, or raise the fault injected at `name`.answer.

        Such a fault simulates a call that took effect, but whose response was lost.
        """
        self._raise_fault(f"{name}.answer")
        assert domain is not None
        return self._observation(domain)

    async def _simulate_call(self, name: str, *, duration_s: float = 0.0) -> None:
        """Sleep for a call's duration, and raise if the host has no power or a fault is injected."""
        self._assert_alive()
        await asyncio.sleep(duration_s + self._timings.call_s)
        self._assert_alive()
        self._raise_fault(name)

    def _assert_alive(self) -> None:
        if self._fabric.is_dead(self._host):
            raise HypervisorUnavailable(f"simulated host {self._host} has no power")

    def _raise_fault(self, point: str) -> None:
        if error := self._faults(point):
            raise error

    def _observation(self, domain: SimulatedDomain) -> DomainObservation:
        return observe_domain(domain, self._machine.vendor, self._machine.features)


def linear_statistics(domain: SimulatedDomain, fraction: float) -> MigrationStatistics:
    """Return the counters of a migration that has sent this fraction of the domain's memory."""
    total = domain.config.memory_static_max
    sent = int(total * fraction)
    return MigrationStatistics(
        total_bytes=total, sent_bytes=sent, remaining_bytes=total - sent, memory_pass=1
    )
