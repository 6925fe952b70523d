"""Authorizes, starts and finishes disk transfers on the leader.

Each transfer is an operation in the event log, which the disk's host executes. If the client
disconnects or this master stops, the host ends the operation. If the host stops responding, the
operation ends when the host is declared dead. Each user has a quota of concurrent transfers.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from starlette.requests import Request

from pool_master.core.api.accounts.session import Session, actor_of
from pool_master.core.api.guards.scoped_access import authorize_http_request
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.storage.deletion import is_briefly_busy
from pool_master.core.storage.transfers import DiskTransfer, unused_task
from pool_master.core.vm.interrupted_transfers import (
    TRANSFER_METHOD,
    decide_transfer_abandoned,
    decide_transfer_started,
    is_needed_for_cleanup,
)
from pool_master.shell.api.async_calls import RETRY_DELAY_MIN_S
from pool_master.shell.api.caller import LeaderServices, rights_of
from pool_master.shell.api.dispatch import TASK_RECHECK_INTERVAL_S, Api
from pool_master.shell.api.obstacles import cancel_merges_for
from pool_master.shell.api.outcomes import has_succeeded, task_failed_event
from pool_master.shell.api.requester import Requester, authorize_request
from pool_master.shell.hosts.host_disk import HostDisk, TransferBroken
from pool_master.shell.http.calls import Call, Failure
from pool_master.shell.http.forwarding import HostUrls
from pool_master.shell.http.peers import Peer, peer_of
from pool_master.shell.log.changes import while_running
from pool_master.shell.log.writer import Proposal
from pool_master.shell.process.sources import REAL_SOURCES, Sources
from pool_master.shell.transfers.revocation import TransferGrant, TransferGrants
from shared.limits.quotas import TRANSFERS, SlotPool
from shared.messaging.bus import Bus
from shared.messaging.topics import Topics
from shared.xenapi.errors import (
    CannotContactHost,
    HostStillBooting,
    OtherOperationInProgress,
    ReportedError,
    TaskCancelled,
    VdiIoError,
    XenApiError,
)
from shared.xenapi.refs import NULL_TASK, TaskRef, VdiRef

# The smallest increase of a task's progress (from 0 to 1) that is written to the event log.
PROGRESS_STEP: Final = 0.02
# How long the error response of a failed import is delayed while its objects are being removed.
CLEANUP_TIMEOUT_S: Final = 60.0
CLEANUP_POLL_INTERVAL_S: Final = 0.5

TransferDecider = Callable[[Pool, DiskTransfer, Context], list[ev.Event]]


class _TemporarilyLocked(OtherOperationInProgress):
    """A merge or a snapshot temporarily locks the disk."""


@dataclass(slots=True)
class TransferAccess:
    """The services of this master that the HTTP handlers for transfers share.

    Attributes:
        host_tls: the TLS context for connections to hosts that serve HTTPS.
        slots: the per-user quota of concurrent transfer requests.
    """

    api: Api
    bus: Bus
    topics: Topics
    sources: Sources = REAL_SOURCES
    host_tls: ssl.SSLContext | None = None
    slots: SlotPool = field(default_factory=lambda: SlotPool(TRANSFERS), init=False)
    host_urls: HostUrls = field(default_factory=HostUrls, init=False)
    _grants: TransferGrants = field(init=False)

    def __post_init__(self) -> None:
        self._grants = TransferGrants(self.api.leader)
        self.api.sessions.revocation_listeners.append(self._grants.revoke)

    @asynccontextmanager
    async def authorize(self, request: Request, method: str) -> AsyncIterator[TransferCaller]:
        """Authorize an HTTP request, and yield its caller.

        Until the block ends, the request occupies one slot of the user's quota and is listed in
        `Api.transfers`. The task that it names is finished as in `authorize_request`.

        Args:
            method: the name under which the request is authorized, such as "http/put_import".

        Raises:
            XenApiError: access is denied, the quota is exhausted, or this master is not the leader.
        """
        async with authorize_request(self.api, request, method) as client:
            self.slots.acquire(owner := client.session.quota_owner)
            caller = TransferCaller(self, client, peer_of(request.scope))
            user = f"{client.session.auth_user_name} at {client.session.address or 'this machine'}"
            self.api.transfers[id(caller)] = f"{request.method} {request.url.path} by {user}"
            try:
                with self._grants.track(caller.grant, client.session):
                    yield caller
            finally:
                self.slots.release(owner)
                self.api.transfers.pop(id(caller), None)


@dataclass(frozen=True, slots=True)
class TransferCaller:
    """The authorized client of one HTTP request, with the actions taken on its behalf."""

    access: TransferAccess
    requester: Requester
    peer: Peer
    grant: TransferGrant = field(default_factory=TransferGrant)

    @property
    def services(self) -> LeaderServices:
        """The leader's services."""
        return self.requester.services

    @property
    def session(self) -> Session:
        """The client's session."""
        return self.requester.session

    @property
    def method(self) -> str:
        """The name under which the request is authorized, such as "http/put_import"."""
        return self.requester.method

    @property
    def pool(self) -> Pool:
        """The current state of the pool."""
        return self.services.writer.pool

    @property
    def owner(self) -> str:
        """The user whose quota the transfer counts against on hosts."""
        return self.session.quota_owner

    async def call(self, method: str, *parameters: Any, command_id: str = "") -> Any:
        """Call an API method in this client's session, and return the result.

        The references of new objects are derived from `command_id`, so they can be known in
        advance.

        Raises:
            XenApiError: the call was rejected or failed.
        """
        parameters = (self.session.ref, *parameters)
        call = Call(method=method, parameters=[*parameters], command_id=command_id)
        outcome = await self.access.api.call(call, self.peer)
        if isinstance(outcome, Failure):
            raise ReportedError(*outcome.description)
        return outcome.value

    @asynccontextmanager
    async def task(self, ref: TaskRef) -> AsyncIterator[ClientTask]:
        """Yield the client's task for a multi-step transfer, and finish it with the block.

        The task succeeds if the block completes, and fails if the block raises. `ref` is NULL_TASK
        if the client did not specify a task.

        Raises:
            OperationNotAllowed: the task has already ended, or was not created by `task.create`.
        """
        if ref != NULL_TASK:
            unused_task(self.pool, ref)
        task = ClientTask(self, ref)
        try:
            yield task
        except XenApiError as error:
            await task.fail(error)
            raise
        except BaseException:
            await task.fail(VdiIoError("the transfer was interrupted"))
            raise
        await task.end(ev.TaskSucceeded(task=task.ref, result=task.result))

    def new_context(self) -> Context:
        """Return a context with a new command ID, for a command of this client."""
        return Context(
            command_id=self.access.sources.new_id(),
            now=self.services.now,
            actor=actor_of(self.session),
            label=self.method,
        )

    async def submit(self, decide: Callable[[Pool, Context], list[ev.Event]]) -> Context:
        """Append the events that `decide` returns to the log, and return the context used."""
        context = self.new_context()
        proposal = Proposal.from_context(context, lambda pool: decide(pool, context))
        await self.services.writer.submit(proposal)
        return context

    @asynccontextmanager
    async def transfer(
        self, decide: TransferDecider, request: DiskTransfer
    ) -> AsyncIterator[HostDisk]:
        """Start a transfer, yield its disk, and afterwards wait for its task to succeed.

        The start is delayed while a merge or snapshot locks the disk. The transfer is aborted if
        the block raises. If the block sets the disk's `is_handed_over`, the host continues the
        transfer without this master, and the exit does not wait.

        Args:
            decide: returns the events that start the transfer, such as `decide_import`.

        Raises:
            XenApiError: the transfer was rejected or failed.
        """
        context = await self._submit_when_free(decide, request)
        task = context.task if request.task == NULL_TASK else request.task
        operation = self.pool.operations.get(task)
        if operation is None:
            await self.wait_for_success(task)  # Raises the reason for the rejection.
        if not isinstance(operation, StorageOperationRecord):
            # The transfer is logged, but this master can no longer execute it.
            raise HostStillBooting
        topic = self.access.topics.requests(host_of(self.pool, operation.host).uuid)
        disk = HostDisk(self.access.bus, topic, operation.command_id, task, self.pool.tasks.get)
        disk.owner = self.owner
        try:
            async with while_running(task, self.services.writer, self.services.changes):
                yield disk
            if disk.is_handed_over:
                return
            # If the response is lost, the task still records the result.
            with suppress(TransferBroken):
                await disk.end(is_complete=True)
        except (TransferBroken, TimeoutError) as error:
            await disk.end(is_complete=False)
            await self.wait_for_success(task)
            raise CannotContactHost(operation.host) from error
        except BaseException:
            await disk.end(is_complete=False)
            raise
        await self.wait_for_success(task)

    async def _submit_when_free(self, decide: TransferDecider, request: DiskTransfer) -> Context:
        """Wait until no merge or snapshot locks the disk, then authorize and start the transfer.

        Blocking merges are cancelled where possible. The events of `decide` are written to the
        event log, and the transfer's task is added to `grant`. Returns the context of that command.
        """

        def decide_when_free(pool: Pool, context: Context) -> list[ev.Event]:
            self.grant.assert_valid(self.session)
            if rights := rights_of(self.session, pool):
                authorize_http_request(
                    rights, self.method, (request.vdi, request.base, request.task)
                )
            if is_briefly_busy(pool, request.vdi):
                raise _TemporarilyLocked(
                    "VDI", request.vdi, pool.vdis[request.vdi].current_operations
                )
            events = decide(pool, request, context)
            self.grant.tasks.append(context.task if request.task == NULL_TASK else request.task)
            return events

        while True:
            await self.wait_until_free(request.vdi)
            with suppress(_TemporarilyLocked):
                return await self.submit(decide_when_free)
            # The operation that locks the disk is still being written to the event log.
            await self.services.changes.wait(request.vdi, RETRY_DELAY_MIN_S)

    async def wait_until_free(self, vdi: VdiRef) -> None:
        """Wait until no merge or snapshot locks the disk, or this master's term ends.

        The pool may have started these operations on its own. Merges are cancelled where possible.
        """
        changes = self.services.changes
        while is_briefly_busy(self.pool, vdi) and not changes.has_ended:
            busy = _TemporarilyLocked("VDI", vdi, self.pool.vdis[vdi].current_operations)
            await cancel_merges_for(busy, self.services.writer)
            if is_briefly_busy(self.pool, vdi):
                await changes.wait(vdi, RETRY_DELAY_MIN_S)

    async def finish_redirected(self, disk: HostDisk) -> None:
        """Wait for a redirected client's transfer to succeed, then let the host respond.

        API errors are ignored. The request is first removed from the transfers that depend on this
        master, so that it does not delay a leadership transfer.
        """
        self.access.api.transfers.pop(id(self), None)  # The next leader could finish it too.
        with suppress(XenApiError):
            await self.finish(disk)

    async def finish(
        self, disk: HostDisk, on_progress: Callable[[float], Awaitable[None]] | None = None
    ) -> None:
        """Wait for a handed-over transfer to succeed, then let the host complete its response.

        The host's client therefore sees success only after the result is in the event log.

        Raises:
            XenApiError: the transfer failed, or this master is no longer the leader.
        """
        await self.wait_for_success(disk.task, on_progress)
        with suppress(TransferBroken, TimeoutError):
            await disk.end(is_complete=True)

    async def wait_for_success(
        self, ref: TaskRef, on_progress: Callable[[float], Awaitable[None]] | None = None
    ) -> None:
        """Wait until the task has succeeded or no longer exists.

        Args:
            on_progress: called with the task's progress, from 0 to 1, before each wait.

        Raises:
            XenApiError: the task failed, or this master is no longer the leader.
        """
        while (task := self.pool.tasks.get(ref)) is not None and not has_succeeded(task):
            if self.services.changes.has_ended:
                raise HostStillBooting
            if on_progress is not None:
                await on_progress(task.progress)
            await self.services.changes.wait(ref, TASK_RECHECK_INTERVAL_S)


@dataclass(slots=True)
class ClientTask:
    """The task that tracks a whole import or export, which may cover several disks.

    Attributes:
        ref: the task, or NULL_TASK if the client did not specify one.
        start: the overall progress, from 0 to 1, at which this part of the work starts.
        share: this part's fraction of the whole work.
        logged_progress: the overall progress that was last written to the event log.
        result: the result that the task receives on success.
    """

    caller: TransferCaller
    ref: TaskRef
    start: float = 0.0
    share: float = 1.0
    logged_progress: float = 0.0
    result: str = ""

    def part(self, number: int, count: int) -> ClientTask:
        """Return a view of the task for part `number` (from 0) of `count` equal parts."""
        return ClientTask(self.caller, self.ref, number / count, 1 / count, number / count)

    async def report_progress(self, fraction: float) -> None:
        """Record that `fraction` (from 0 to 1) of this part is complete.

        Each update is an event, so only increases of at least PROGRESS_STEP are written.

        Raises:
            TaskCancelled: the task has ended, for example because the client cancelled it.
        """
        task = self.caller.pool.tasks.get(self.ref)
        if task is not None and task.is_finished:
            raise TaskCancelled(self.ref)
        progress = self.start + self.share * fraction
        if task is not None and progress >= self.logged_progress + PROGRESS_STEP:
            self.logged_progress = progress
            event = ev.TaskUpdated(task=self.ref, progress=min(progress, 1.0), done_bytes=0)
            await self.caller.submit(lambda _pool, _context: [event])

    async def begin(self, *new_refs: str) -> None:
        """Log that this leader runs the task, and which objects it is going to create.

        If this leader stops, the next leader removes the objects and fails the task. If there are
        `new_refs` but the client specified no task, a task is created.
        """
        if self.ref == NULL_TASK and not new_refs:
            return

        context = await self.caller.submit(
            lambda pool, context: decide_transfer_started(pool, self.ref, new_refs, context)
        )
        self.ref = context.task if self.ref == NULL_TASK else self.ref

    async def fail(self, error: XenApiError) -> None:
        """Fail the task with `error`, after the objects that it created have been removed.

        Waits at most CLEANUP_TIMEOUT_S for the removal, which continues in the background.
        """
        pool, changes = self.caller.pool, self.caller.services.changes
        task = pool.tasks.get(self.ref)
        if task is None or task.method != TRANSFER_METHOD:
            await self.end(task_failed_event(self.ref, error))
            return
        await self.caller.submit(
            lambda pool, _context: decide_transfer_abandoned(pool, self.ref, error)
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                while (task := pool.tasks.get(self.ref)) and is_needed_for_cleanup(pool, task):
                    if changes.has_ended:
                        return
                    await changes.wait(self.ref, CLEANUP_POLL_INTERVAL_S)

    async def end(self, event: ev.TaskSucceeded | ev.TaskFailed) -> None:
        """Write the task's final event, unless the task is missing or has already ended.

        Nothing is written either while a host operation uses the task, because that operation will
        end it.
        """
        task = self.caller.pool.tasks.get(self.ref)
        has_operation = self.ref in self.caller.pool.operations
        if task is not None and not task.is_finished and not has_operation:
            await self.caller.submit(lambda _pool, _context: [event])
