"""Copies TPM state for moves (core/migration) and replicas (host_replication/vtpms.py).

The state unlocks the guest's encrypted disks, so it passes only through the leader's memory, and
never enters the event log. A new leader repeats a copy whose end is not recorded. A late copy is
harmless, because a host refuses it once the VM has started there (docs/design/guests.md#tpm-state).
"""

import asyncio
from functools import partial
from typing import Final

import structlog

from pool_master.core.log.events import Actor, ActorKind, Event
from pool_master.core.migration.moves import decide_vtpm_copied, pending_vtpm_step
from pool_master.core.migration.stranded_vtpms import (
    StrandedVtpm,
    decide_vtpm_recovered,
    recoverable_vtpms,
)
from pool_master.core.protection.host_replication.controller import LABEL
from pool_master.core.protection.host_replication.vtpms import (
    VtpmCopy,
    decide_vtpm_entry,
    due_vtpm_entries,
    pending_vtpm_copy,
)
from pool_master.core.reconciler.commands import fail_awaiting_operations
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.move import Move, VtpmStep
from pool_master.core.state.pool import Pool, StaleDomain
from pool_master.core.storage.disk_configs import vtpm_read, vtpm_storage
from pool_master.shell.api.disk_calls import send_vtpm_request
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.log.writer import Proposal, Writer
from shared.protocol.vtpm import ReadVtpm, WriteVtpm
from shared.xenapi.errors import XenApiError

RETRY_DELAY_S: Final = 1.0
# A host that cannot copy the state after a failover is asked again after this time.
FAILED_COPY_DELAY_S: Final = 5.0

log = structlog.get_logger(__name__)


class VtpmTransfers:
    """Executes the copies of TPM state, one at a time for each move and each retained entry."""

    def __init__(self, writer: Writer, hosts: HostQueries) -> None:
        self._writer, self._hosts = writer, hosts
        self._running: set[str] = set()
        self._is_changed = asyncio.Event()
        writer.listeners.append(lambda _commit: self._is_changed.set())

    async def run(self) -> None:
        """Execute pending and new steps concurrently, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                self._is_changed.clear()
                pool = self._writer.pool
                for move in pool.in_flight(Move).values():
                    if move.vm not in self._running and (step := pending_vtpm_step(pool, move)):
                        self._running.add(move.vm)
                        group.create_task(self._execute(move, step))
                for entry in due_vtpm_entries(pool):
                    if entry.key not in self._running:
                        self._running.add(entry.key)
                        group.create_task(self._resolve(entry, pending_vtpm_copy(pool, entry)))
                for stranded in recoverable_vtpms(pool):
                    if stranded.vm.ref not in self._running:
                        self._running.add(stranded.vm.ref)
                        group.create_task(self._recover(stranded))
                await self._is_changed.wait()

    async def _recover(self, stranded: StrandedVtpm) -> None:
        """Copy stranded state to the host of the VM's disks if it has none, and record that."""
        (vtpm, vm, host, has_state, oldest), pool = stranded, self._writer.pool
        read = ReadVtpm(vm_uuid=vm.uuid, incarnation_min=oldest)
        send = partial(send_vtpm_request, self._hosts)
        context = self._writer.context(f"vtpm/{vtpm.ref}/{pool.sequence}", "migration")
        try:
            contents = await send(host_of(pool, vtpm.stranded_on), read) if has_state else b""
            is_needed = contents and not await send(host_of(pool, host), read)
            if is_needed and stranded not in recoverable_vtpms(pool):
                return  # A revert may be writing other state.
            if is_needed:
                write = WriteVtpm(
                    vm_uuid=vm.uuid, contents=contents, incarnation=vm.last_incarnation
                )
                await send(host_of(pool, host), write)
            decide = partial(decide_vtpm_recovered, stranded=stranded)
            await self._writer.submit(Proposal.from_context(context, decide))
        except XenApiError as error:
            log.warning("vtpm_transfer.failed", vm=vm.uuid, why=str(error))
            await asyncio.sleep(FAILED_COPY_DELAY_S)
        finally:
            self._running.discard(vm.ref)
            self._is_changed.set()

    async def _resolve(self, entry: StaleDomain, copy: VtpmCopy | None) -> None:
        """Make the copy that a retained entry needs, if any, and record the outcome."""
        failure, was_written = None, False
        try:
            if copy is not None:
                was_written = await copy_vtpm_state(self._writer.pool, self._hosts, copy)
        except XenApiError as error:
            failure = error
        context = self._writer.context(f"vtpm/{entry.found}/{self._writer.pool.sequence}", LABEL)

        def decide(pool: Pool) -> list[Event]:
            events = decide_vtpm_entry(pool, entry, failure, context, was_written=was_written)
            if events or failure is None:
                return events
            return fail_awaiting_operations(pool, entry, failure, context)

        try:
            await self._writer.submit(Proposal.from_context(context, decide))
        except XenApiError as error:
            failure = error
        if failure is not None:
            log.warning("vtpm_transfer.failed", vm=entry.vm_uuid, why=str(failure))
            await asyncio.sleep(FAILED_COPY_DELAY_S)
        self._running.discard(entry.key)
        self._is_changed.set()

    async def _execute(self, move: Move, step: VtpmStep) -> None:
        failure: XenApiError | None = None
        try:
            await self._copy(move, step)
        except XenApiError as error:
            failure = error
        actor = Actor(ActorKind.MASTER, self._writer.pool.master)
        command_id = f"{move.task}/vtpm/{move.step}"
        try:
            await self._writer.submit(
                Proposal(
                    lambda x: decide_vtpm_copied(x, move, failure), actor, command_id, "migration"
                )
            )
        except XenApiError as error:
            log.info("vtpm_transfer.not_recorded", task=move.task, why=str(error))
            await asyncio.sleep(RETRY_DELAY_S)
        self._running.discard(move.vm)
        self._is_changed.set()

    async def _copy(self, move: Move, step: VtpmStep) -> None:
        """Read the state from the source host, and store it durably through the destination."""
        pool = self._writer.pool
        if (vm := pool.vms.get(step.vm)) is None or not vm.VTPMs:
            return  # A user has deleted the snapshot.
        source, destination = host_of(pool, step.source), host_of(pool, move.destination)
        target = vtpm_storage(pool, vm, destination.ref, step.sr_uuid)
        contents = await send_vtpm_request(self._hosts, source, vtpm_read(pool, vm, source.ref))
        write = WriteVtpm(
            vm_uuid=vm.uuid, contents=contents, storage=target, incarnation=vm.last_incarnation
        )
        await send_vtpm_request(self._hosts, destination, write)


async def copy_vtpm_state(pool: Pool, hosts: HostQueries, copy: VtpmCopy) -> bool:
    """Make a copy, and return whether that has written any state.

    Raises:
        XenApiError: a host does not respond, or cannot access the state.
    """
    send = partial(send_vtpm_request, hosts)
    read = ReadVtpm(vm_uuid=copy.source_uuid, has_state=copy.has_state)
    contents = await send(host_of(pool, copy.source), read)
    if copy.may_be_lost and not contents:
        return False
    destination, uuid = host_of(pool, copy.destination), copy.destination_uuid
    if copy.keeps_from is not None and await send(
        destination, ReadVtpm(vm_uuid=uuid, incarnation_min=copy.keeps_from)
    ):
        return False
    await send(
        destination, WriteVtpm(vm_uuid=uuid, contents=contents, incarnation=copy.incarnation)
    )
    return True
