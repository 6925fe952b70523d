"""The `Hypervisor` adapter for libvirt: QEMU through libvirtd or an embedded driver.

libvirt calls block, so they run in bounded thread pools. Migrations have a separate pool. If the
connection breaks or libvirt times out, the connection is dropped. The call is retried on a new one
unless `reconnect_s_max` has passed since it began, which with the default settings is always so
after a timeout. Every call must be idempotent. Migrations are never retried.

A call for a guest on stalled storage can block for as long as the outage lasts. The thread pools are
therefore partitioned by the set of SRs that a guest uses
(docs/design/host-health.md#stalled-storage).

Calls and event handling hold the VM's lock, so that an event never reports a change that a call is
about to return.
"""

import asyncio
import contextlib
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from operator import methodcaller
from pathlib import Path
from signal import SIGCONT, SIGKILL
from threading import Thread
from typing import Any, Final, TypeVar

import anyio
from libvirt import libvirtError

from host_agent.core.control.migration_progress import MigrationStatistics
from host_agent.core.domains.hotplug import OnlineResources
from host_agent.core.domains.pygrub import wants_grub
from host_agent.core.domains.state import DomainStatus
from host_agent.core.domains.topology_features import QemuHost
from host_agent.core.domains.xml import DomainEmulation, domain_name, domain_xml
from host_agent.shell.images.boot_sectors import bootable_disk_index, can_bios_boot
from host_agent.shell.incoming_migration.proxy import SYSTEM_URI
from host_agent.shell.libvirt.actions import send_signal, tune
from host_agent.shell.libvirt.adoption import adopt_domain, find_domains
from host_agent.shell.libvirt.clocks import LibvirtClocks
from host_agent.shell.libvirt.connection import LibvirtConnection
from host_agent.shell.libvirt.devices import change_device
from host_agent.shell.libvirt.disk_errors import DiskErrorRecovery
from host_agent.shell.libvirt.disk_jobs import run_job
from host_agent.shell.libvirt.domain_changes import DomainChangeTracker
from host_agent.shell.libvirt.guest import (
    query_filesystems,
    query_guest_info,
    request_agent_shutdown,
    vcpu_times,
)
from host_agent.shell.libvirt.holds import Holds
from host_agent.shell.libvirt.hotplug import bring_dimms_online, bring_online
from host_agent.shell.libvirt.image_chains import restore_caches
from host_agent.shell.libvirt.jobs import MIGRATION_OUT, SAVES_MEMORY
from host_agent.shell.libvirt.local_vtpms import FINAL_COPY_TIMEOUT_S, create_local_vtpms
from host_agent.shell.libvirt.memory_progress import (
    ProgressQuery,
    restored_fraction,
    saved_fraction,
    wait_while_progressing,
)
from host_agent.shell.libvirt.migration import (
    BandwidthShare,
    disconnect_mirrors,
    read_statistics,
    shares_bandwidth,
)
from host_agent.shell.libvirt.migration_relay import relay_if_needed
from host_agent.shell.libvirt.process import DaemonCheck
from host_agent.shell.libvirt.quiescing import Quiescer
from host_agent.shell.libvirt.saved_domains import dump, image_path, xml_for_restore
from host_agent.shell.libvirt.settings import (
    SOCKET_DIRECTORY,
    LibvirtSettings,
    MigrationTarget,
    assert_bootable,
    build_host_description,
    cgroup_version,
    migration_target,
    optional_hardware,
    prepare_embedded,
)
from host_agent.shell.libvirt.usb import with_usb
from host_agent.shell.networks.bridges import can_create_bridges, merge_libvirt_networks
from host_agent.shell.networks.interfaces import MachineNetworks
from host_agent.shell.networks.link_checks import LinkChecks
from host_agent.shell.networks.mtu import limit_to_bridges
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.hypervisor import (
    AS_SAVED,
    WHILE_PAUSED,
    DiskJob,
    HostDescription,
    HypervisorUnavailable,
    Image,
    LiveChange,
    MigrationStatus,
    StalledGuest,
    StopProof,
    UseOverlays,
)
from host_agent.shell.ports.probes import Probe
from host_agent.shell.qemu.console_logs import ConsoleLogs
from host_agent.shell.qemu.departure import wait_for_hand_over
from host_agent.shell.qemu.firmware import read_nvram
from host_agent.shell.qemu.grub_image import install_grub_image
from host_agent.shell.qemu.helper_probes import HelperDaemon, check_emulator, helper_daemons
from host_agent.shell.qemu.host_memory import HostMemory
from host_agent.shell.qemu.migration_sockets import MigrationSockets
from host_agent.shell.qemu.pci_bus import PciBus
from host_agent.shell.qemu.pid_files import embedded_root
from host_agent.shell.qemu.processes import (
    find_guests,
    freeze_guests,
    kill_guests,
    signal_frozen_guests,
)
from host_agent.shell.qemu.stop_proofs import GuestFate, GuestProcesses
from host_agent.shell.qemu.system_disk import SystemDisks
from host_agent.shell.qemu.variable_copies import with_copied_variables
from shared.hardware.accelerator import (
    FIRST_PROBE_TIMEOUT_S,
    PROBE_TIMEOUT_S,
    PROVISIONAL_REASONS,
    select_accelerator,
)
from shared.hardware.host_conditions import Dependency
from shared.hardware.host_facts import KVM, AcceleratorReason, Virtualization
from shared.images.control import CommandControl
from shared.images.space_claims import SpaceRequest
from shared.images.space_guard import abort_when_cancelled, guard_space
from shared.process.backoff import Backoff
from shared.process.threads import (
    PartitionedThreads,
    directories_of,
    in_sr_thread,
    on_sr_file,
    suppress_thread_shortage,
)
from shared.protocol.fencing_exemptions import NONE_UNBOUND, UnboundGuests
from shared.protocol.filesystems import Filesystem
from shared.protocol.messages import (
    AttachNic,
    ConnectNetwork,
    DetachNic,
    DomainChange,
    DomainChanged,
    DomainConfig,
    DomainObservation,
    DomainSignal,
    DomainState,
    DomainTuning,
    GuestInfo,
    HostDependencies,
    MigrateDomain,
    ResumeDomain,
    SetDeviceLimits,
    SetDomainScheduler,
)
from shared.protocol.requests.found_domains import DomainsFound, FindDomains
from shared.protocol.storage import CopyVtpm, DiskConfig, StorageConfig
from shared.xenapi.enums import Quiescence
from shared.xenapi.errors import (
    BootloaderFailed,
    OperationNotAllowed,
    PifConfigurationError,
    VmMigrateFailed,
    VmNoSuspendSr,
    XenApiError,
)
from shared.xenapi.virtual_hardware import PYGRUB

T = TypeVar("T")

_RECONNECT_DELAY_S_MIN: Final = 0.1
_RECONNECT_DELAY_S_MAX: Final = 2.0
_PROBE_DELAY_S_MIN: Final = 5.0
_PROBE_DELAY_S_MAX: Final = 600.0
_POLL_INTERVAL_S: Final = 2.0
_PROGRESS_INTERVAL_S: Final = 0.5
_CLOSE_TIMEOUT_S: Final = 5.0
_SLOW_CHECK_S: Final = 1.0
_LATE_EVENT_DELAY_S: Final = 0.3
# Guests that libvirt has not stopped in this time are killed by signal.
_KILL_GRACE_PERIOD_S: Final = 1.0
# A guest with PCI devices starts only after all of its memory is pinned, at least at this rate.
_PIN_BYTES_PER_S: Final = 256 << 20
# The partition of the threads that inspect processes, and therefore never wait for libvirt.
_PROCESSES: Final = "processes"
# The partition of the threads that check PCI devices before a start.
_PCI: Final = "PCI"
# The live changes of state that the drift watch repairs.
_CHANGES_HOST_STATE: Final = (AttachNic, DetachNic, SetDeviceLimits, SetDomainScheduler)


async def _probe_accelerator(timeout_s: float) -> Virtualization:
    # The agent's exit would wait for a thread of asyncio's executor.
    return await anyio.to_thread.run_sync(select_accelerator, timeout_s, abandon_on_cancel=True)


class LibvirtHypervisor:
    """The libvirt hypervisor of one host. `Hypervisor` documents the contract of each method."""

    def __init__(self, settings: LibvirtSettings) -> None:
        self._settings, self.uri = settings, settings.uri
        self._monitor_waits_s: dict[tuple[str, int], int] = {}
        self.cleanups = Cleanups()
        self.quiescer = Quiescer(self._call, self.cleanups, self.srs_of)
        self._call_threads = PartitionedThreads(settings.calls_max, "libvirt-call")
        self._migration_threads = PartitionedThreads(settings.migrations_max, "libvirt-migration")
        self._locks: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()
        self._tracker = DomainChangeTracker()
        self._processes, self._pci = GuestProcesses(settings.uri), PciBus(settings.uri)
        self.starts = self._processes.starts
        self._disk_errors = DiskErrorRecovery(
            settings.uri,
            self._tracker,
            call=self._call_vm,
            lock_of=self._lock,
            system_disks=SystemDisks(settings.state_directories),
            has_frozen_guests=lambda: self.has_frozen_guests,
        )
        self._holds = Holds(
            settings.uri,
            self.cleanups,
            call=self._call_vm,
            has_frozen_guests=lambda: self.has_frozen_guests,
        )
        # For each outgoing migration, whether the hand-over has been reported. The domain is then
        # hidden, because the pool would treat it as stale.
        self._is_handed_over: dict[str, bool] = {}
        # The VMs whose migration waits for a thread.
        self.migration_sockets = MigrationSockets(settings.uri)
        self._queued_migrations: set[str] = set()
        # The memory image of each VM that is being resumed.
        self._restored_images: dict[str, Path] = {}
        self._connection: LibvirtConnection | None = None
        self._connect_lock = asyncio.Lock()
        self._daemon, self._links = DaemonCheck(settings.uri), LinkChecks()
        helpers = helper_daemons() if settings.uri == SYSTEM_URI else []
        self._helpers = [HelperDaemon(name) for name in helpers]
        self._emulation = DomainEmulation(driver="")
        self.virtualization = Virtualization()
        self.memory = HostMemory(
            settings.uri,
            reserve=settings.memory_reserve,
            state_directories=settings.state_directories,
        )
        self.console_logs = ConsoleLogs(settings.console_directory)
        self.vtpms = create_local_vtpms(settings, self.cleanups)
        # Self-fencing must not wait for a thread behind calls that hang on libvirt or on storage.
        self._signal_thread = ThreadPoolExecutor(1, "guest-signals")
        # A query of a frozen QEMU would block the domain in libvirt until the guest is thawed.
        self.has_frozen_guests = False
        self.clocks = LibvirtClocks(self.on_libvirt, lambda: self.has_frozen_guests)

    # The host.

    async def open(self) -> None:
        """Connect to libvirt, select the accelerator, and start tracking domain changes.

        For an embedded driver, its root directory is prepared first. The existing domains count as
        reported.
        """
        socket_directory = ""
        if root := embedded_root(self._settings.uri):
            await asyncio.to_thread(prepare_embedded, root)
            socket_directory = str(root / SOCKET_DIRECTORY)
        driver = await self._call(lambda libvirt: libvirt.driver)
        if driver == "qemu":
            await self._call_threads.run(_PROCESSES, self._processes.identify_daemon)
            await self._select_virtualization()
        self._emulation = DomainEmulation(
            driver=driver,
            accelerator=self.virtualization.accelerator or self._settings.accelerator or "none",
            console_directory=self._settings.console_directory,
            socket_directory=socket_directory,
            has_vnc=self._settings.has_vnc,
            cgroup=cgroup_version(),
        )
        self._tracker.reset(domains := await self.inventory())
        await self._holds.recover(domains)

    async def _select_virtualization(self) -> None:
        """Read the confinement, and select the accelerator unless an earlier connection has."""
        confinement = await self._call(lambda libvirt: libvirt.security_model)
        selected = self.virtualization
        if configured := self._settings.accelerator:
            selected = Virtualization(accelerator=configured, reason=AcceleratorReason.CONFIGURED)
        elif not selected.accelerator:
            selected = await _probe_accelerator(FIRST_PROBE_TIMEOUT_S)
        self.virtualization = replace(selected, confinement=confinement)

    async def review_accelerator(self) -> None:
        """Repeat the selection of the accelerator for as long as its result is provisional.

        A change applies to the guests that start afterwards. Running and suspended guests keep
        their accelerator, which is part of their domain's definition.
        """
        backoff = Backoff(initial_s=_PROBE_DELAY_S_MIN, max_s=_PROBE_DELAY_S_MAX)
        while self.virtualization.reason in PROVISIONAL_REASONS:
            await asyncio.sleep(backoff.next_delay_s())
            selected = await _probe_accelerator(PROBE_TIMEOUT_S)
            if selected.accelerator != self.virtualization.accelerator:
                # An inconclusive probe does not overrule the failure of an earlier one.
                reasons = (self.virtualization.reason, selected.reason)
                if reasons == (AcceleratorReason.PROBE_FAILED, AcceleratorReason.UNVERIFIED):
                    continue
                await self._call(LibvirtConnection.refresh_guest_cpu)
            self.virtualization = replace(selected, confinement=self.virtualization.confinement)
            self._emulation = replace(self._emulation, accelerator=selected.accelerator)

    async def close(self) -> None:
        """Disconnect; guests keep running."""
        for helper in self._helpers:
            helper.close()
        connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(HypervisorUnavailable):
                await self._in_thread(connection.close, timeout_s=_CLOSE_TIMEOUT_S)

    def probes(self, dependencies: HostDependencies) -> list[Probe]:
        """Return the probes of libvirtd, its helper daemons, QEMU, KVM and the networks."""
        probe = partial(Probe, dependency=Dependency.HYPERVISOR)
        # The test driver's networks do not exist on the machine.
        has_links = not self._settings.uri.startswith("test")
        return [
            probe(name="libvirtd", check=self._daemon.check),
            probe(name="the emulator", check=self._check_emulator),
            *(probe(name=helper.name, check=helper.check) for helper in self._helpers),
            *([self._links.probe(dependencies.networks)] if has_links else ()),
        ]

    async def _check_emulator(self) -> None:
        if self._settings.uri.startswith("qemu"):
            needs_kvm, uri = self.virtualization.accelerator == KVM, self._settings.uri
            check = partial(check_emulator, needs_kvm=needs_kvm, has_daemon=uri == SYSTEM_URI)
            await self._call_threads.run("emulator check", check)

    async def describe(self) -> HostDescription:
        """Return the host's hardware, software versions, capabilities and networks.

        The migration URI is "" if the driver is embedded or is not QEMU.
        """
        facts = await self._call(LibvirtConnection.facts)
        networks = await self._call(LibvirtConnection.networks)
        emulation, virtualization = self._emulation, self.virtualization
        bridges = await asyncio.to_thread(MachineNetworks().observe)
        supports_migration = emulation.driver == "qemu" and not embedded_root(self._settings.uri)
        migrate_uri = self._settings.migrate_uri or f"qemu+tls://{facts.hostname}/system"
        has_grub = await asyncio.to_thread(install_grub_image, self._settings.uri)
        description = build_host_description(
            facts,
            emulation,
            hardware=(*optional_hardware(self._settings), *((PYGRUB,) if has_grub else ())),
            migrate_uri=migrate_uri if supports_migration else "",
            networks=merge_libvirt_networks(bridges, networks),
        )
        if emulation.driver == "qemu":
            overhead, unmanaged = await asyncio.to_thread(self.memory.measure, facts.memory_total)
            description = replace(description, memory_overhead=overhead, memory_unmanaged=unmanaged)
            description = replace(description, pci_devices=await self._pci.inventory())
        return replace(description, virtualization=virtualization.to_map())

    async def query_qemu(self) -> QemuHost:
        """Return the version of the installed QEMU, and the CPU's vendor."""
        return await self._call(LibvirtConnection.qemu_host)

    async def connect_network(self, request: ConnectNetwork) -> None:
        """Create a bridge and its uplink on this machine.

        Raises:
            PifConfigurationError: the agent may not create bridges, or the change has failed.
        """
        await asyncio.to_thread(self._networks(request).connect, request)

    async def disconnect_network(self, request: ConnectNetwork) -> None:
        """Remove the bridge and uplink that `connect_network` created.

        Raises:
            PifConfigurationError: the agent may not change bridges, or the change has failed.
        """
        await asyncio.to_thread(self._networks(request).disconnect, request)

    def _networks(self, request: ConnectNetwork) -> MachineNetworks:
        if not can_create_bridges():
            raise PifConfigurationError(
                request.bridge, "the host's agent is not permitted to create bridges"
            )
        return MachineNetworks()

    async def inventory(self) -> tuple[DomainObservation, ...]:
        """Return vmpool's domains, sorted by VM, except incoming copies and departed guests."""
        was_handed_over = dict(self._is_handed_over)
        managed, _ = await self._call(LibvirtConnection.domains)
        # A frozen guest cannot respond, so its wait proves neither a hang nor a recovery.
        self._monitor_waits_s = {
            (x.observation.vm_uuid, x.observation.incarnation): 0
            if self.has_frozen_guests
            else x.wait_s
            for x in managed
            if x.wait_s is not None
        }
        seen = [
            self._tracker.with_fencing(status.observation)
            for status in managed
            if not status.is_incoming
        ]
        seen = [
            x
            for x in seen
            if not (was_handed_over.get(x.vm_uuid) or self._is_handed_over.get(x.vm_uuid))
        ]
        return tuple(sorted(seen, key=lambda each: each.vm_uuid))

    def monitor_waits_s(self) -> dict[tuple[str, int], int]:
        """Return the waits that the last inventory has found. libvirtd measures them."""
        return self._monitor_waits_s

    async def unknown_domains(self) -> tuple[str, ...]:
        """Return the sorted names of the domains that vmpool does not manage."""
        return tuple(sorted((await self._call(LibvirtConnection.domains))[1]))

    async def find_domains(self, request: FindDomains) -> DomainsFound:
        """Describe the requested domains as candidates for adoption."""
        return await self.on_libvirt(lambda link: find_domains(link, request))

    async def observe(self, vm_uuid: str) -> DomainObservation | None:
        """Return the state of the VM's domain, or None if it is missing, incoming or handed over."""
        status = await self._visible_status(vm_uuid)
        return None if status is None else status.observation

    async def on_libvirt(self, action: Callable[[Any], T], partition: Hashable = None) -> T:
        """Call `action` with the raw libvirt connection in a thread, and return its result.

        This is for work that concerns no single domain, such as secrets. `action` must be
        idempotent, and must translate libvirt's errors. An action that can wait for storage needs
        a `partition` of the threads.
        """
        timeout_s = self._settings.start_s_max
        return await self._call(
            lambda link: link.on_libvirt(action), timeout_s=timeout_s, partition=partition
        )

    async def repair(self, action: Callable[[Any], object]) -> None:
        """Call `action` with the raw connection, in separate threads. Raise OSError if it fails."""
        try:
            await self.on_libvirt(action, "repair")
        except libvirtError as error:
            raise OSError(str(error)) from error

    # One VM.

    def repair_lock(self, vm_uuid: str) -> asyncio.Lock:
        """Return the lock of the VM's NICs and limits. A command takes it after the VM's lock."""
        return self._locks.setdefault(f"{vm_uuid}/repair", asyncio.Lock())

    def srs_of(self, vm_uuid: str) -> frozenset[str]:
        """Return the locations of the SRs that the VM's guest uses, without asking libvirt."""
        return directories_of(self._tracker.disk_sources(vm_uuid))

    async def start(self, config: DomainConfig, *, paused: bool) -> DomainObservation:
        """Start the incarnation that `config` describes, or adopt its domain if `config.adopts`.

        For QEMU, the boot configuration is validated first, and the boot disk of a BIOS guest is
        selected. Before a start, the VM's TPM state is loaded and its PCI devices are checked. An
        incarnation that is already running or paused, and an adopted domain, keep their state
        regardless of `paused`.

        Returns:
            The domain's state, which counts as reported.
        """
        vm_uuid, incarnation = config.vm_uuid, config.incarnation
        first_disk = min(config.boot_disks, default=0)
        srs = directories_of(disk.source for disk in config.disks)
        if self._emulation.driver == "qemu":
            await in_sr_thread(srs, assert_bootable, config, self._settings.kernel_directory)
            if config.uefi is None:
                first_disk = await in_sr_thread(
                    srs, bootable_disk_index, config.disks, config.boot_disks
                )
        config = await with_copied_variables(self.vtpms.store, config)
        emulation = await self._emulation_with_log(vm_uuid, config.vm_ref)
        if wants_grub(config):
            emulation = replace(emulation, grub_image=await self._grub_image_for(config))
        xml = domain_xml(config, emulation, first_disk=first_disk)
        xml = await asyncio.to_thread(limit_to_bridges, with_usb(xml, config.usb_devices))
        async with self._lock(vm_uuid), self.repair_lock(vm_uuid):
            if config.adopts:
                return self._mark_reported(await adopt_domain(self._call, config, self.vtpms))
            await self._finish_kill(vm_uuid)
            if config.has_vtpm:
                await self._restore_vtpm(config)
            if config.pci_devices:
                xml = await self._call_threads.run(_PCI, self._pci.prepare, xml, config)
            status = await self._call_vm(
                vm_uuid,
                lambda libvirt: libvirt.start(vm_uuid, incarnation, xml, paused=paused),
                other_srs=srs,
                timeout_s=self._settings.start_s_max + config.memory_static_max / _PIN_BYTES_PER_S,
            )
            return self._mark_reported(status)

    async def _grub_image_for(self, config: DomainConfig) -> str:
        """Return the path of the GRUB image, or "" if the host has none and the BIOS can boot."""
        image = await asyncio.to_thread(install_grub_image, self._settings.uri)
        if image or config.adopts or self._emulation.driver != "qemu" or "n" in config.boot_order:
            return image
        srs = directories_of(disk.source for disk in config.disks)
        if await in_sr_thread(srs, can_bios_boot, config.disks):
            return ""
        reason = (
            "the guest has no boot code: install grub-pc-bin on the host, and restart its agent"
        )
        raise BootloaderFailed(config.vm_uuid, reason)

    async def _emulation_with_log(self, vm_uuid: str, vm_ref: str) -> DomainEmulation:
        """Create a VM's console log, and return the settings, which have no log if that fails."""
        has_log = await asyncio.to_thread(self.console_logs.prepare, vm_uuid, vm_ref)
        return self._emulation if has_log else replace(self._emulation, console_directory="")

    async def _restore_vtpm(self, config: DomainConfig) -> None:
        """Load the VM's latest TPM state before a start, unless the domain is already active.

        Raises:
            OperationNotAllowed: the state is missing, or cannot be copied.
        """
        vm_uuid = config.vm_uuid
        status = await self._call_vm(vm_uuid, lambda libvirt: libvirt.domain_status(vm_uuid))
        if status is not None and status.is_active:
            return  # The start is a repetition.
        prepare = partial(
            self.vtpms.prepare_start,
            has_state=config.has_vtpm_state,
            incarnation_min=config.vtpm_incarnation_min,
        )
        try:
            await self.vtpms.run_in_thread(
                prepare, vm_uuid, config.incarnation, config.vtpm_storage
            )
        except OSError as error:
            raise OperationNotAllowed(f"the VM's TPM state cannot be loaded: {error}") from error

    async def _finish_kill(self, vm_uuid: str) -> None:
        """If the agent has killed the guest's process, make libvirt register that it is gone."""
        if self._tracker.clear_killed(vm_uuid):
            await self._call_vm(vm_uuid, lambda libvirt: libvirt.kill(vm_uuid))

    async def pause(self, vm_uuid: str, incarnation: int) -> DomainObservation:
        """Pause the VCPUs."""
        return await self._set_state(vm_uuid, incarnation, DomainState.PAUSED)

    async def unpause(self, vm_uuid: str, incarnation: int) -> DomainObservation:
        """Resume the VCPUs, unless the guest must stay paused to protect the system disk."""
        self._disk_errors.assert_may_resume(vm_uuid)
        return await self._set_state(vm_uuid, incarnation, DomainState.RUNNING)

    async def _set_state(
        self, vm_uuid: str, incarnation: int, state: DomainState
    ) -> DomainObservation:
        async with self._holds.excluded(vm_uuid):
            return await self._change_domain(
                vm_uuid, lambda x: x.set_state(vm_uuid, incarnation, state)
            )

    def hold(self, vm_uuid: str, incarnation: int) -> contextlib.AbstractAsyncContextManager[None]:
        """Pause the VCPUs during the block, without reporting that."""
        return self._holds.hold(vm_uuid, incarnation)

    async def guard_system_disk(self) -> None:
        """Pause the guests that would fill the system disk, until cancelled."""
        await self._disk_errors.guard_system_disk()

    async def stalled_guests(self) -> tuple[StalledGuest, ...]:
        """Return the guests that a disk error has paused; none while guests are frozen."""
        return () if self.has_frozen_guests else await self._disk_errors.stalled_guests()

    async def retry_io(self, vm_uuid: str, incarnation: int) -> None:
        """Resume a guest that a disk error has paused, or kill it if its NFS locks are lost."""
        if not self._holds.is_held(vm_uuid):  # The caller repeats its attempt.
            async with self._holds.excluded(vm_uuid):
                await self._disk_errors.retry_io(vm_uuid, incarnation)

    async def request_shutdown(self, vm_uuid: str, incarnation: int) -> None:
        """Send the guest an ACPI power button event."""
        await self._call_vm(vm_uuid, lambda libvirt: libvirt.shutdown(vm_uuid, incarnation))

    async def request_agent_shutdown(
        self, vm_uuid: str, incarnation: int, timeout_s: float
    ) -> bool:
        """Ask the guest agent to power off, without the VM's lock and in separate threads."""
        if self._emulation.driver != "qemu":
            return False
        request = partial(request_agent_shutdown, deadline=time.monotonic() + timeout_s)
        with contextlib.suppress(XenApiError, TimeoutError):
            # The timeout of `_call` would drop the connection.
            async with asyncio.timeout(timeout_s):
                return await self._call(
                    lambda libvirt: libvirt.on_domain(vm_uuid, incarnation, request),
                    partition=("agent shutdown", self.srs_of(vm_uuid)),
                )
        return False

    async def wake(self, vm_uuid: str, incarnation: int) -> None:
        """Send the guest a wake-up event if it is asleep, without the VM's lock."""
        await self._call_vm(vm_uuid, lambda libvirt: libvirt.wake(vm_uuid, incarnation))

    async def change(self, vm_uuid: str, incarnation: int, change: LiveChange) -> DomainObservation:
        """Tune the domain or change one of its devices, and return the domain's new state.

        Changes of the types in WHILE_PAUSED are also applied to a paused or crashed guest.

        Raises:
            VmBadPowerState: the guest is not in a state that allows the change.
        """
        emulation = self._emulation

        def action(domain: Any) -> None:
            if isinstance(change, DomainTuning):
                tune(domain, change, emulation)
            else:
                change_device(domain, change, emulation)

        def apply_change(libvirt: LibvirtConnection) -> DomainStatus:
            if isinstance(change, WHILE_PAUSED):
                libvirt.ensure_awake(vm_uuid, incarnation)
                libvirt.on_process(vm_uuid, incarnation, action)
                if (seen := libvirt.domain_status(vm_uuid)) is not None:
                    return seen
            return libvirt.change_running(vm_uuid, incarnation, action)

        # A snapshot may save the guest's memory, which takes as long as a suspend.
        copies_memory = isinstance(change, UseOverlays)
        return await self._change_domain(
            vm_uuid,
            apply_change,
            copies_memory=copies_memory,
            excludes_repairs=isinstance(change, _CHANGES_HOST_STATE),
        )

    async def switch_quiesced(
        self,
        vm_uuid: str,
        incarnation: int,
        overlays: tuple[DiskConfig, ...],
        switch: Callable[[], Awaitable[object]] | None = None,
    ) -> Quiescence:
        """Switch to the overlays while the guest agent has frozen the file systems."""
        async with self._holds.excluded(vm_uuid), self._lock(vm_uuid):
            await self._call_vm(vm_uuid, lambda libvirt: libvirt.ensure_awake(vm_uuid, incarnation))
        switch = switch or partial(self.change, vm_uuid, incarnation, UseOverlays(disks=overlays))
        return await self.quiescer.run_frozen(
            vm_uuid, incarnation, overlays=overlays, switch=switch
        )

    async def restore_caches(
        self, vm_uuid: str, incarnation: int, overlays: tuple[DiskConfig, ...]
    ) -> None:
        """Reopen the images below `overlays` with their metadata caches, and ignore failures."""
        action = partial(restore_caches, overlays=overlays)
        with contextlib.suppress(XenApiError, OSError), suppress_thread_shortage():
            async with self._lock(vm_uuid):
                await self._call_vm(
                    vm_uuid, lambda libvirt: libvirt.on_process(vm_uuid, incarnation, action)
                )

    async def run_disk_job(
        self, vm_uuid: str, incarnation: int, job: DiskJob, control: CommandControl
    ) -> None:
        """Start a copy, merge, mirror or resize job, and poll it until it has finished.

        Progress is reported to `control`. A mirror job keeps running: the call returns when the
        images are in sync.

        Raises:
            Cancelled: `control` was cancelled, and the job has been aborted. A merge that finished
                just before the abort counts as a success instead.
            SrBackendFailure: the job has failed.
        """

        async def call(step: Callable[[Any], T]) -> T:
            return await self._call_vm(
                vm_uuid, lambda libvirt: libvirt.on_process(vm_uuid, incarnation, step)
            )

        lock = self._lock(vm_uuid)
        await run_job(job, control, vm_uuid=vm_uuid, call=call, lock=lock, cleanups=self.cleanups)

    async def signal(self, vm_uuid: str, incarnation: int, signal: DomainSignal) -> None:
        """Send a key or a trigger; its effect on the guest is reported as an event."""
        action = partial(send_signal, signal=signal, driver=self._emulation.driver)
        async with self._lock(vm_uuid):
            await self._call_vm(
                vm_uuid, lambda libvirt: libvirt.on_running(vm_uuid, incarnation, action)
            )

    async def suspend(self, vm_uuid: str, incarnation: int, image: Image) -> None:
        """Save the guest's memory to `image`, and undefine its domain.

        `image` is a path in an SR, or a name in the host's suspend directory. libvirt completes the
        save even if the agent dies, and a repeated call waits for that save. The guest's TPM state
        is copied to the VTPM store afterwards.

        Raises:
            VmNoSuspendSr: `image` is a name, and the host has no suspend directory.
            SrFull: `image` is a name, and the suspend directory has too little space.
        """
        if isinstance(image, str) and not self._settings.suspend_directory:
            raise VmNoSuspendSr(vm_uuid)
        path = image_path(image, self._settings)
        await in_sr_thread(path.parent, partial(path.parent.mkdir, parents=True, exist_ok=True))
        async with self._lock(vm_uuid):
            while await self._call_vm(vm_uuid, lambda libvirt: libvirt.is_saving(vm_uuid)):  # noqa: ASYNC110 - libvirt has no event for it
                # A previous agent started this save. Wait for its result.
                await asyncio.sleep(_PROGRESS_INTERVAL_S)
            async with AsyncExitStack() as stack:
                if isinstance(image, str):  # For an image in an SR, the caller holds the claim.
                    needed = await self._memory_bytes(vm_uuid, incarnation)
                    request = SpaceRequest(
                        directory=path.parent, needed=needed, paths=(path.parent,)
                    )
                    control = await stack.enter_async_context(guard_space(request))
                    abort = partial(self.cancel_save, vm_uuid)
                    await stack.enter_async_context(abort_when_cancelled(control, abort))
                await self._call_vm(
                    vm_uuid,
                    lambda libvirt: libvirt.save(vm_uuid, incarnation, path),
                    other_srs=directories_of([path]),
                    copies_memory=True,
                )
            await self.vtpms.on_guest_stopped(vm_uuid)
            self._tracker.mark_reported(vm_uuid, None)

    async def _memory_bytes(self, vm_uuid: str, incarnation: int) -> int:
        """Return the domain's maximum memory in bytes, or 0 if it is not running or paused."""
        try:
            kib = await self._call_vm(
                vm_uuid, lambda x: x.on_domain(vm_uuid, incarnation, methodcaller("maxMemory"))
            )
        except XenApiError:
            return 0
        return int(kib) * 1024

    async def resume(
        self, vm_uuid: str, incarnation: int, image: Image, wanted: ResumeDomain = AS_SAVED
    ) -> DomainObservation:
        """Restore the VM from a memory image as a paused `incarnation`, and return its domain.

        `wanted` lists the disks that replace those in the image, and the host resources that the
        guest may use. The guest's TPM state is copied to the VTPM store from then on. An
        incarnation that is already running or paused is not restored again.
        """
        path = image_path(image, self._settings)
        emulation = await self._emulation_with_log(vm_uuid, wanted.own.vm_ref if wanted.own else "")
        xml = partial(xml_for_restore, incarnation=incarnation, wanted=wanted, emulation=emulation)
        async with self._lock(vm_uuid), self.repair_lock(vm_uuid), AsyncExitStack() as stack:
            await self._finish_kill(vm_uuid)
            self._restored_images[vm_uuid] = path
            stack.callback(self._restored_images.pop, vm_uuid)
            status = await self._call_vm(
                vm_uuid,
                lambda libvirt: libvirt.restore(vm_uuid, incarnation, path, xml),
                other_srs=directories_of([path, *(disk.source for disk in wanted.disks)]),
                copies_memory=True,
            )
            await self.vtpms.run_in_thread(
                self.vtpms.on_guest_arrived, vm_uuid, incarnation, wanted.vtpm_storage
            )
            return self._mark_reported(status)

    async def discard_image(self, image: Image) -> None:
        """Delete a memory image, if it exists."""
        await on_sr_file(partial(Path.unlink, missing_ok=True), image_path(image, self._settings))

    async def copy_vtpm(self, copy: CopyVtpm) -> None:
        """Copy the current TPM state of one VM to another in the VTPM store.

        Local changes to the state of `source` are written to the store first.
        """
        await self.vtpms.run_in_thread(self.vtpms.copy, copy.source)
        await self.vtpms.run_in_thread(lambda _: self.vtpms.store.copy(copy), copy.source)

    async def begin_vtpm_move(self, vm_uuid: str, target: StorageConfig) -> None:
        """Copy a guest's TPM state to the SR `target` too, now and after each change.

        Raises:
            OperationNotAllowed: the state cannot be copied.
        """
        try:
            await self.vtpms.run_in_thread(self.vtpms.begin_move, vm_uuid, target)
        except OSError as error:
            raise OperationNotAllowed(f"the VM's TPM state cannot be copied: {error}") from error

    async def discard_vtpm(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, is_copy: bool = False
    ) -> None:
        """Delete the VM's TPM state in the VTPM store and, unless `is_copy`, on this host."""
        step = self.vtpms.discard_copy if is_copy else self.vtpms.discard
        await self.vtpms.run_in_thread(step, vm_uuid, storage)

    async def efi_variables(self, vm_uuid: str) -> str:
        """Return the guest's UEFI variables, or "" if it has none or has not run on this host."""
        return await asyncio.to_thread(read_nvram, self._settings.uri, domain_name(vm_uuid))

    async def query_guest_agent(self, vm_uuid: str, incarnation: int) -> GuestInfo | None:
        """Query the guest agent without taking the VM's lock.

        Returns None if the driver is not QEMU, no guest agent is connected, or the query fails with
        a XenApiError. The first response after a reboot brings the guest's DIMMs online.
        """
        if self._emulation.driver != "qemu":
            return None
        with contextlib.suppress(XenApiError):
            info = await self.query_domain(vm_uuid, incarnation, query_guest_info)
            if info is not None and self._tracker.is_first_response(vm_uuid, incarnation):
                await self.query_domain(vm_uuid, incarnation, bring_dimms_online)
            return info
        return None

    async def query_filesystems(
        self, vm_uuid: str, incarnation: int
    ) -> tuple[Filesystem, ...] | None:
        """Query the guest agent for its file systems, without taking the VM's lock."""
        if self._emulation.driver == "qemu":
            with contextlib.suppress(XenApiError):
                return await self.query_domain(vm_uuid, incarnation, query_filesystems)
        return None

    async def bring_online(self, vm_uuid: str, incarnation: int) -> OnlineResources:
        """Bring the guest's CPUs and memory online through its agent, without the VM's lock."""
        with contextlib.suppress(XenApiError):
            return await self.query_domain(vm_uuid, incarnation, bring_online)
        return OnlineResources()

    async def query_domain(self, vm_uuid: str, incarnation: int, query: Callable[[Any], T]) -> T:
        """Call `query` with the libvirt domain, without the VM's lock, and return its result.

        Raises:
            VmBadPowerState: the incarnation is neither running nor paused.
        """
        return await self._call_vm(
            vm_uuid, lambda libvirt: libvirt.on_domain(vm_uuid, incarnation, query)
        )

    async def vcpu_times(self, vm_uuid: str, incarnation: int) -> tuple[float, ...]:
        """Return the CPU time of each VCPU in seconds, or () if the query fails."""
        with contextlib.suppress(XenApiError):
            return await self.query_domain(vm_uuid, incarnation, vcpu_times)
        return ()

    async def dump(self, vm_uuid: str, incarnation: int, path: Path) -> None:
        """Write the domain's memory to an ELF core file."""
        async with self._lock(vm_uuid):
            await self._call_vm(
                vm_uuid,
                lambda libvirt: libvirt.on_process(
                    vm_uuid, incarnation, lambda domain: dump(domain, path)
                ),
                other_srs=directories_of([path]),
                copies_memory=True,
            )

    async def destroy(self, vm_uuid: str, incarnation: int) -> None:
        """Stop and undefine the domain, if any, and move its TPM state to the VTPM store.

        Raises:
            DomainExists: the VM's domain is unmanaged, or belongs to another incarnation.
        """
        async with self._lock(vm_uuid), self.repair_lock(vm_uuid):
            await self._call_vm(vm_uuid, lambda libvirt: libvirt.destroy(vm_uuid, incarnation))
            await self.vtpms.on_guest_stopped(vm_uuid)
            self._tracker.mark_reported(vm_uuid, None)
            self._tracker.clear_killed(vm_uuid)

    async def kill(self, vm_uuid: str) -> None:
        """Stop the VM's guest, without the VM's lock and in separate threads."""
        await self._call(lambda libvirt: libvirt.kill(vm_uuid), partition="kill")

    async def migrate(self, vm_uuid: str, incarnation: int, destination: MigrateDomain) -> None:
        """Migrate the domain, and return when it is gone here and paused at the destination.

        libvirt continues the migration if the agent dies, unless it is relayed. After a success,
        the guest's TPM state is moved to the VTPM store.

        Raises:
            OperationNotAllowed: the driver is embedded, or is not QEMU.
            VmMigrateFailed: the migration has failed. The guest may be left paused on this host.
        """
        if self._emulation.driver != "qemu" or embedded_root(self._settings.uri):
            raise OperationNotAllowed(
                f"{self._settings.uri} does not support migration, which requires libvirtd on "
                "both hosts"
            )
        async with self._holds.excluded(vm_uuid):
            connection, source = await self._call(lambda libvirt: (libvirt, libvirt.qemu_host()))
        target = migration_target(
            destination,
            is_encrypted=self._settings.migrate_tls,
            has_proxy=self._settings.has_migration_proxy,
        )
        async with relay_if_needed(target, source) as route:
            run = partial(connection.migrate, vm_uuid, incarnation, route)
            try:
                await self._run_migration(vm_uuid, run, target)
            except VmMigrateFailed as error:
                # A missing domain does not prove that the guest has arrived. It may have stopped
                # during the transfer.
                status = await self.migration_status(vm_uuid, incarnation)
                name, text = destination.destination_host, error.parameters[-1]
                raise VmMigrateFailed(vm_uuid, "", name, f"{text} ({status})") from error
        await self.vtpms.on_guest_stopped(vm_uuid)

    async def _run_migration(
        self, vm_uuid: str, run: Callable[[], None], target: MigrationTarget
    ) -> None:
        """Call `run` in a migration thread, and divide the bandwidth until it returns."""

        def begin() -> None:
            self._queued_migrations.discard(vm_uuid)
            run()

        self._queued_migrations.add(vm_uuid)
        migration = asyncio.create_task(self._migration_threads.run(self.srs_of(vm_uuid), begin))
        self._is_handed_over[vm_uuid] = False
        share = BandwidthShare(target)
        interval_s = _PROGRESS_INTERVAL_S if shares_bandwidth(target) else None
        try:
            while not (await asyncio.wait({migration}, timeout=interval_s))[0]:
                with contextlib.suppress(XenApiError, HypervisorUnavailable):
                    await self._on_migration(vm_uuid, share.adjust)
            migration.result()
        finally:
            self._queued_migrations.discard(vm_uuid)
            # Retrieve the exception, which would otherwise be lost if this call is cancelled.
            migration.add_done_callback(lambda done: done.cancelled() or done.exception())
            # Take the lock to wait for a change check that began while the guest was still here.
            async with (
                self._lock(vm_uuid) if self._is_handed_over[vm_uuid] else contextlib.nullcontext()
            ):
                del self._is_handed_over[vm_uuid]

    async def wait_handed_over(self, vm_uuid: str) -> None:
        """Wait until the guest's QEMU process has exited after a confirmed hand-over.

        The domain is then hidden from `observe` and `inventory`. The process is watched directly,
        because libvirt polls it only every 0.2 s. The call never returns if the hand-over cannot be
        confirmed, if `migrate` has already ended, or if the host has no migration proxy.
        """
        is_gone = self._settings.has_migration_proxy and await wait_for_hand_over(
            self._settings.uri, vm_uuid
        )
        if not (is_gone and vm_uuid in self._is_handed_over):
            await asyncio.Event().wait()
        self._is_handed_over[vm_uuid] = True

    async def migration_statistics(self, vm_uuid: str) -> MigrationStatistics | None:
        """Return the counters of the VM's outgoing migration, or None if it has none."""
        if vm_uuid in self._queued_migrations:
            return MigrationStatistics(is_queued=True)
        self.migration_sockets.watch(vm_uuid)
        return await self._on_migration(vm_uuid, read_statistics)

    async def _on_migration(self, vm_uuid: str, action: Callable[[Any], T]) -> T | None:
        return await self._call_vm(vm_uuid, lambda libvirt: libvirt.on_migration(vm_uuid, action))

    async def memory_progress(self, vm_uuid: str) -> float | None:
        """Return the completed fraction of saving or restoring the VM's memory, if it is known."""
        with contextlib.suppress(XenApiError, OSError), suppress_thread_shortage():
            if (image := self._restored_images.get(vm_uuid)) is None:
                return await self._on_migration(vm_uuid, saved_fraction)
            async with asyncio.timeout(self._settings.call_s_max):
                pid = (await self._call_threads.run(_PROCESSES, find_guests, self.uri)).get(vm_uuid)
                return await in_sr_thread(image.parent, restored_fraction, pid or 0, image)
        return None

    async def cancel_save(self, vm_uuid: str) -> None:
        """Abort the domain's save, snapshot or core dump job, if one is running."""
        await self._call_vm(vm_uuid, lambda libvirt: libvirt.abort_job(vm_uuid, SAVES_MEMORY))

    async def cancel_migration(self, vm_uuid: str, *, is_forced: bool = False) -> None:
        """Abort the VM's outgoing migration, if libvirt has begun one."""
        await self._call_vm(vm_uuid, lambda libvirt: libvirt.abort_job(vm_uuid, (MIGRATION_OUT,)))
        if is_forced:
            await self._on_migration(vm_uuid, disconnect_mirrors)

    async def migration_status(self, vm_uuid: str, incarnation: int) -> MigrationStatus:
        """Return whether the incarnation is here, leaving, gone, or paused by a hand-over."""
        return await self._call_vm(
            vm_uuid, lambda libvirt: libvirt.migration_status(vm_uuid, incarnation)
        )

    async def store_incoming_vtpm(
        self, vm_uuid: str, incarnation: int, storage: StorageConfig | None
    ) -> DomainObservation | None:
        """Store the TPM state of a migrated guest, and return its domain if it has arrived."""
        async with self._lock(vm_uuid):
            status = await self._call_vm(vm_uuid, lambda libvirt: libvirt.domain_status(vm_uuid))
            if status is None or not status.is_up(incarnation):
                return None
            try:
                async with asyncio.timeout(FINAL_COPY_TIMEOUT_S):
                    store = self.vtpms.store_arrived
                    await self.vtpms.run_in_thread(store, vm_uuid, incarnation, storage)
            except OSError as error:
                raise HypervisorUnavailable(f"the TPM state cannot be stored: {error}") from error
            return status.observation

    async def settle_incoming(
        self, vm_uuid: str, incarnation: int, vtpm_storage: StorageConfig | None = None
    ) -> DomainObservation | None:
        """Resume a migrated guest that has arrived completely, or destroy an incomplete copy.

        If the guest has arrived, this host starts copying its TPM state to the VTPM store.
        Otherwise, the VM's local TPM state is cleaned up as after a stop.

        Returns:
            The domain, or None if the incarnation is not active on this host afterwards.
        """
        async with self._lock(vm_uuid):
            status = await self._call_vm(
                vm_uuid, lambda libvirt: libvirt.settle_incoming(vm_uuid, incarnation)
            )
            if status is None:
                await self.vtpms.on_guest_stopped(vm_uuid)
                return None
            await self.vtpms.on_guest_migrated(vm_uuid, incarnation, vtpm_storage)
            return self._mark_reported(status)

    async def prove_stopped(
        self, vm_uuid: str, incarnation: int, *, kill: bool
    ) -> StopProof | None:
        """Return the proof that the VM has no guest, from the process table, or None."""
        reported = self._tracker.last_reported(vm_uuid)
        if reported is not None and reported.incarnation > incarnation:
            return None
        # Any other process of the VM is an incoming migration, whose incarnation is unknown.
        kill &= reported is not None or bool(self.starts.receivers(vm_uuid))
        determine = partial(self._processes.determine_fate, vm_uuid, incarnation, kill=kill)
        fate = await self._call_threads.run(_PROCESSES, determine)
        if fate is GuestFate.MAY_RUN:
            return None
        if fate is not GuestFate.DYING:
            await self.vtpms.on_guest_stopped(vm_uuid)
        seen = self._tracker.record_proven_stop(
            vm_uuid, incarnation, was_killed=fate is not GuestFate.GONE
        )
        return StopProof(observation=seen, has_exited=fate is not GuestFate.DYING)

    async def vanished_guests(self) -> tuple[DomainObservation, ...]:
        """Return the domains that were last reported as active, but whose PID files are stale."""
        active = self._tracker.active()
        vanished = await self._call_threads.run(_PROCESSES, self._processes.without_process, active)
        return tuple(active[vm_uuid] for vm_uuid in vanished)

    def _announce_start(self, vm_uuid: str, incarnation: int) -> Callable[[], None]:
        return self.starts.announce(vm_uuid, incarnation, self._processes.identify_daemon())

    async def has_guest_processes(self) -> bool:
        """Return whether any of vmpool's guests has a QEMU process, without asking libvirt."""
        return bool(await self._on_processes(lambda uri: tuple(find_guests(uri))))

    async def destroy_all_fast(self, unbound: UnboundGuests = NONE_UNBOUND) -> tuple[str, ...]:
        """Self-fencing: kill all guests except `unbound`, and return their VM UUIDs.

        `unbound` names the guests that need no lease. Frozen guests get SIGKILL immediately. For
        the others, libvirt is tried for at most _KILL_GRACE_PERIOD_S, and the remaining processes
        then get SIGKILL. The killed domains stay defined, and appear as fenced.
        """
        self._tracker.mark_fenced(unbound)
        # libvirt would send SIGTERM first, which a frozen process cannot handle.
        frozen = [vm_uuid for vm_uuid in await self.frozen_guests() if vm_uuid not in unbound]
        killed = dict.fromkeys(await self.destroy_frozen(frozen) if frozen else ())
        with contextlib.suppress(TimeoutError, XenApiError, OSError), suppress_thread_shortage():
            async with asyncio.timeout(_KILL_GRACE_PERIOD_S):
                await self._kill_by_libvirt(killed, unbound)
        for vm_uuid in await self._on_processes(kill_guests, unbound):
            self._tracker.mark_killed(vm_uuid)
            killed[vm_uuid] = None
        return tuple(sorted(killed))

    async def freeze_guests(self, unbound: UnboundGuests) -> tuple[str, ...]:
        """Send SIGSTOP to all guests except `unbound`, and return the frozen guests' VM UUIDs.

        The guests are marked as being fenced, so that a later kill is not reported as a crash.
        `has_frozen_guests` is updated. A guest with a PCI device gets SIGKILL instead.
        """
        self._tracker.mark_fenced(unbound)
        frozen = await self._on_processes(freeze_guests, unbound)
        self.has_frozen_guests = bool(frozen)
        return frozen

    async def frozen_guests(self) -> tuple[str, ...]:
        """Return the UUIDs of the VMs with frozen QEMU processes; update `has_frozen_guests`."""
        frozen = await self._on_processes(signal_frozen_guests, 0)
        self.has_frozen_guests = bool(frozen)
        return frozen

    async def thaw_guests(self) -> tuple[str, ...]:
        """Thaw the frozen QEMU processes with SIGCONT, and return their VM UUIDs.

        Their fencing marks and `has_frozen_guests` are cleared.
        """
        thawed = await self._on_processes(signal_frozen_guests, SIGCONT)
        self._tracker.clear_fenced(thawed)
        self.clocks.queue_correction(thawed)
        self.has_frozen_guests = False
        return thawed

    async def destroy_frozen(self, vm_uuids: Collection[str]) -> tuple[str, ...]:
        """Kill these VMs' frozen QEMU processes with SIGKILL, and return the killed VMs' UUIDs.

        The killed guests appear as fenced from then on.
        """
        killed = await self._on_processes(signal_frozen_guests, SIGKILL, vm_uuids)
        for vm_uuid in killed:
            self._tracker.mark_killed(vm_uuid)
        return killed

    async def _on_processes(
        self, action: Callable[..., tuple[str, ...]], *arguments: object
    ) -> tuple[str, ...]:
        """Run `action(uri, *arguments)` on the signal thread, bypassing libvirt.

        The result is () for other drivers than QEMU, whose guests are not processes.
        """
        # The driver's name is unknown until libvirt has responded.
        if not self._settings.uri.startswith("qemu"):
            return ()
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(
            self._signal_thread, action, self._settings.uri, *arguments
        )

    async def _kill_by_libvirt(self, killed: dict[str, None], unbound: UnboundGuests) -> None:
        """Kill vmpool's active domains except `unbound` with libvirt, and add them to `killed`.

        The added domains are marked as killed in the tracker. Domains that are already in `killed`
        are stopped in libvirt too. Failed kills are ignored, and nothing is done without a
        connection.
        """
        connection = self._connection
        if connection is None:
            return
        managed, _ = await self._call_threads.run(None, connection.domains)
        for seen in (self._tracker.with_fencing(status.observation) for status in managed):
            if seen.domid >= 0 and seen.vm_uuid not in unbound:
                killed[seen.vm_uuid] = None
                # Mark the domain first, because its event may arrive before the kill returns.
                self._tracker.mark_reported(seen.vm_uuid, seen)
                self._tracker.mark_killed(seen.vm_uuid)
        kills = (
            self._call_threads.run(self.srs_of(vm_uuid), connection.kill, vm_uuid)
            for vm_uuid in killed
        )
        await asyncio.gather(*kills, return_exceptions=True)

    # Events.

    async def events(self) -> AsyncIterator[DomainChanged]:
        """Yield domain changes as they happen, including those missed while disconnected.

        Domains are checked in sequence. A check that is slow, for example because a call holds the
        VM's lock during a storage outage, continues in the background.
        """
        checks: dict[str, asyncio.Task[DomainChanged | None]] = {}

        try:
            while True:
                for vm_uuid, check in list(checks.items()):
                    if check.done() and (changed := checks.pop(vm_uuid).result()):
                        yield changed
                if queued := self._tracker.take_next(skipped=checks):
                    check = checks[queued[0]] = asyncio.create_task(self._detect_change(*queued))
                    check.add_done_callback(lambda _: self._tracker.wake())
                    await asyncio.wait(
                        checks.values(), timeout=_SLOW_CHECK_S, return_when=asyncio.FIRST_COMPLETED
                    )
                else:
                    await self._wait_for_events()
        except HypervisorUnavailable:
            # A finished check has marked its change as reported, so no later check would find it.
            for check in checks.values():
                check.cancel()
            for result in await asyncio.gather(*checks.values(), return_exceptions=True):
                if isinstance(result, DomainChanged):
                    yield result
            raise
        finally:
            for vm_uuid, check in checks.items():
                check.cancel()
                check.add_done_callback(lambda done: done.cancelled() or done.exception())
                self._tracker.enqueue(vm_uuid, None)

    async def _wait_for_events(self) -> None:
        """Wait until domains may need a check. After a reconnect, queue all of them."""
        await self._call(LibvirtConnection.is_alive)
        if self._tracker.needs_full_scan:
            seen = await self.inventory()
            self._tracker.enqueue_all(tuple(each.vm_uuid for each in seen))
        await self._tracker.wait(_POLL_INTERVAL_S)

    async def _detect_change(self, vm_uuid: str, hint: DomainChange | None) -> DomainChanged | None:
        """Query a domain, and return its change since the last report, or None.

        The new state counts as reported. If the guest has stopped, its VTPM state is saved first.
        `hint` is the change that a libvirt event has announced. If an active domain has disappeared
        without a hint, the call waits briefly for a late event.

        Raises:
            HypervisorUnavailable: the query has failed. The domain is queued for another query.
        """
        try:
            async with self._lock(vm_uuid):
                status = await self._visible_status(vm_uuid)
                if status is None and hint is None and self._tracker.was_reported_active(vm_uuid):
                    # The event with the reason may arrive after the query has found the domain
                    # gone.
                    await asyncio.sleep(_LATE_EVENT_DELAY_S)
                    hint = self._tracker.take_hint(vm_uuid)
                if (status is None or not status.is_active) and self.vtpms.is_tracked(vm_uuid):
                    # Save the TPM state before the pool learns of the stop and starts the VM
                    # elsewhere.
                    await self.vtpms.on_guest_stopped(vm_uuid)
                return self._tracker.compare(vm_uuid, status, hint)
        except HypervisorUnavailable, asyncio.CancelledError:
            self._tracker.enqueue(vm_uuid, hint)
            raise

    async def _visible_status(self, vm_uuid: str) -> DomainStatus | None:
        """Return the domain's status, or None if it is missing, incoming or handed over.

        An unmanaged domain counts as missing. A fenced guest is observed as SHUTOFF and FENCED.
        """
        was_handed_over = self._is_handed_over.get(vm_uuid)
        status = await self._call_vm(vm_uuid, lambda libvirt: libvirt.domain_status(vm_uuid))
        if (
            status is None
            or status.is_incoming
            or was_handed_over
            or self._is_handed_over.get(vm_uuid)
        ):
            return None
        return replace(status, observation=self._tracker.with_fencing(status.observation))

    async def _change_domain(
        self,
        vm_uuid: str,
        call: Callable[[LibvirtConnection], DomainStatus],
        *,
        copies_memory: bool = False,
        excludes_repairs: bool = False,
    ) -> DomainObservation:
        """Run `call` under the VM's lock, and return the domain, marked as reported."""
        repairs = self.repair_lock(vm_uuid) if excludes_repairs else contextlib.nullcontext()
        async with self._lock(vm_uuid), repairs:
            status = await self._call_vm(vm_uuid, call, copies_memory=copies_memory)
            return self._mark_reported(status)

    def _mark_reported(self, status: DomainStatus) -> DomainObservation:
        self._tracker.mark_reported(status.observation.vm_uuid, status.observation)
        return status.observation

    def _lock(self, vm_uuid: str) -> asyncio.Lock:
        return self._locks.setdefault(vm_uuid, asyncio.Lock())

    # The connection.

    async def _call_vm(
        self,
        vm_uuid: str,
        call: Callable[[LibvirtConnection], T],
        *,
        timeout_s: float | None = None,
        other_srs: frozenset[str] = frozenset(),
        copies_memory: bool = False,
    ) -> T:
        """Run `_call` in the partition of the guest's SRs and of the `other_srs` that it uses.

        A call that `copies_memory` times out only after `save_s_max` without progress.
        """
        return await self._call(
            call,
            timeout_s=self._settings.save_s_max if copies_memory else timeout_s,
            partition=self.srs_of(vm_uuid) | other_srs,
            progress=partial(self.memory_progress, vm_uuid) if copies_memory else None,
        )

    async def _call(
        self,
        call: Callable[[LibvirtConnection], T],
        *,
        timeout_s: float | None = None,
        partition: Hashable = None,
        progress: ProgressQuery | None = None,
    ) -> T:
        """Run an idempotent call in a thread, reconnecting with exponential backoff.

        `timeout_s` limits each attempt, and defaults to the setting `call_s_max`. No retry begins
        later than `reconnect_s_max` after the first attempt has begun. Calls with the same
        `partition` share `calls_max` threads. With `progress`, an attempt continues while that grows.

        Raises:
            HypervisorUnavailable: the last attempt has timed out or lost its connection.
        """
        loop = asyncio.get_running_loop()
        backoff = Backoff(initial_s=_RECONNECT_DELAY_S_MIN, max_s=_RECONNECT_DELAY_S_MAX)
        deadline = loop.time() + self._settings.reconnect_s_max
        while True:
            try:
                connection = await self._ensure_connection()
                try:
                    return await self._in_thread(
                        partial(call, connection),
                        timeout_s=timeout_s,
                        partition=partition,
                        progress=progress,
                    )
                except HypervisorUnavailable:
                    self._drop_connection(connection)
                    raise
            except HypervisorUnavailable:
                if loop.time() + backoff.delay_s >= deadline:
                    raise
            await asyncio.sleep(backoff.next_delay_s())

    async def _in_thread(
        self,
        call: Callable[[], T],
        *,
        timeout_s: float | None = None,
        partition: Hashable = None,
        progress: ProgressQuery | None = None,
    ) -> T:
        timeout_s = timeout_s or self._settings.call_s_max
        try:
            if progress is not None:
                running = self._call_threads.run(partition, call)
                return await wait_while_progressing(running, progress, timeout_s)
            async with asyncio.timeout(timeout_s):
                return await self._call_threads.run(partition, call)
        except TimeoutError as error:
            raise HypervisorUnavailable(f"{self._settings.uri} did not respond in time") from error

    async def _ensure_connection(self) -> LibvirtConnection:
        loop = asyncio.get_running_loop()

        def in_loop(callback: Callable[..., None], *arguments: object) -> None:
            # libvirt's thread may outlive the loop.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(callback, *arguments)

        async with self._connect_lock:
            if self._connection is None or not self._connection.is_alive():
                connect = partial(
                    LibvirtConnection,
                    self._settings.uri,
                    on_event=partial(in_loop, self._tracker.enqueue),
                    on_lost=partial(in_loop, self._tracker.wake),
                    on_lifecycle=partial(in_loop, self._on_lifecycle),
                    on_rtc_change=partial(in_loop, self.clocks.on_rtc_change),
                    on_watchdog=partial(in_loop, self._tracker.mark_watchdog_expired),
                    announce_start=self._announce_start,
                )
                self._connection = await self._in_thread(connect)
                self._tracker.needs_full_scan = True
                self.clocks.on_connected()
                self.quiescer.request_check()
            return self._connection

    def _on_lifecycle(self, vm_uuid: str, event: int, detail: int) -> None:
        self.clocks.on_lifecycle(vm_uuid, event, detail)
        self.quiescer.on_lifecycle(vm_uuid, event)

    def _drop_connection(self, connection: LibvirtConnection) -> None:
        if self._connection is connection:
            self._connection = None
            Thread(target=connection.close, name="libvirt-close", daemon=True).start()
