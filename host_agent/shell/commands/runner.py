"""Dispatches a command to its handler, and converts the result into an outcome.

Stopping a guest is always allowed. A guest is started only under a lease, and is destroyed again if
the lease was lost during the start.

While the hypervisor is unavailable, a command on a domain is retried with backoff and has no
outcome, unless stuck_commands.py proves one. A guessed outcome could make the pool start the guest
on another host while it runs here. Storage commands fail instead, because the pool retries them.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import anyio
import structlog
from msgspec.structs import replace

from host_agent.core.control.admission import CommandOutcome
from host_agent.core.control.outcomes import failure_report, success_report
from host_agent.shell.commands import changes, lifecycle, merges, migration, storage, suspend
from host_agent.shell.commands.generations import advance_generations, check_generations
from host_agent.shell.commands.handlers import HANDLERS, Host, Result
from host_agent.shell.commands.live_snapshots import watch_switch
from host_agent.shell.commands.network_policy import fetch_policy
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.stuck_commands import StuckCommands
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.transfers.disks import DiskUntouched
from shared.images.control import Cancelled
from shared.process.backoff import Backoff
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    DomainObservation,
    HostCommand,
    MigrateDomain,
    MoveDisk,
)
from shared.protocol.storage import SnapshotLiveDisks, StorageAction, StorageObservation
from shared.xenapi.errors import (
    HostNotLive,
    SrBackendFailure,
    TaskCancelled,
    XenApiError,
)

# Importing these modules registers their handlers.
HANDLER_MODULES: Final = (changes, lifecycle, merges, migration, storage, suspend)
RETRY_DELAY_S: Final = 1.0
RETRY_DELAY_S_MAX: Final = 30.0

log = structlog.get_logger(__name__)


class CommandRunner:
    """Executes commands on this host through their registered handlers."""

    def __init__(self, host: Host, stuck_commands: StuckCommands) -> None:
        self._host, self._stuck_commands = host, stuck_commands

    async def run(self, pending: PendingCommand) -> CommandOutcome:
        """Execute a command, and return its outcome. A XenAPI error becomes a failure.

        A command on a domain is retried for as long as the hypervisor is unavailable, and is
        refused if it was cancelled before its first attempt. A storage command is attempted once,
        and is refused if the lease was lost since its admission. Afterwards, the volumes that are
        no longer in use are deactivated.
        """
        try:
            async with pending.holds:
                if isinstance(pending.command.action, StorageAction):
                    return await self._run_storage_command(pending)
                return await self._run_watched(pending, self._run_domain_command)
        finally:
            self._host.volumes.request_sweep()

    async def refuse(self, pending: PendingCommand, error: XenApiError) -> CommandOutcome:
        """Return a failure with `error` and the domain's current state, without running a handler.

        The domain is queried with backoff until the hypervisor responds. A disk move succeeds
        instead if an earlier agent has switched the disk, and its migration is ended first. A guest
        that is left below the overlays of a live snapshot raises an alert.
        """
        return await self._run_watched(pending, partial(self._refuse, error=error))

    async def _run_watched(
        self, pending: PendingCommand, run: Callable[[PendingCommand], Awaitable[CommandOutcome]]
    ) -> CommandOutcome:
        """Return the result of `run`, or the outcome that is proven before it returns."""
        outcome = None
        with self._stuck_commands.watch(pending):
            outcome = await run(pending)
        outcome = pending.proven_outcome or outcome
        assert outcome is not None
        return outcome

    async def _refuse(self, pending: PendingCommand, error: XenApiError) -> CommandOutcome:
        action = pending.command.action
        if isinstance(action, SnapshotLiveDisks) and action.overlays:
            watch_switch(self._host.hypervisor, action)
        backoff = Backoff(initial_s=RETRY_DELAY_S, max_s=RETRY_DELAY_S_MAX)
        while True:
            try:
                if (
                    isinstance(action, MoveDisk)
                    and pending.is_resumed
                    and (moved := await migration.end_disk_move(self._host, pending, action))
                ):
                    return success_report(pending.command, moved)
                if isinstance(action, MigrateDomain) and pending.is_resumed:
                    await migration.MigrationRun(self._host, pending, action).abandon()
                observation = await self._host.hypervisor.observe(pending.command.vm_uuid)
            except (HypervisorUnavailable, XenApiError) as query_error:
                log.warning("command.state_not_read", why=str(query_error))
            else:
                return failure_report(pending.command, error, observation)
            await anyio.sleep(backoff.next_delay_s())

    async def _run_domain_command(self, pending: PendingCommand) -> CommandOutcome:
        backoff = Backoff(initial_s=RETRY_DELAY_S, max_s=RETRY_DELAY_S_MAX)
        while True:
            try:
                return await self._attempt(pending)
            except HypervisorUnavailable as error:
                log.warning("command.retried", command=pending.command.command_id, why=str(error))
            pending.is_resumed = True
            await anyio.sleep(backoff.next_delay_s())

    async def _attempt(self, pending: PendingCommand) -> CommandOutcome:
        command = pending.command
        if pending.is_cancelled and not pending.is_resumed:
            return await self._cancel_unstarted(pending)
        try:
            return await self._call_handler(pending)
        except XenApiError as error:
            return failure_report(
                command, error, await self._host.hypervisor.observe(command.vm_uuid)
            )

    async def _cancel_unstarted(self, pending: PendingCommand) -> CommandOutcome:
        """Fail a command that was cancelled before its first attempt.

        A start does not wait for the hypervisor. It needs the proof nevertheless, because the
        command journal may have been lost.
        """
        error = TaskCancelled(pending.command.task)
        if pending.creates_guest:
            proof = await self._host.hypervisor.prove_stopped(*pending.domain, kill=False)
            if proof is not None and proof.has_exited:
                return replace(failure_report(pending.command, error), was_started=False)
        return await self._refuse(pending, error)

    async def _run_storage_command(self, pending: PendingCommand) -> CommandOutcome:
        """Execute a storage command once, and convert its errors into a failure.

        An OSError becomes SrBackendFailure, and Cancelled becomes TaskCancelled. DiskUntouched
        gives a failure with `was_started=False`. The command fails with HostNotLive if the lease
        was lost since its admission, because the pool may then use the disks for a guest on another
        host.
        """
        command = pending.command
        try:
            if self._host.has_lost_lease(pending):
                raise HostNotLive
            if not pending.is_superseded:
                with anyio.CancelScope() as pending.scope:
                    return await self._call_handler(pending)
            return failure_report(command, TaskCancelled(command.task))
        except DiskUntouched as error:
            return replace(failure_report(command, error), was_started=False)
        except Cancelled:
            return failure_report(command, TaskCancelled(command.task))
        except XenApiError as error:
            return failure_report(command, error)
        except OSError as error:
            log.warning("storage.failed", command=command.command_id, why=str(error))
            return failure_report(command, SrBackendFailure(str(error.errno or ""), "", str(error)))

    async def _call_handler(self, pending: PendingCommand) -> CommandOutcome:
        action = pending.command.action
        await check_generations(self._host, pending)
        await fetch_policy(self._host, pending)
        outcome = _outcome(
            pending.command, await HANDLERS[type(action)](self._host, pending, action)
        )
        if isinstance(outcome, CommandSucceeded):
            await advance_generations(self._host, pending)
        return outcome


def _outcome(command: HostCommand, result: Result) -> CommandOutcome:
    match result:
        case CommandSucceeded() | CommandFailed():
            return result
        case StorageObservation():
            return success_report(command, storage=result)
        case DomainObservation() | None:
            return success_report(command, result)
