"""Drives migrations to other pools from the source pool's side.

The two pools have separate event logs, and either leader may fail during a migration. The source
leader therefore polls the destination's masters with the request for the current stage, and records
the outcome of each response. The decisions are in core/cross_pool.

Safety:
- Every request is derived from the event log, so a new leader continues with the same requests.
- While the guest is still in this pool, an unreachable destination is harmless. The migration fails
  if the destination is unreachable in its first stages, and the VM stays here.
- Once the guest may have left, only the destination knows whether it runs there. The leader then
  polls until it gets a response, and never assumes the outcome (I1).
"""

import asyncio
import contextlib
import ssl
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import structlog
from msgspec.structs import replace

from pool_master.core.cross_pool.migrate_send import MigrationRequest, MigrationResponse, Stage
from pool_master.core.cross_pool.outgoing import (
    build_request,
    decide_response,
    disks_to_export,
    is_copying_halted_disks,
    outgoing_migrations,
    refusal_response,
    stage_of,
)
from pool_master.core.devices.vtpm import choose_vtpm_host
from pool_master.core.log import events as ev
from pool_master.core.log.events import Actor, ActorKind
from pool_master.core.rules.access.protected_settings import role_of_task
from pool_master.core.rules.hardware.vtpms import vtpm_incarnation_min, vtpm_sr_of
from pool_master.core.rules.internal_errors import describe_exception
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.storage.disk_configs import vtpm_sr_config
from pool_master.shell.api.disk_calls import send_vtpm_request
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.outbound import (
    AddressFilter,
    address_policy,
    allow_any_address,
    external_address_filter,
    is_local_pool,
    machines_of,
    post_external,
)
from pool_master.shell.leader.departure_mark import DepartureMark
from pool_master.shell.leader.exported_disks import ExportedDisks
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Commit, Proposal, Writer
from shared.protocol.authorities import validate_authority
from shared.protocol.certificate import HostCa
from shared.protocol.codec import decode, encode
from shared.protocol.foreign_addresses import pin_destination
from shared.protocol.vtpm import ReadVtpm
from shared.tls.trust import request_pool_certificate
from shared.xenapi.errors import (
    InternalError,
    OperationNotAllowed,
    VmMigrateContactRemoteServiceFailed,
    XenApiError,
)
from shared.xenapi.refs import TaskRef, VdiRef

log = structlog.get_logger(__name__)

PATH: Final = "/migrate_receive"
RESPONSE_BYTES_MAX: Final = 1 << 20
HEADERS: Final = {"Content-Type": "application/octet-stream"}
# The intervals for polling the destination: in general, and while the guest is being transferred.
POLL_INTERVAL_S: Final = 0.5
MOVE_POLL_INTERVAL_S: Final = 5.0
# In the early stages, an unanswered request fails the migration once this time has passed since
# this leader started to drive it.
CONTACT_TIMEOUT_S: Final = 30.0
ABANDON_ATTEMPTS_MAX: Final = 100
EARLY_STAGES: Final = (Stage.CHECK, Stage.PREPARE)
# If the migration ends in one of these stages, the VM has stayed here, and the destination must
# clean up.
ABANDON_STAGES: Final = (Stage.PREPARE, Stage.MOVE)

SendRequest = Callable[
    [args.Outgoing, MigrationRequest, AddressFilter], Awaitable[MigrationResponse | None]
]


async def send_to_masters(
    arguments: args.Outgoing, request: MigrationRequest, address_filter: AddressFilter
) -> MigrationResponse | None:
    """Send the request to each master of the other pool, until one responds.

    Returns the first valid response, or None if there is none. `arguments` has the masters' URLs
    and certificates, and `address_filter` restricts the addresses that may be contacted.
    """
    for url in arguments.masters.split(","):
        try:
            response = await post_external(
                f"{url.rstrip('/')}{PATH}",
                encode(request),
                HEADERS,
                address_filter,
                tls_context=_tls_context(arguments.authority) if arguments.authority else None,
                response_bytes_max=RESPONSE_BYTES_MAX,
            )
            return _validate_response(decode(response, MigrationResponse))
        except (XenApiError, OSError, ValueError) as error:
            log.info("outgoing_vm.no_answer", master=url, why=str(error))
    return None


def _validate_response(response: MigrationResponse) -> MigrationResponse:
    """Return the response with a validated CA certificate, which the source host will use.

    Raises:
        InvalidValue: the response has a destination without a valid CA certificate.
    """
    if response.migrate_command is None:
        return response
    authority = validate_authority(response.migrate_command.authority)
    return replace(response, migrate_command=replace(response.migrate_command, authority=authority))


def _tls_context(authority: str) -> ssl.SSLContext:
    """Return a TLS context that trusts only the PEM certificates in `authority`."""
    context = ssl.create_default_context(cadata=authority)
    # A certificate may be the master's own, either self-signed or issued by a CA that is not
    # included.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return request_pool_certificate(context)


class OutgoingVms:
    """Drives all migrations to other pools while this master leads.

    `host_ca` returns the CA with which the other pool verifies this pool's hosts, and `masters` the
    addresses of this pool's masters.
    """

    def __init__(
        self,
        writer: Writer,
        changes: ChangeNotifier,
        hosts: HostQueries,
        host_ca: Callable[[], HostCa],
        *,
        masters: Callable[[], Sequence[str]],
        send: SendRequest = send_to_masters,
    ) -> None:
        self._writer = writer
        self._changes = changes
        self._hosts = hosts
        self._host_ca = host_ca
        self._masters = masters
        self._send = send
        self._accepted: asyncio.Queue[TaskRef] = asyncio.Queue()
        for operation in outgoing_migrations(writer.pool):
            self._accepted.put_nowait(operation.task)
        writer.listeners.append(self._on_commit)

    def _on_commit(self, commit: Commit) -> None:
        for recorded in commit.events:
            event = recorded.event
            if isinstance(event, ev.OperationAccepted) and isinstance(
                event.arguments, args.Outgoing
            ):
                self._accepted.put_nowait(event.task)

    async def run(self) -> None:
        """Drive existing and newly accepted migrations concurrently, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                drive = partial(self._drive, await self._accepted.get())
                group.create_task(
                    self._writer.internal_errors.run_with_restarts("VM.migrate_send", drive)
                )

    def _operation(self, task: TaskRef) -> Operation | None:
        found = self._writer.pool.operations.get(task)
        return found if isinstance(found, Operation) else None

    async def _drive(self, task: TaskRef) -> None:
        """Poll the destination and record its responses until the migration ends.

        In the early stages, the migration fails after an internal error, or if a request is
        unanswered after CONTACT_TIMEOUT_S or a cancellation. If it ends in one of ABANDON_STAGES,
        the destination is asked to clean up, except after such an internal error.
        """
        loop = asyncio.get_running_loop()
        contact_deadline = loop.time() + CONTACT_TIMEOUT_S
        request: MigrationRequest | None = None
        arguments: args.Outgoing | None = None
        disks = ExportedDisks(self._hosts, task)
        mark: DepartureMark | None = None
        while (operation := self._operation(task)) is not None:
            assert isinstance(operation.arguments, args.Outgoing)
            arguments = operation.arguments
            stage, mark = stage_of(operation), mark or DepartureMark(self._hosts, operation.vm)
            try:
                request, response = await self._exchange(operation, disks, mark)
            except Exception as error:
                if stage not in EARLY_STAGES:
                    raise  # The guest may be in the other pool, so the request must be repeated.
                self._writer.internal_errors.report("VM.migrate_send", error)
                await self._record(
                    task, stage, refusal_response(InternalError(describe_exception(error)))
                )
                return
            if response is None and request.stage in EARLY_STAGES:
                should_fail = operation.is_cancelling or loop.time() >= contact_deadline
                response = (
                    refusal_response(VmMigrateContactRemoteServiceFailed()) if should_fail else None
                )
            if response is not None:
                await self._record(task, request.stage, response)
            await self._wait(
                operation, MOVE_POLL_INTERVAL_S if request.stage is Stage.MOVE else POLL_INTERVAL_S
            )
        if arguments is not None and request is not None and request.stage in ABANDON_STAGES:
            await self._abandon(arguments, request)
        if mark is not None and request is not None and request.stage is not Stage.CHECK:
            await mark.remove_if_stayed(self._writer.pool)

    async def _exchange(
        self, operation: Operation, disks: ExportedDisks, mark: DepartureMark
    ) -> tuple[MigrationRequest, MigrationResponse | None]:
        """Send the destination pool the request for the migration's current stage.

        This also stores the `mark`, exports the `disks_to_export` over NBD, and includes the vTPM of a halted VM.

        Returns:
            The request and the response, which is None if no master of that pool responds. A local
            failure to prepare the request, or a destination that the address policy forbids, is
            returned as a refusal.
        """
        pool, authority, urls = self._writer.pool, self._host_ca(), dict[VdiRef, str]()
        arguments = operation.arguments
        assert isinstance(arguments, args.Outgoing)
        try:
            if stage_of(operation) is Stage.PREPARE:
                await mark.store(pool)
            if exported := disks_to_export(pool, operation):
                urls = await disks.urls(pool, exported)
        except XenApiError as error:
            return build_request(pool, operation, authority), refusal_response(error)
        request = build_request(pool, operation, authority, urls)
        if is_copying_halted_disks(operation):
            try:
                request = await self._with_vtpm(pool, request)
            except XenApiError as error:
                return request, refusal_response(error)
        response = await self._send(arguments, request, await self._address_filter())
        if response is not None and request.stage is Stage.PREPARE:
            response = await self._with_checked_destination(operation, response)
        return request, response

    async def _with_checked_destination(
        self, operation: Operation, response: MigrationResponse
    ) -> MigrationResponse:
        """Add this pool's address policy to the response; return a refusal if it is violated.

        The response is returned unchanged if it has no destination, or if the VM is halted.
        """
        if response.migrate_command is None or is_copying_halted_disks(operation):
            return response  # The host of a halted VM connects to no destination.
        pool = self._writer.pool
        policy = await address_policy(pool, self._masters(), role_of_task(pool, operation.task))
        destination = replace(response.migrate_command, address_policy=policy)
        try:
            await pin_destination(destination)
        except OperationNotAllowed as error:
            return refusal_response(error)
        return replace(response, migrate_command=destination)

    async def _address_filter(self) -> AddressFilter:
        """Return the filter for the addresses that this master may contact.

        The destination comes from the user's `dest` argument, and is therefore untrusted. A local
        pool (`is_local_pool`) may nevertheless contact any address.
        """
        pool = self._writer.pool
        if is_local_pool(pool):
            return allow_any_address
        return await external_address_filter(machines_of(pool, self._masters()))

    async def _with_vtpm(self, pool: Pool, migration_request: MigrationRequest) -> MigrationRequest:
        """Return the request with the contents of the halted VM's vTPM, if it has one."""
        sent = migration_request.sent
        if sent is None or sent.vtpm is None:
            return migration_request
        vm = pool.vms.get(migration_request.vm)
        sr_uuid = vtpm_sr_of(pool, vm) if vm else ""
        host = choose_vtpm_host(pool, srs_of_vm(pool, migration_request.vm), sr_uuid)
        storage = vtpm_sr_config(pool, sr_uuid, host.ref, sent.vtpm.uuid)
        request = ReadVtpm(
            vm_uuid=sent.uuid,
            storage=storage,
            has_state=sent.vtpm.has_state,
            incarnation_min=vtpm_incarnation_min(pool, vm) if vm else 0,
        )
        contents = await send_vtpm_request(self._hosts, host, request)
        vtpm = replace(sent.vtpm, contents=contents, has_state=bool(contents))
        return replace(migration_request, sent=replace(sent, vtpm=vtpm))

    async def _record(self, task: TaskRef, stage: Stage, response: MigrationResponse) -> None:
        """Write the events that follow from the destination's response; log a failure."""

        def decide(pool: Pool) -> list[ev.Event]:
            return decide_response(pool, task, stage, response)

        actor = Actor(ActorKind.MASTER, self._writer.pool.master)
        command_id = f"{task}/{response.state}/{response.progress}"
        try:
            await self._writer.submit(Proposal(decide, actor, command_id, "migration"))
        except XenApiError as error:
            log.info("outgoing_vm.not_recorded", task=task, why=str(error))

    async def _wait(self, operation: Operation, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the migration to advance, be cancelled or end."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while (current := self._operation(operation.task)) is not None and (
                    (current.step, current.is_cancelling)
                    == (operation.step, operation.is_cancelling)
                ):
                    await self._changes.wait(operation.task, timeout_s)

    async def _abandon(self, arguments: args.Outgoing, last: MigrationRequest) -> None:
        """Ask the destination pool to delete its partial VM, up to ABANDON_ATTEMPTS_MAX times.

        `last` is the migration's latest request, from which this one is derived. If the destination
        stays unreachable, it later cleans up automatically.
        """
        request = replace(last, stage=Stage.ABANDON, sent=None)
        for _ in range(ABANDON_ATTEMPTS_MAX):
            if await self._send(arguments, request, await self._address_filter()) is not None:
                return
            await asyncio.sleep(MOVE_POLL_INTERVAL_S)
