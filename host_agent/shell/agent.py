"""The host agent, which runs the loops for commands, the lease, reports and inventories.

All loops run in one task group. A loop that fails is restarted, and the error is reported to the
pool. A failure of the lease loops or of the command journal terminates the agent instead, because
the next agent depends on their state being correct.

An inventory is reported at startup, after the leader was unreachable, in every new term, on
request, and periodically. A command that cannot be decoded is counted and, if possible, answered
with a failure.
"""

import sqlite3
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import anyio
import structlog
from msgspec import structs

from host_agent.config import AgentConfig
from host_agent.core.control.decoding import read_commands, read_log_mark
from host_agent.core.control.outcomes import internal_error_report
from host_agent.shell.commands.handlers import DepartureCleanups, Host
from host_agent.shell.commands.post_install import PostInstallScripts
from host_agent.shell.commands.runner import CommandRunner
from host_agent.shell.commands.start_slots import StartSlots
from host_agent.shell.commands.stuck_commands import StuckCommands
from host_agent.shell.commands.vm_queues import VmQueues
from host_agent.shell.daemon_supervisor import DaemonSupervisor
from host_agent.shell.incoming_migration.foreign import NO_FOREIGN_CAS, ForeignAuthorities
from host_agent.shell.lease.loop import LeaseKeeper
from host_agent.shell.lease.peers import Peers
from host_agent.shell.lease.self_fencing import SelfFencing
from host_agent.shell.lease.share_heartbeats import ShareHeartbeats
from host_agent.shell.lease.storage_heartbeat import HeartbeatStore
from host_agent.shell.networks.guest_networks import GuestNetworks
from host_agent.shell.networks.mtu import watch_mtus
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.daemon import HypervisorDaemon
from host_agent.shell.ports.hypervisor import Hypervisor, HypervisorUnavailable
from host_agent.shell.ports.images import Images, ReceivedFiles
from host_agent.shell.ports.journal import Journal
from host_agent.shell.ports.luns import Luns
from host_agent.shell.ports.metrics import Metrics
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.storage import Storage
from host_agent.shell.ports.watchdog import Watchdog
from host_agent.shell.power import Power
from host_agent.shell.reports.condition_watch import ConditionWatch
from host_agent.shell.reports.configured_storage import StorageLister
from host_agent.shell.reports.disk_error_watch import DiskErrorWatch
from host_agent.shell.reports.filesystem_usage import FilesystemUsage
from host_agent.shell.reports.guest_watch import GuestWatch
from host_agent.shell.reports.inventory import ReportedVms, take_inventory
from host_agent.shell.reports.lun_watch import LunWatch
from host_agent.shell.reports.reporter import Reporter
from host_agent.shell.reports.resource_probes import SrSpaceProbes
from host_agent.shell.reports.rtc_watch import RtcWatch
from host_agent.shell.reports.storage_probes import StorageProbes
from host_agent.shell.reports.storage_watch import GuestFiles, StorageWatch
from host_agent.shell.reports.usage_watch import watch_usage
from host_agent.shell.storage.generations import SrGenerations
from host_agent.shell.storage.guest_volumes import GuestVolumes
from host_agent.shell.storage.heartbeat_location import HeartbeatLocation
from host_agent.shell.storage.incoming_disks import IncomingDisks
from host_agent.shell.storage.iso_libraries import IsoLibraries
from host_agent.shell.storage.pool_coordinator import PoolCoordinator, SrRequestSender
from host_agent.shell.storage.shares import NfsMounts
from host_agent.shell.transfers.disks import DiskTransfers
from shared.images.image_map import QEMU_IMAGES
from shared.messaging.bus import Bus, serve_until_cancelled
from shared.messaging.topics import Topics
from shared.process.event_loop import loop_time
from shared.process.internal_errors import InternalErrorHandler, function_name
from shared.process.threads import is_thread_shortage
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import (
    OLD_JOURNAL,
    OTHER_MACHINE,
    CommandFailed,
    CommandProgressed,
    DomainChange,
    DomainChanged,
    DomainObservation,
    DomainState,
    EfiVariablesChanged,
    FreeMemoryChanged,
    HostCommand,
    LeaseGranted,
    LeaseRefused,
    LeaseReply,
    MachineStopping,
    MigrationProgress,
    StopMachine,
)
from shared.protocol.migration import IncomingVmPermit
from shared.protocol.sr_generations import GENERATIONS_CAPABILITY
from shared.protocol.storage import CEPH_HEARTBEAT_CAPABILITY, HEARTBEAT_SR_CAPABILITY
from shared.protocol.vtpm import DISKLESS_VTPM_COPY, INCOMING_VTPM
from shared.xenapi.errors import XenApiError
from shared.xenapi.virtual_hardware import BOOT_FLAGS

HYPERVISOR_RETRY_DELAY_S: Final = 1.0
PROGRESS_INTERVAL_S: Final = 1.0
INVENTORY_INTERVAL_S_MIN: Final = 2.0
# The interval between reports that the machine is shutting down.
STOP_REPORT_INTERVAL_S: Final = 15.0
# How long a stopping machine with guests waits for a lease. It outlasts the election of a leader.
STOP_LEASE_TIMEOUT_S: Final = 30.0
NO_POWER: Final = Power()
# The agent must exit if its journal fails. If the hypervisor is unavailable, the loops wait.
FATAL_ERRORS: Final = (sqlite3.Error,)
EXPECTED_ERRORS: Final = (HypervisorUnavailable,)

log = structlog.get_logger(__name__)
# The capabilities that this version of the agent has on every host.
_CAPABILITIES: Final = (GENERATIONS_CAPABILITY, INCOMING_VTPM, BOOT_FLAGS, DISKLESS_VTPM_COPY)


class Agent:
    """The agent of one host, which executes the leader's commands and reports to it.

    Durations use the event loop's clock.

    Args:
        wall_clock: returns the Unix time in microseconds, for timestamps that the leader receives.
        guest_files: lists the files that guests have open. None if the guests are simulated.
        heartbeat_store: the shared storage for storage heartbeats, or None if there is none.
        machine: the hardware identity and boot ID that the agent reports.
        foreign: the CAs of other pools that are trusted during cross-pool migrations.
        coordinator: the coordinator of the driver for shared LUNs, or None if there is no driver.
        luns: the host's shared LUNs, or None if it cannot have any.
        daemon: the hypervisor's daemon, or None if the agent may not restart one.

    Attributes:
        has_old_journal: the leader has rejected the command journal as outdated, so the next agent
            must start a new one.
        conditions: the host's conditions. Other parts of the agent can add their probes to it.
    """

    has_old_journal = _has_opened_hypervisor = False
    _is_inventory_due, _is_first_inventory = True, True
    _inventory_term, _last_reply_at = 0, -1.0
    _suspended_vms: tuple[str, ...] = ()
    _vm_queues: VmQueues | None = None
    heartbeat_location: HeartbeatLocation | None = None

    def __init__(
        self,
        config: AgentConfig,
        *,
        bus: Bus,
        journal: Journal,
        hypervisor: Hypervisor,
        storage: Storage,
        peers: Peers,
        watchdog: Watchdog,
        wall_clock: Callable[[], int],
        metrics: Metrics | None = None,
        guest_files: GuestFiles | None = None,
        images: Images = QEMU_IMAGES,
        files: ReceivedFiles | None = None,
        libraries: IsoLibraries | None = None,
        shares: NfsMounts | None = None,
        power: Power = NO_POWER,
        heartbeat_store: HeartbeatStore | None = None,
        machine: MachineIdentity = MachineIdentity(),
        foreign: ForeignAuthorities = NO_FOREIGN_CAS,
        coordinator: PoolCoordinator | None = None,
        luns: Luns | None = None,
        daemon: HypervisorDaemon | None = None,
    ) -> None:
        self._config, self._bus, self._journal, self._machine = config, bus, journal, machine
        self._hypervisor, self._peers, self._topics = hypervisor, peers, Topics(config.pool)
        self._reported_vms, self._libraries = ReportedVms(), libraries or IsoLibraries()
        scripts = ["post-install"] if config.postinstall_directory else []
        self.capabilities, self._guest_files = [*scripts, *_CAPABILITIES], guest_files
        self._storage_lister = StorageLister(config, self._libraries)
        self.shares, self.metrics = shares or NfsMounts(), metrics or Metrics()
        self._create_loop_state()
        self._reporter, self._connecting = self._create_reporter(wall_clock), anyio.CancelScope()
        self.filesystems = FilesystemUsage(hypervisor, period_s=config.guest_period_s)
        self._guests, self._rtc_watch = self._create_guest_watch(), self._create_rtc_watch()
        self._storage_watch = self._create_storage_watch()
        self._disk_errors = DiskErrorWatch(hypervisor, storage)
        self.conditions = ConditionWatch(self.internal_errors)
        self.supervisor, self._stuck_commands = self._create_supervisors(daemon)
        self.lease = self._create_lease_keeper(watchdog, heartbeat_store, wall_clock)
        self.transfers = self._create_disk_transfers(storage, images, files)
        self._power, self._may_stop, self.foreign = power, anyio.Event(), foreign
        self._storage, self._volumes = storage, GuestVolumes(storage, hypervisor.cleanups)
        self._generations = self._create_generations()
        self.srs_of, topic = self._generations.srs_of, self._topics.reports(config.host_uuid)
        self.networks = GuestNetworks(bus, topic=topic, boot_id=machine.boot_id)
        self._runner, self._coordinator = self._create_command_runner(storage, luns), coordinator
        self._lun_watch = LunWatch(luns, self.request_inventory) if luns else None
        self._add_probes()

    def _create_loop_state(self) -> None:
        """Create the queues and notifiers through which the agent's loops communicate."""
        self._domains_changed, self._inventory_requested = Notifier(), Notifier()
        self._stopping, self._progress_changed = anyio.Event(), Notifier()
        self._departure_cleanups, self._incoming_disks = DepartureCleanups(), IncomingDisks()
        self._progress = dict[str, CommandProgressed]()
        self.internal_errors = InternalErrorHandler(
            self._queue_internal_error, fatal=FATAL_ERRORS, expected=EXPECTED_ERRORS
        )
        self._unreported_errors, self._error_queued = list[CommandFailed](), Notifier()

    async def run(self, *extra_loops: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the agent until `stop` is called or a fatal error occurs.

        The agent also stops if the leader refuses its lease because another machine claims to be
        this host, or because its command journal is outdated. `extra_loops` start after the
        hypervisor is connected, and are restarted if they fail. Before it returns, the agent
        requests the host's evacuation if the machine is shutting down, or else a grace period for
        its restart.
        """
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._hypervisor.close)
            # Running guests must not lose their lease while the hypervisor hangs. Without such
            # guests, a lease would only keep the pool from restarting the host's VMs elsewhere.
            if not await self._hypervisor.has_guest_processes() and not await self._connect():
                return
            await stack.enter_async_context(self._peers.serve(self.lease.answer_peer))
            await self.lease.prepare()
            # Only the hypervisor can tell which guests the watchdog has killed. Frozen guests cannot
            # wait for it, because the watchdog kills them unless the lease loops run.
            may_be_killed = self.lease.must_fence() and not await self._hypervisor.frozen_guests()
            if may_be_killed and not await self._connect():
                return
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.lease.run)
                tasks.start_soon(self._start_loops, tasks, extra_loops)
                await self._stopping.wait()
                await self._prepare_to_exit()
                tasks.cancel_scope.cancel()

    async def _start_loops(
        self, tasks: anyio.abc.TaskGroup, extra_loops: Iterable[Callable[[], Awaitable[None]]]
    ) -> None:
        """Start the loops that self-fencing needs, and the others once the hypervisor is open."""

        def start(*loops: Callable[[], Awaitable[None]]) -> None:
            for loop in loops:
                tasks.start_soon(self.internal_errors.run_with_restarts, function_name(loop), loop)

        start(self._reporter.run, self._report_fencing, self._report_internal_errors)
        start(self.conditions.run, self.supervisor.run)
        if self._guest_files is not None:
            start(self._storage_watch.run)
        if not self._has_opened_hypervisor:
            await self._open_hypervisor()
        self._vm_queues = self._create_vm_queues(tasks)
        start(
            self._report_changes,
            self._stuck_commands.run,
            self._report_inventories,
            self._report_progress,
            self._guests.run,
            self._rtc_watch.run,
            self._volumes.sweep_idle,
            self._generations.run,
            partial(self._volumes.expire_arrivals, self.lease.query_arrivals),
            self._disk_errors.run,
            partial(self.cleanups.run, self._reporter.report),
            self._hypervisor.clocks.correct_after_pauses,
            *self._machine_watches(),
            self._coordinate_shared_luns,
            *(self._lun_watch.loops if self._lun_watch else ()),
            partial(self._receive_commands, self._vm_queues, tasks),
            *extra_loops,
        )

    @property
    def cleanups(self) -> Cleanups:
        """The host's open cleanups."""
        return self._hypervisor.cleanups

    async def expected_arrivals(self, vm_uuid: str) -> tuple[IncomingVmPermit, ...] | None:
        """Return the leader's permits for the VM's migration to this host.

        The result is empty if the leader does not expect the VM, and None if no leader responds. If
        the guest has just left this host, the call first waits for the hypervisor's cleanup.
        """
        if leaving := self._departure_cleanups.get(vm_uuid):
            await leaving.wait()
        return await self.lease.query_arrivals(vm_uuid)

    async def report_free_memory(self, changed: FreeMemoryChanged) -> None:
        """Queue a report of the host's free memory for delivery to the leader."""
        await self._reporter.report(changed)

    def use_heartbeat_location(self, location: HeartbeatLocation) -> None:
        """Pass the leader's choice of an SR to `location`, which is the `heartbeat_store`."""
        self.heartbeat_location = location
        self.lease.fencing.heartbeat_directory = location.directory
        if not location.shared_directory:
            self.capabilities.append(HEARTBEAT_SR_CAPABILITY)
            self.capabilities += [CEPH_HEARTBEAT_CAPABILITY] if location.ceph_tool else []

    def repeat_first_inventory(self) -> None:
        """Request an inventory that is marked as the first one since the agent started.

        Call this when storage has become available since the start, so that the pool plugs its SRs.
        """
        self._is_first_inventory = True
        self.request_inventory()

    def stop(self) -> None:
        """Make `run` return. Guests keep running, and the next agent resumes open commands."""
        self._stopping.set()
        self._connecting.cancel()

    async def _stop_machine(self, request: StopMachine) -> None:
        """Shut down or reboot the machine.

        If a shutdown is already in progress, the command only signals that the host has been
        evacuated, so that the shutdown can proceed.
        """
        if not await self._power.is_stopping():
            await self._power.stop(request)
        self._may_stop.set()

    async def _coordinate_shared_luns(self) -> None:
        if self._coordinator is None:
            return
        topic, boot_id = self._topics.reports(self._config.host_uuid), self._machine.boot_id
        sender = SrRequestSender(
            self._bus,
            topic,
            journal=self._journal,
            boot_id=boot_id,
            host_epoch=self.lease.host_epoch,
        )
        await self._coordinator.run(sender, lambda: loop_time() < self.lease.guard.valid_until)

    def _machine_watches(self) -> list[Callable[[], Awaitable[None]]]:
        """Return the loops that monitor disk usage, incoming disks and MTUs.

        The list is empty if the guests have no real files.
        """
        files, report = self._guest_files, self._reporter.report
        if files is None:
            return []
        incoming = partial(self._incoming_disks.run, self._storage, report)
        mtus = partial(watch_mtus, self.request_inventory)
        usage = partial(watch_usage, files.images, report, srs=self.conditions.plugged_srs)
        return [usage, incoming, mtus]

    async def _prepare_to_exit(self) -> None:
        """Request an evacuation if the machine is stopping, or else a restart grace period.

        To request the evacuation, the agent reports MachineStopping every STOP_REPORT_INTERVAL_S
        until the leader sends StopMachine. It waits for at most `evacuation_timeout_s` seconds, and
        gives up if it gets no lease. Self-fencing during an evacuation kills the guests instead of
        freezing them.
        """
        if not self._may_stop.is_set() and not await self._power.is_stopping():
            await self.lease.request_restart_grace()
            return
        log.info("agent.evacuating")
        # systemd sends SIGCONT to the processes that it stops, which would thaw frozen guests.
        await self.lease.disable_freezing()
        with anyio.move_on_after(self._config.evacuation_timeout_s):
            while not self._may_stop.is_set() and await self._regains_lease():
                await self._reporter.report(MachineStopping())
                with anyio.move_on_after(STOP_REPORT_INTERVAL_S):
                    await self._may_stop.wait()

    async def _regains_lease(self) -> bool:
        """Return whether the host has a lease. A host with guests waits for one for a while."""
        with anyio.move_on_after(STOP_LEASE_TIMEOUT_S), suppress(OSError, XenApiError):
            while not self.lease.may_start() and await self._hypervisor.inventory():
                await self.lease.wait_changed(timeout_s=1.0)
        return self.lease.may_start()

    def _create_reporter(self, wall_clock: Callable[[], int]) -> Reporter:
        return Reporter(
            host=self._config.host_uuid,
            boot_id=self._machine.boot_id,
            topic=self._topics.reports(self._config.host_uuid),
            bus=self._bus,
            journal=self._journal,
            metrics=self.metrics,
            reported_vms=self._reported_vms,
            wall_clock=wall_clock,
            batch_reports_max=self._config.batch_reports_max,
        )

    def _create_generations(self) -> SrGenerations:
        topic, boot_id = self._topics.reports(self._config.host_uuid), self._machine.boot_id
        errors = self.internal_errors
        return SrGenerations(self._storage, self._bus, errors, topic=topic, boot_id=boot_id)

    def _add_probes(self) -> None:
        self.conditions.add_source(self._hypervisor.probes)
        self.conditions.add_source(SrSpaceProbes(self._storage))
        self.conditions.add_source(
            StorageProbes(self._storage, self._libraries, self._lun_watch, self._coordinator)
        )

    def _create_storage_watch(self) -> StorageWatch:
        mounts = self._guest_files.mounts if self._guest_files else dict
        return StorageWatch(mounts, self._reporter.report)

    def _create_supervisors(
        self, daemon: HypervisorDaemon | None
    ) -> tuple[DaemonSupervisor, StuckCommands]:
        hypervisor, is_impaired = self._hypervisor, self.conditions.is_impaired
        stuck = StuckCommands(
            hypervisor,
            is_impaired=is_impaired,
            on_stopped=self._on_proven_stop,
            report=self._reporter.report,
        )
        self.conditions.add(stuck.probe)
        return DaemonSupervisor(daemon, hypervisor, is_impaired=is_impaired), stuck

    def _create_rtc_watch(self) -> RtcWatch:
        clocks, report = self._hypervisor.clocks, self._reporter.report
        return RtcWatch(clocks, report)

    def _create_disk_transfers(
        self, storage: Storage, images: Images, files: ReceivedFiles | None
    ) -> DiskTransfers:
        directory, host = Path(self._config.data_dir) / "transfers", self._config.host_uuid
        report = self._reporter.report
        return DiskTransfers(
            storage,
            directory,
            host,
            images=images,
            files=files,
            report=report,
            cleanups=self.cleanups,
            lease_left_s=self.lease.write_time_left_s,
        )

    def _create_lease_keeper(
        self,
        watchdog: Watchdog,
        heartbeat_store: HeartbeatStore | None,
        wall_clock: Callable[[], int],
    ) -> LeaseKeeper:
        return LeaseKeeper(
            host=self._config.host_uuid,
            machine=self._machine,
            topic=self._topics.lease(self._config.host_uuid),
            bus=self._bus,
            journal=self._journal,
            peers=self._peers,
            watchdog=watchdog,
            metrics=self.metrics,
            clock=loop_time,
            wall_clock_us=wall_clock,
            heartbeat_s=self._config.heartbeat_s,
            first_lease_s=self._config.first_lease_s,
            first_fence_s=self._config.first_fence_s,
            fencing=SelfFencing(
                self._hypervisor,
                responding_storage=self._responding_shared_storage,
                heartbeat_directory=self._config.storage_directory,
                share_heartbeats=ShareHeartbeats(self.shares.further_mount_points),
            ),
            on_reply=self._on_lease_reply,
            conditions=lambda: self.conditions.conditions,
            wants_dependencies=self.conditions.wants_dependencies,
            heartbeat_store=heartbeat_store,
        )

    def _responding_shared_storage(self, vm_uuids: Iterable[str]) -> dict[str, dict[str, float]]:
        """Return, by VM and mount point, since when each guest's shared storage has responded."""
        shared = self._guest_files.shared_mounts() if self._guest_files else ()
        found = {vm: self._storage_watch.responding_since(vm, loop_time()) for vm in vm_uuids}
        return {
            vm_uuid: {mount: since for mount, since in mounts.items() if mount in shared}
            for vm_uuid, mounts in found.items()
        }

    def _create_command_runner(self, storage: Storage, luns: Luns | None) -> CommandRunner:
        config = self._config
        host = Host(
            hypervisor=self._hypervisor,
            domains_changed=self._domains_changed,
            lease_losses=self.lease.losses,
            lease_left_s=self.lease.write_time_left_s,
            on_progress=self._on_progress,
            start_slots=StartSlots(config.starts_max),
            storage=storage,
            scripts=PostInstallScripts(
                config.postinstall_directory, timeout_s=config.postinstall_s_max
            ),
            report_firmware_state=self._report_firmware_state,
            transfers=self.transfers,
            libraries=self._libraries,
            shares=self.shares,
            request_inventory=self.request_inventory,
            stop_machine=self._stop_machine,
            volumes=self._volumes,
            generations=self._generations,
            networks=self.networks,
            luns=luns,
            foreign_cas=self.foreign,
            departure_cleanups=self._departure_cleanups,
            incoming_disks=self._incoming_disks,
            guest_images=self._guest_files.images if self._guest_files else None,
        )
        return CommandRunner(host, self._stuck_commands)

    def _create_vm_queues(self, tasks: anyio.abc.TaskGroup) -> VmQueues:
        return VmQueues(
            tasks=tasks,
            journal=self._journal,
            reporter=self._reporter,
            runner=self._runner,
            lease=self.lease,
            metrics=self.metrics,
            clock=loop_time,
            lease_wait_s_max=self._config.lease_wait_s_max,
        )

    # --- commands -------------------------------------------------------------------------------

    async def _receive_commands(self, vm_queues: VmQueues, tasks: anyio.abc.TaskGroup) -> None:
        """Receive and queue the leader's commands, and acknowledge each delivery immediately.

        While `pending_commands_max` commands are pending, or the machine may be a clone, deliveries
        are dropped unacknowledged. The leader resends a command until it has received the command's
        outcome. An undecodable command is counted and, if possible, answered with a failure.
        """

        def receive(_topic: str, data: bytes) -> bytes | None:
            is_full = vm_queues.pending_count >= self._config.pending_commands_max
            if is_full or self.lease.may_be_clone():
                return None  # The leader resends the commands.
            self.lease.record_log_mark(read_log_mark(data))
            for read in read_commands(data):
                if isinstance(read, HostCommand):
                    vm_queues.submit(read)
                    continue
                self.metrics.undecodable.inc()
                log.warning("command.unreadable", why=read.reason)
                if read.answer is not None:
                    tasks.start_soon(self._reporter.repeat, read.answer)
            return b""

        topic = self._topics.commands(self._config.host_uuid)
        await serve_until_cancelled(
            self._bus, topic, receive, failure_event="commands.subscription_failed"
        )

    def _on_progress(self, command: HostCommand, progress: float | MigrationProgress) -> None:
        self._progress[command.command_id] = CommandProgressed(
            command_id=command.command_id,
            task=command.task,
            progress=progress.fraction if isinstance(progress, MigrationProgress) else progress,
            migration=progress if isinstance(progress, MigrationProgress) else None,
            done_bytes=self.transfers.transferred_bytes(command.command_id),
        )
        self._progress_changed.notify()

    async def _report_progress(self) -> None:
        """Report the latest progress of each command, at most once a second."""
        while True:
            if not self._progress:
                await self._progress_changed.wait()
            latest, self._progress = self._progress, {}
            for report in latest.values():
                await self._reporter.report(report)
            await anyio.sleep(PROGRESS_INTERVAL_S)

    # --- internal errors ------------------------------------------------------------------------

    def _queue_internal_error(self, activity: str, error: Exception) -> None:
        if is_thread_shortage(error):
            return  # That is no bug, and a host condition reports it if it lasts.
        self._unreported_errors.append(
            internal_error_report(activity, f"{type(error).__name__}: {error}")
        )
        self._error_queued.notify()

    async def _report_internal_errors(self) -> None:
        while True:
            while self._unreported_errors:
                await self._reporter.report(self._unreported_errors.pop())
            await self._error_queued.wait()

    # --- the hypervisor -------------------------------------------------------------------------

    async def _connect(self) -> bool:
        """Wait until the hypervisor is open or `stop` is called, and return whether it is open."""
        if not self._has_opened_hypervisor:
            with self._connecting:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(self._monitor_without_lease, tasks)
                    await self._open_hypervisor()
                    tasks.cancel_scope.cancel()
        return self._has_opened_hypervisor

    async def _monitor_without_lease(self, tasks: anyio.abc.TaskGroup) -> None:
        """Tell the pool why the hypervisor does not open, and restart it if no guest is at risk."""
        await anyio.sleep(HYPERVISOR_RETRY_DELAY_S)
        run = self.internal_errors.run_with_restarts
        tasks.start_soon(run, function_name(self.conditions.run), self.conditions.run)
        # The SRs are unknown, so the supervisor could not tell that a guest's storage is stalled.
        if not await self._hypervisor.has_guest_processes():
            tasks.start_soon(run, function_name(self.supervisor.run), self.supervisor.run)
        while True:
            if conditions := self.conditions.own_conditions():
                await self.lease.report_conditions(conditions)
            await anyio.sleep(self._config.heartbeat_s)

    async def _open_hypervisor(self) -> None:
        """Connect to the hypervisor, and retry until that succeeds."""
        while True:
            try:
                await self._hypervisor.open()
            except HypervisorUnavailable as error:
                log.warning("hypervisor.reconnecting", why=str(error))
            else:
                self._has_opened_hypervisor = True
                return
            await anyio.sleep(HYPERVISOR_RETRY_DELAY_S)

    def _create_guest_watch(self) -> GuestWatch:
        period_s = self._config.guest_period_s
        return GuestWatch(
            self._hypervisor,
            self._reporter.report,
            self.internal_errors,
            period_s=period_s,
            request_inventory=self.request_inventory,
            filesystems=self.filesystems,
        )

    async def _report_changes(self) -> None:
        """Report domain changes. After a hypervisor outage, reconnect and request an inventory.

        The loop runs until it is cancelled. Each change also wakes the commands that wait for a
        domain. The firmware state of a stopped domain is reported first. Changes that exceed a
        guest's rate limit are deferred.
        """
        while True:
            try:
                async for changed in self._hypervisor.events():
                    self._domains_changed.notify()
                    self._volumes.request_sweep()
                    seen = changed.observation
                    if seen.domid < 0:
                        with self.internal_errors.isolate(
                            f"the firmware state of VM {seen.vm_uuid}"
                        ):
                            await self._report_firmware_state(seen.vm_uuid, seen.incarnation)
                        await self._generations.note_stop(changed)
                    self._guests.note_change(changed)
                    self._disk_errors.note_change(changed)
                    if not self._guests.defer_if_rate_limited(changed):
                        await self._reporter.report(changed)
            except HypervisorUnavailable as error:
                log.warning("hypervisor.events_interrupted", why=str(error))
            await anyio.sleep(HYPERVISOR_RETRY_DELAY_S)
            await self._open_hypervisor()
            self.request_inventory()

    async def _report_firmware_state(self, vm_uuid: str, incarnation: int) -> None:
        """Report the VM's UEFI variables and RTC offset, if it has any.

        Call this before reporting that the domain has stopped. The VM may then start on another
        host, with the values that are in the event log.
        """
        await self._rtc_watch.report_now(vm_uuid, incarnation)
        await self._report_efi_variables(vm_uuid, incarnation)

    async def _on_proven_stop(self, changed: DomainChanged) -> None:
        """Do what must precede the report of a stop, as far as that needs no hypervisor."""
        self._volumes.request_sweep()
        self._guests.note_change(changed)
        seen = changed.observation
        with self.internal_errors.isolate(f"the firmware state of VM {seen.vm_uuid}"):
            await self._report_efi_variables(seen.vm_uuid, seen.incarnation)

    async def _report_efi_variables(self, vm_uuid: str, incarnation: int) -> None:
        if variables := await self._hypervisor.efi_variables(vm_uuid):
            await self._reporter.report(
                EfiVariablesChanged(vm_uuid=vm_uuid, incarnation=incarnation, variables=variables)
            )

    async def _report_fencing(self) -> None:
        """Report the guests that self-fencing has killed or thawed, until cancelled.

        Kills are reported before thaws, and reported entries are removed from their queues.
        Commands that wait for a domain change or for the lease are woken. This is a separate loop,
        so that lease renewals never wait for a report.
        """
        fencing = self.lease.fencing
        while True:
            self._domains_changed.notify()
            self._volumes.request_sweep()
            if fencing.unreported_kills:
                vm_uuid = fencing.unreported_kills[0]
                with self.internal_errors.isolate(f"the report that VM {vm_uuid} was killed"):
                    await self._report_kill(vm_uuid)
                fencing.unreported_kills.remove(vm_uuid)
                self.lease.changed.notify()
            elif fencing.unreported_thaws:
                await self._reporter.report(fencing.unreported_thaws.popleft())
            else:
                await fencing.changed.wait()

    async def _report_kill(self, vm_uuid: str) -> None:
        """Report a guest as fenced, with the current observation of its domain.

        If the domain is gone or the hypervisor is unavailable, the guest is reported as SHUTOFF,
        with the incarnation that the journal records.
        """
        observation: DomainObservation | None = None
        if self._has_opened_hypervisor:
            with suppress(HypervisorUnavailable):
                observation = await self._hypervisor.observe(vm_uuid)
        if observation is None:
            incarnation = self._journal.state.incarnations.get(vm_uuid, 0)
            observation = DomainObservation(
                vm_uuid=vm_uuid, incarnation=incarnation, state=DomainState.SHUTOFF
            )
        await self._reporter.report(
            DomainChanged(change=DomainChange.FENCED, observation=observation)
        )

    # --- inventories ----------------------------------------------------------------------------

    def _on_lease_reply(self, reply: LeaseReply) -> None:
        """Process the leader's response to a lease request.

        An inventory is scheduled if the leader asks for one, if the term is new, or if no response
        had arrived for longer than the lease time. The agent stops if the leader has rejected its
        machine or its command journal.
        """
        refusal = reply.reason if isinstance(reply, LeaseRefused) else ""
        if refusal in {OTHER_MACHINE, OLD_JOURNAL}:
            self.has_old_journal = refusal == OLD_JOURNAL
            self.stop()
        if isinstance(reply, LeaseGranted) and reply.dependencies is not None:
            with self.internal_errors.isolate("the list of dependencies"):
                self.conditions.set_dependencies(reply.dependencies)
                if location := self.heartbeat_location:
                    location.follow(reply.dependencies)
                    self.lease.fencing.heartbeat_directory = location.directory
        if isinstance(reply, LeaseGranted):
            self._suspended_vms = reply.suspended_vms
            if reply.is_restored and self._vm_queues is not None:
                self._vm_queues.abandon_before(reply.term)
        now = loop_time()
        was_unreachable = now - self._last_reply_at > self.lease.guard.lease_s
        is_requested = isinstance(reply, LeaseGranted) and reply.wants_inventory
        if was_unreachable or is_requested or reply.term > self._inventory_term:
            self._inventory_term = max(reply.term, self._inventory_term)
            self.request_inventory()
            if self._coordinator is not None:
                self._coordinator.wake()
        self._last_reply_at = now

    def request_inventory(self) -> None:
        """Schedule an inventory, because something that it describes has changed."""
        self._is_inventory_due = True
        self._inventory_requested.notify()

    async def _report_inventories(self) -> None:
        while True:
            if not self._is_inventory_due:
                await self._inventory_requested.wait(timeout_s=self._config.inventory_period_s)
            self._is_inventory_due = False
            if not await self._report_inventory():
                self._is_inventory_due = True
            # The leader repeats its request with every lease grant until an inventory arrives, but
            # one inventory is enough.
            await anyio.sleep(INVENTORY_INTERVAL_S_MIN)

    async def _report_inventory(self) -> bool:
        """Take and report an inventory. Return False if it must be retried.

        A retry is needed if the hypervisor is unavailable, if commands from before a pool restore
        are still running, or if `take_inventory` has no result. The
        report carries the term, the host epoch and the machine's identity. The first inventory is
        preceded by mounting the NFS shares and by reporting the UEFI variables of stopped domains.
        """
        if self._vm_queues is not None and self._vm_queues.has_abandoned_commands():
            return False  # A restored pool verifies the disks as soon as all hosts have reported.
        term = self._journal.state.highest_term
        try:
            if self._is_first_inventory:
                await self.shares.mount_after_boot()
                # Guests may have stopped while no agent was running.
                for seen in await self._hypervisor.inventory():
                    if seen.domid < 0:
                        with self.internal_errors.isolate(
                            f"the firmware state of VM {seen.vm_uuid}"
                        ):
                            await self._report_firmware_state(seen.vm_uuid, seen.incarnation)
            inventory = await take_inventory(
                self._hypervisor,
                self._reported_vms,
                address=self._config.address,
                peer_address=self._peers.address,
                is_first=self._is_first_inventory,
                capabilities=tuple(self.capabilities),
                storages=await self._storage_lister.configured_srs(),
                libraries=await self._storage_lister.libraries(),
            )
        except HypervisorUnavailable as error:
            log.warning("inventory.postponed", why=str(error))
            return False
        if inventory is None:
            return False
        if self._lun_watch:
            inventory = self._lun_watch.add_to(inventory)
        epoch = self.lease.host_epoch()
        identity = {"term": term, "host_epoch": epoch, "machine": self._machine}
        facts = {
            "guest_agents": self._guests.guest_agents(inventory.domains),
            "monitor_waits_s": self._guests.monitor_waits_s(inventory.domains),
            "guest_loads": self._guests.guest_loads(),
            "kernel_watchdog": self.lease.kernel_watchdog().to_map(),
            "incarnations": self._journal.state.incarnations_of(self._suspended_vms),
        }
        await self._reporter.report(structs.replace(inventory, **facts, **identity))
        self._generations.note_inventory(inventory.domains)
        self._is_first_inventory = False
        return True
