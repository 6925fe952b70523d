"""Serves POST /migrate_receive, the destination's side of a cross-pool migration.

The source pool's master sends the requests that core/cross_pool/migrate_send.py defines. The ticket
in a request is its only credential. If the source pool stops sending requests before the commit
point, the partially received VM is removed after IDLE_TIMEOUT_S.

If the ticket is revoked during a migration, further requests are rejected. A request to commit
(`Stage.COMMIT`) or to abandon the migration is still accepted, because the guest may already have
left its host (docs/design/migration.md#between-pools).
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

import msgpack
import structlog
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from pool_master.core.api.accounts.session import actor_of
from pool_master.core.cross_pool.incoming import (
    build_response,
    decide_abandon,
    decide_request,
    decide_revoked,
    is_revoked,
    uncommitted_migrations,
)
from pool_master.core.cross_pool.migrate_send import (
    MigrationRequest,
    MigrationResponse,
    MigrationState,
    SentVm,
    Stage,
)
from pool_master.core.cross_pool.outgoing import refusal_response as refused
from pool_master.core.devices.vtpm import choose_vtpm_host
from pool_master.core.rules.hardware.vtpms import choose_vtpm_sr, vtpm_sr_of
from pool_master.core.rules.storage.disks import DISKS_MAX
from pool_master.core.state.arguments import TicketTerms
from pool_master.core.state.pool import Pool
from pool_master.core.storage.disk_configs import vtpm_sr_config, vtpm_storage
from pool_master.shell.api.caller import LeaderServices
from pool_master.shell.api.disk_calls import send_vtpm_request
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.tickets import Ticket, Tickets
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.bodies import (
    BodyLimits,
    BufferAccount,
    UnauthenticatedLargeBody,
    read_body,
)
from pool_master.shell.http.outbound import address_policy
from pool_master.shell.http.peers import peer_of
from pool_master.shell.http.responses import error_response, make_response, text_response
from pool_master.shell.log.writer import Proposal
from shared.process.periodic_jobs import periodic
from shared.protocol.authorities import validate_authority
from shared.protocol.certificate import HostCa
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.foreign_addresses import pin_disk_url
from shared.protocol.vtpm import ReadVtpm, WriteVtpm
from shared.xenapi.errors import HostStillBooting, OperationNotAllowed, XenApiError
from shared.xenapi.refs import NULL_HOST, SrRef, TaskRef, derive_ref

log = structlog.get_logger(__name__)

PATH: Final = "/migrate_receive"
METHOD: Final = "VM.migrate_send"
BODY_BYTES_MAX: Final = 8 << 20
BODY_TIMEOUT_S: Final = 60.0
# Longer than a leader change in the source pool, or the repair of a network, takes.
IDLE_TIMEOUT_S: Final = 3_600.0
REVOKED_MESSAGE: Final = (
    "the migration was stopped, because the account that called host.migrate_receive in the"
    " destination pool was changed or removed: call host.migrate_receive again"
)
IN_PROGRESS_STATES: Final = (MigrationState.PREPARING, MigrationState.READY)


class IncomingVms:
    """Receives the VMs that other pools migrate here, while this master is the leader.

    Args:
        tickets: the credentials that `host.migrate_receive` has issued.
        hosts: sends the requests for TPM state to hosts.
        authority: returns this pool's CA for hosts, which is sent to the source pool.
    """

    def __init__(
        self,
        api: Api,
        tickets: Tickets,
        hosts: HostQueries,
        authority: Callable[[], HostCa],
    ) -> None:
        self._api = api
        self._hosts = hosts
        self._tickets = tickets
        self._authority = authority
        self._last_request_at: dict[TaskRef, float] = {}

    def routes(self) -> list[Route]:
        """Return the route for POST /migrate_receive."""
        return [Route(PATH, self._respond, methods=["POST"])]

    async def _respond(self, request: Request) -> Response:
        """Handle POST /migrate_receive: decode the request, and return the encoded response.

        A malformed body gets status 400, a slow one 408, and a large one without a valid ticket
        403. A master that is not the leader responds with 503.
        """
        body_account: BufferAccount = request.scope["state"]["body"]
        try:
            services = await self._api.leader.require_services()
            async with asyncio.timeout(BODY_TIMEOUT_S):
                body = await read_body(
                    request.receive,
                    body_account,
                    BodyLimits(BODY_BYTES_MAX),
                    lambda beginning: self._is_authorized(beginning, services.writer.pool),
                )
            response = await self._handle_body(body, request, services)
        except TimeoutError:
            return text_response(
                "the request body did not arrive in time\n", status=408, close_connection=True
            )
        except UnauthenticatedLargeBody:
            self._record_invalid_ticket(request)
            return text_response(
                "the request has no valid ticket\n", status=403, close_connection=True
            )
        except DecodeError as error:
            return text_response(f"{error}\n", status=400)
        except XenApiError as error:
            return error_response(error)
        return make_response(encode(response), "application/octet-stream")

    async def _handle_body(
        self, body: bytes, request: Request, services: LeaderServices
    ) -> MigrationResponse:
        """Decode and process the body of `request`. Raises DecodeError if it is malformed."""
        migration_request = _validate_request(decode(body, MigrationRequest))
        if migration_request.sent is not None and not self._has_credentials(
            migration_request, services.writer.pool
        ):
            self._record_invalid_ticket(request)
        return await self._handle(migration_request, services)

    def _record_invalid_ticket(self, request: Request) -> None:
        """Record a request without a valid ticket as a failed login."""
        if services := self._api.leader.services:
            peer = peer_of(request.scope)
            self._api.sessions.record_failed_login("", peer, services.writer, cause=METHOD)

    def _is_authorized(self, body_prefix: bytes, pool: Pool) -> bool:
        """Return whether a body's first bytes name a valid ticket or a known migration."""
        reader = msgpack.Unpacker()
        reader.feed(body_prefix)
        try:
            reader.read_map_header()
            fields = {reader.unpack(): reader.unpack() for _ in range(2)}
            request = MigrationRequest(
                ticket=str(fields["ticket"]), move=str(fields["move"]), stage=Stage.CHECK
            )
        except ValueError, LookupError, TypeError, msgpack.UnpackException:
            return False
        return self._has_credentials(request, pool)

    def _has_credentials(self, request: MigrationRequest, pool: Pool) -> bool:
        """Return whether a request has a valid ticket, or continues a known migration."""
        task = TaskRef(derive_ref(request.identity, "task"))
        return self._tickets.find(request.ticket) is not None or task in pool.tasks

    async def _handle(
        self, request: MigrationRequest, services: LeaderServices
    ) -> MigrationResponse:
        """Process one request of an incoming cross-pool migration, and return the response.

        The request's events are written to the event log first, and any TPM state that it carries
        is then stored on a host. A migration whose ticket was revoked is stopped. A rejection is
        returned as a response, not raised.

        Raises:
            HostStillBooting: this master may no longer be the leader, so only the next leader can
                respond.
        """
        writer, ticket = services.writer, self._tickets.find(request.ticket)
        task = TaskRef(derive_ref(request.identity, "task"))
        actor = None
        if ticket is not None:
            actor = actor_of(ticket.session)
        elif task in writer.pool.tasks:
            actor = writer.pool.tasks[task].owner
        context = writer.context(request.identity, METHOD, actor)
        host, terms = NULL_HOST if ticket is None else ticket.host, TicketTerms()
        try:
            if self._must_stop(writer.pool, request, task):
                await writer.submit(
                    Proposal.from_context(context, partial(decide_revoked, task=task))
                )
                return refused(OperationNotAllowed(REVOKED_MESSAGE))
            self._last_request_at[task] = asyncio.get_running_loop().time()
            # A request without a valid ticket is rejected without querying a host.
            if ticket is not None and task not in writer.pool.tasks:
                terms = await self._validate_terms(writer.pool, ticket, request.sent)
                await self._check_vtpm(writer.pool, request.sent)
            decide = partial(
                decide_request, request=request, host=host, context=context, terms=terms
            )
            # Submit even if there are no events, because the writer confirms that no other master
            # is the leader.
            await writer.submit(Proposal.from_context(context, decide))
            response = build_response(writer.pool, request, task)
            if response.state in IN_PROGRESS_STATES:
                await self._write_vtpm(writer.pool, request)
            if response.migrate_command is not None:
                response = replace(
                    response,
                    migrate_command=replace(response.migrate_command, authority=self._authority()),
                )
        except HostStillBooting:
            raise
        except XenApiError as error:
            return refused(error)
        return response

    def _must_stop(self, pool: Pool, request: MigrationRequest, task: TaskRef) -> bool:
        """Return whether the request would continue a migration whose ticket was revoked.

        The result is False for a request to commit or abandon, and after the commit point.
        """
        if request.stage in {Stage.COMMIT, Stage.ABANDON} or task not in uncommitted_migrations(
            pool
        ):
            return False
        return self._tickets.is_revoked(request.ticket) or is_revoked(pool, task)

    async def _validate_terms(self, pool: Pool, ticket: Ticket, sent: SentVm | None) -> TicketTerms:
        """Check a new migration's disk URLs, and return the limits that its ticket imposes.

        Raises:
            OperationNotAllowed: a disk would be read from an address that the policy forbids.
        """
        policy = await address_policy(pool, self._api.master_addresses(), ticket.session.role)
        # A request with more disks is refused later, and must not cause a DNS lookup for each.
        for disk in sent.disks[:DISKS_MAX] if sent else ():
            if disk.content:
                await pin_disk_url(disk.content, policy)
        return TicketTerms(subjects=ticket.subjects, address_policy=policy)

    async def _check_vtpm(self, pool: Pool, sent: SentVm | None) -> None:
        """Check that the incoming VM's TPM would not overwrite existing TPM state.

        Raises:
            OperationNotAllowed: TPM state already exists for the VM's UUID. If both pools share the
                directory, the source pool would delete that state after the migration.
            XenApiError: no host supports a TPM, or the host cannot be queried.
        """
        if sent is None or sent.vtpm is None:
            return
        sr_uuid = choose_vtpm_sr(pool, _destination_srs(sent))
        host = choose_vtpm_host(pool, _destination_srs(sent), sr_uuid)
        storage = vtpm_sr_config(pool, sr_uuid, host.ref, sent.vtpm.uuid)
        request = ReadVtpm(vm_uuid=sent.uuid, storage=storage)
        if await send_vtpm_request(self._hosts, host, request):
            raise OperationNotAllowed(
                f"{host.hostname} already has TPM state for this VM: check whether both pools "
                "share the TPM directory"
            )

    async def _write_vtpm(self, pool: Pool, migration_request: MigrationRequest) -> None:
        """Store a halted VM's TPM state on a host, before the source pool releases the VM.

        Does nothing if the request has no TPM state, or its VM does not exist in this pool.
        """
        sent, vm = migration_request.sent, pool.vms.get(migration_request.vm)
        if vm is None or sent is None or sent.vtpm is None or not sent.vtpm.contents:
            return
        host = choose_vtpm_host(pool, _destination_srs(sent), vtpm_sr_of(pool, vm))
        storage = vtpm_storage(pool, vm, host.ref)
        # The uuid in a repeated request is not checked, and could be that of any VM in this pool.
        request = WriteVtpm(
            vm_uuid=vm.uuid,
            contents=sent.vtpm.contents,
            storage=storage,
            incarnation=vm.last_incarnation,
        )
        await send_vtpm_request(self._hosts, host, request)

    @periodic("cleanup of stalled incoming migrations", every_s=60.0)
    async def abandon_stalled(self) -> None:
        """Abandon uncommitted migrations that are idle for too long or have been revoked."""
        if self._api.leader.services is not None:
            await self._abandon_stalled(self._api.leader.services)

    async def _abandon_stalled(self, services: LeaderServices) -> None:
        pool, now = services.writer.pool, asyncio.get_running_loop().time()
        uncommitted = uncommitted_migrations(pool)
        self._last_request_at = {task: self._last_request_at.get(task, now) for task in uncommitted}
        for task, last_request_at in self._last_request_at.items():
            is_idle = now - last_request_at >= IDLE_TIMEOUT_S
            if not is_idle and not (is_revoked(pool, task) and decide_revoked(pool, task)):
                continue
            context = services.writer.context(f"unheard/{task}", "migration")
            decide = partial(decide_abandon if is_idle else decide_revoked, task=task)
            with contextlib.suppress(XenApiError):
                await services.writer.submit(Proposal.from_context(context, decide))
                log.warning("incoming_vm.abandoned", task=task)


def _validate_request(request: MigrationRequest) -> MigrationRequest:
    """Return the request with the source pool's certificate authority validated.

    A request that describes no VM (`sent` is None) is returned unchanged.

    Raises:
        InvalidValue: the certificate authority is invalid.
    """
    if request.sent is None:
        return request
    authority = validate_authority(request.sent.authority)
    return replace(request, sent=replace(request.sent, authority=authority))


def _destination_srs(sent: SentVm) -> list[SrRef]:
    """Return the SRs in this pool that will contain the VM's disks."""
    return [disk.vdi.SR for disk in sent.disks if disk.vdi is not None]
