"""Live migration: the hand-over on both hosts, and disk moves within a host.

Problem: if the destination's confirmation is lost, libvirt resumes the guest on the source. Had the
destination resumed its copy too, the guest would run on both hosts (split brain).

Mechanism: the guest arrives paused, and the event log decides where it continues.

    destination     CreateDisks, if necessary: create disks, activate volumes
    source          MigrateDomain: transfer the guest, report that its process is gone
    leader          append OperationAdvanced (the commit point)
    destination     CommitMigration: resume the guest

The guest is paused during the hand-over, so the source reports success as soon as the hand-over is
certain. The VM's next command still waits for the hypervisor's cleanup.

A migration continues without the agent. A repeated command therefore waits for the first migration
to finish instead of starting another. The rules in handlers.py apply.

Safety: the source owns the guest as long as any part of it remains there. The destination resumes
its copy only after the source has reported that nothing remains (I1). After an interrupted
hand-over, the source can therefore safely resume the guest.

Until libvirt has cleaned up, the VM's next command waits, and so does a migration back. A host
without the proxy, or one that cannot parse libvirt's status file, waits for libvirt before it
reports.

libvirt cannot mirror a read-only disk, such as the cloud-init disk. It is copied before the guest
is sent, and the source only changes its path in the definition. Another pool reads it over NBD.
Attaching it read-write would let a guest change its own seed.

See docs/design/migration.md#the-hand-over.
"""

import math
from contextlib import suppress
from functools import partial
from typing import Final

import anyio

from host_agent.core.control.admission import CommandOutcome
from host_agent.core.control.migration_progress import ProgressTracker
from host_agent.core.control.outcomes import failure_report, success_report
from host_agent.shell.commands.bulk_jobs import run_with_space_claim
from host_agent.shell.commands.handlers import Host, Result, command_handler
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.ports.hypervisor import (
    AbortJob,
    HypervisorUnavailable,
    MigrationStatus,
    MirrorDisk,
    UseMirror,
)
from host_agent.shell.storage.bulk_writes import claim_for_copies
from host_agent.shell.storage.guest_volumes import activate_disks, disks_to_record, record_writers
from shared.images.control import CommandControl
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.foreign_addresses import pin_destination
from shared.protocol.messages import (
    AttachedDisk,
    ChangeMedium,
    CommitMigration,
    DomainObservation,
    DomainState,
    MigrateDomain,
    MoveDisk,
    StoreIncomingVtpm,
)
from shared.protocol.storage import DiskConfig, StorageConfig
from shared.xenapi.errors import (
    HostNotLive,
    TaskCancelled,
    VmBadPowerState,
    VmMigrateFailed,
    XenApiError,
)

POLL_INTERVAL_S: Final = 0.5
# A migration that has not ended this long after its cancellation is disconnected.
ABORT_GRACE_PERIOD_S: Final = 10.0


@command_handler
async def _(host: Host, pending: PendingCommand, migrate: MigrateDomain) -> Result:
    return await MigrationRun(host, pending, migrate).run()


class MigrationRun:
    """The execution of one `MigrateDomain` command on the source host."""

    def __init__(self, host: Host, pending: PendingCommand, action: MigrateDomain) -> None:
        self._hypervisor, self._foreign_cas, self._departure_cleanups = (
            host.hypervisor,
            host.foreign_cas,
            host.departure_cleanups,
        )
        self._networks = host.networks
        self._report_progress = partial(host.on_progress, pending.command)
        self._tracker = ProgressTracker(anyio.current_time())
        self._pending = pending
        self._action = action
        self._first_abort_s = math.inf
        self._vm_uuid, self._incarnation = pending.domain

    async def run(self) -> CommandOutcome:
        """Migrate the guest, or determine the result of a migration that began earlier.

        The outcome is a success if the incarnation no longer has a domain on this host. Otherwise
        it is a failure with the domain's state. Its error is TaskCancelled if the command must
        stop, or else the migration's error or VmMigrateFailed. A guest that was left paused by a
        failed hand-over is resumed here.
        """
        error: XenApiError | None = None
        if not self._pending.is_resumed:
            try:
                error = await self._migrate()
            finally:
                self._departure_cleanups.pop(self._vm_uuid, anyio.Event()).set()
            if error is None:
                return self._succeed()
        remaining: DomainObservation | None
        if await self._wait_until_finished() is MigrationStatus.UNDECIDED:
            remaining = await self._hypervisor.unpause(self._vm_uuid, self._incarnation)
        else:
            remaining = await self._hypervisor.observe(self._vm_uuid)
        if remaining is None or remaining.incarnation != self._incarnation:
            return self._succeed()
        if self._pending.must_stop:
            error = TaskCancelled(self._pending.command.task)
        if error is None:
            destination = self._action.destination_host
            error = VmMigrateFailed(
                self._vm_uuid, "", destination, "the guest was not handed over to the destination"
            )
        return failure_report(self._pending.command, error, remaining)

    def _succeed(self) -> CommandOutcome:
        """Return the success, and begin to copy the guest's connections the first time."""
        networks, self._networks = self._networks, None
        if networks:
            networks.note_departure(self._vm_uuid)
        return success_report(self._pending.command)

    async def abandon(self) -> None:
        """Abort a migration that began earlier, and wait for its end. This needs no lease.

        The pool destroys the destination's copy if the source reports that it still has the guest.
        That report must therefore not precede a hand-over.
        """
        status = partial(self._hypervisor.migration_status, self._vm_uuid, self._incarnation)
        while await status() is MigrationStatus.UNDER_WAY:
            await self._abort()
            await anyio.sleep(POLL_INTERVAL_S)

    async def _migrate(self) -> XenApiError | None:
        """Run the migration, and return its error, or None if the guest was handed over.

        The destination's address is checked and pinned, and the media in `action.drives` are
        changed first. The CA in `action.authority` is trusted during the migration. Success may be
        reported before this method returns, as soon as the hand-over is certain. The migration is
        aborted if the command must stop.

        Raises:
            HypervisorUnavailable: the result of the migration is unknown.
        """
        error: XenApiError | HypervisorUnavailable | None = None
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._cancel_when_interrupted)
            tasks.start_soon(self._report_at_hand_over)
            tasks.start_soon(self._watch_progress)
            try:
                self._assert_disks_recorded()
                action = await pin_destination(self._action)
                if action.vtpm_target is not None:
                    await self._hypervisor.begin_vtpm_move(self._vm_uuid, action.vtpm_target)
                for drive in action.drives:
                    await self._hypervisor.change(*self._pending.domain, ChangeMedium(disk=drive))
                async with self._foreign_cas.trust(
                    self._vm_uuid, self._action.authority, keep_trusted=False
                ):
                    await self._hypervisor.migrate(self._vm_uuid, self._incarnation, action)
            except (XenApiError, HypervisorUnavailable) as raised:
                error = raised
            tasks.cancel_scope.cancel()
        if self._pending.outcome is not None:
            return None
        if isinstance(error, HypervisorUnavailable):
            raise error
        return error

    def _assert_disks_recorded(self) -> None:
        if self._hypervisor.cleanups.step_of(_switch_of(self._vm_uuid)):
            why = "its host has not completed the switch to a new disk image; see the host's alerts"
            raise VmMigrateFailed(self._vm_uuid, "", self._action.destination_host, why)

    async def _watch_progress(self) -> None:
        while True:
            await anyio.sleep(POLL_INTERVAL_S)
            await self._sample_progress()

    async def _sample_progress(self) -> None:
        """Report the migration's state. Without statistics, the migration counts as stalled."""
        statistics = None
        with suppress(HypervisorUnavailable, XenApiError):
            statistics = await self._hypervisor.migration_statistics(self._vm_uuid)
        self._report_progress(self._tracker.observe(statistics, anyio.current_time()))

    async def _abort(self) -> None:
        """Request the end of the migration, by force once ABORT_GRACE_PERIOD_S have passed."""
        now_s = anyio.current_time()
        self._first_abort_s = min(self._first_abort_s, now_s)
        is_forced = now_s >= self._first_abort_s + ABORT_GRACE_PERIOD_S
        await self._hypervisor.cancel_migration(self._vm_uuid, is_forced=is_forced)

    async def _report_at_hand_over(self) -> None:
        """Report success as soon as the hand-over is certain, before the hypervisor's cleanup.

        The VM is first added to `departure_cleanups`, so that a migration back to this host waits
        for the cleanup.
        """
        await self._hypervisor.wait_handed_over(self._vm_uuid)
        self._departure_cleanups[self._vm_uuid] = anyio.Event()
        with anyio.CancelScope(shield=True):
            await self._pending.end(self._succeed())

    async def _cancel_when_interrupted(self) -> None:
        while not self._pending.must_stop:
            await self._pending.interrupted.wait()
        # Repeat the request, because libvirt ignores it until the migration has begun.
        while True:
            with suppress(HypervisorUnavailable, XenApiError):
                await self._abort()
            await anyio.sleep(POLL_INTERVAL_S)

    async def _wait_until_finished(self) -> MigrationStatus:
        """Poll until no migration is running, and return the final status.

        The migration is aborted if the command must stop. Otherwise its progress is reported.
        """
        while True:
            status = await self._hypervisor.migration_status(self._vm_uuid, self._incarnation)
            if status is not MigrationStatus.UNDER_WAY:
                return status
            if self._pending.must_stop:
                await self._abort()
            else:
                await self._sample_progress()
            await self._pending.interrupted.wait(timeout_s=POLL_INTERVAL_S)


@command_handler
async def _(host: Host, pending: PendingCommand, move: MoveDisk) -> Result:
    """Mirror a disk of a running domain, switch to the mirror, and return the paused domain.

    The mirror holds a space claim for `move.copy`. After an error the guest is unpaused on its old
    disk. If it already uses the new disk, the error is ignored and the domain is returned.

    Raises:
        TaskCancelled: the guest keeps running on its old disk, as after any other failure.
    """
    hypervisor, (vm_uuid, incarnation) = host.hypervisor, pending.domain
    control = _control_for(host, pending)
    try:
        if move.vtpm_target is not None:
            await hypervisor.begin_vtpm_move(vm_uuid, move.vtpm_target)
        # An earlier attempt may have opened the mirror, so the activation is not exclusive.
        if not pending.has_active_disks:
            await pending.holds.enter_async_context(activate_disks(host.storage, [move.disk]))
            pending.has_active_disks = True
        mirror = partial(hypervisor.run_disk_job, vm_uuid, incarnation, MirrorDisk(disk=move.disk))
        claim = claim_for_copies(host.storage, [move.copy] if move.copy else [], control)
        await run_with_space_claim(claim, mirror, may_be_running=pending.is_resumed)
        await record_writers(host.storage, [move.disk])
        await hypervisor.pause(vm_uuid, incarnation)
        return await hypervisor.change(vm_uuid, incarnation, UseMirror(disk=move.disk))
    except XenApiError:
        if (moved := await end_disk_move(host, pending, move)) is not None:
            return moved
        # Only the pool may resume the guest on the new disk. Resuming it on the old disk is safe.
        with suppress(VmBadPowerState):
            await hypervisor.unpause(vm_uuid, incarnation)
        raise


async def end_disk_move(
    host: Host, pending: PendingCommand, move: MoveDisk
) -> DomainObservation | None:
    """Return the domain if it already uses the new disk. Otherwise abort its mirror, if any.

    The pool deletes the new disk of a failed move, so a move must not fail after its switch. This
    function needs no lease.
    """
    hypervisor, (vm_uuid, incarnation) = host.hypervisor, pending.domain
    if (moved := await _observe_switched(host, pending, move)) is not None:
        return moved
    # A mirror that stayed running would keep the new disk open, and prevent its deletion.
    abort = AbortJob(job=MirrorDisk(disk=move.disk))
    try:
        with suppress(VmBadPowerState):
            await hypervisor.run_disk_job(vm_uuid, incarnation, abort, _control_for(host, pending))
    except XenApiError as error:
        hypervisor.cleanups.give_up(Cleanup(kind=CleanupKind.ABORT_MIRROR, vm_uuid=vm_uuid), error)
    # The hypervisor may have completed a switch in the meantime.
    return await _observe_switched(host, pending, move)


async def _observe_switched(
    host: Host, pending: PendingCommand, move: MoveDisk
) -> DomainObservation | None:
    """Return the domain if it uses the new disk, and complete the records of that switch."""
    hypervisor, (vm_uuid, incarnation) = host.hypervisor, pending.domain
    wanted = AttachedDisk(device=move.disk.device, source=move.disk.source)
    complete = partial(hypervisor.change, vm_uuid, incarnation, UseMirror(disk=move.disk))

    async def switched() -> DomainObservation | None:
        seen = await hypervisor.observe(vm_uuid)
        is_current = seen is not None and seen.incarnation == incarnation
        return seen if seen and is_current and wanted in (seen.disks or ()) else None

    if (seen := await switched()) is None:
        return None
    with suppress(XenApiError):
        return await complete()
    earlier = hypervisor.cleanups.step_of(_switch_of(vm_uuid))

    async def complete_later() -> None:
        if await switched():
            await complete()
        if earlier:  # That of another disk.
            await earlier()

    hypervisor.cleanups.retry(_switch_of(vm_uuid), complete_later)
    return seen


def _switch_of(vm_uuid: str) -> Cleanup:
    return Cleanup(kind=CleanupKind.SWITCH_DISKS, vm_uuid=vm_uuid)


def _control_for(host: Host, pending: PendingCommand) -> CommandControl:
    return CommandControl(partial(host.on_progress, pending.command), lambda: pending.must_stop)


@command_handler
async def _(host: Host, pending: PendingCommand, store: StoreIncomingVtpm) -> Result:
    try:
        return await host.hypervisor.store_incoming_vtpm(*pending.domain, store.storage)
    except HypervisorUnavailable:
        if not (pending.must_stop or pending.has_destroy_queued):
            raise
    await host.hypervisor.destroy(*pending.domain)
    return None


@command_handler
async def _(host: Host, pending: PendingCommand, commit: CommitMigration) -> Result:
    host.incoming_disks.finish(pending.command.task)
    await _record_arrived_guest(host, pending, disks_to_record(commit.disks))
    await host.volumes.end_arrival(pending.command.vm_uuid)
    if commit.moves_disks:
        return await _commit_with_disks(host, pending, commit.vtpm_storage)
    return await host.hypervisor.settle_incoming(*pending.domain, commit.vtpm_storage)


async def _record_arrived_guest(
    host: Host, pending: PendingCommand, disks: list[DiskConfig]
) -> None:
    """Record the RBD clients of a guest that waits for the commit.

    The guest exists nowhere else, so a failure destroys it only if it must stop anyway.

    Raises:
        HostNotLive: the lease was lost during the wait. The leader repeats a commit that is valid.
        HypervisorUnavailable: the clients were not recorded, so the command must be repeated.
    """
    seen = await host.hypervisor.observe(pending.command.vm_uuid) if disks else None
    if seen is None or (seen.incarnation, seen.state) != (pending.domain[1], DomainState.PAUSED):
        return
    try:
        await record_writers(host.storage, disks)
    except XenApiError as error:
        if pending.must_stop or pending.has_destroy_queued:
            await host.hypervisor.destroy(*pending.domain)
        elif not host.has_lost_lease(pending):
            raise HypervisorUnavailable(str(error)) from error
    if host.has_lost_lease(pending):
        raise HostNotLive


async def _commit_with_disks(
    host: Host, pending: PendingCommand, vtpm_storage: StorageConfig | None
) -> DomainObservation | None:
    """Resume a guest that has arrived with its disks, and return its domain.

    The journal records that the guest may have run, because that decides which set of disks is
    valid. A guest that has run and then stopped is returned as SHUTOFF. The result is None if the
    guest has never run on this host.
    """
    hypervisor, (vm_uuid, incarnation) = host.hypervisor, pending.domain
    seen = await hypervisor.observe(vm_uuid)
    has_arrived = seen is not None and seen.incarnation == incarnation and seen.domid >= 0
    if has_arrived and not pending.was_guest_released:
        await pending.record_guest_release()
    try:
        seen = await hypervisor.settle_incoming(vm_uuid, incarnation, vtpm_storage)
    except VmBadPowerState:
        # The guest has just stopped.
        seen = await hypervisor.observe(vm_uuid)
    if not pending.was_guest_released or (seen is not None and seen.domid >= 0):
        return seen
    return DomainObservation(vm_uuid=vm_uuid, incarnation=incarnation, state=DomainState.SHUTOFF)
