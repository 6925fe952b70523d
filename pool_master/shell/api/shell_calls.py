"""Handlers for the API methods that need more than the pool state.

They use the sessions, the leader's in-memory state, or queries to hosts.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from pool_master.core.api.accounts.session import (
    SESSION_MODEL,
    CreateHistoricalSession,
    EventFrom,
    EventGetReasons,
    EventGetTables,
    EventGetTaskTitles,
    LoginWithPassword,
    SessionGetByUuid,
    SessionGetter,
    actor_of,
)
from pool_master.core.api.accounts.subject import CreateConsumer
from pool_master.core.api.alerts.channels import GetAlertChannels, SendTestAlert, SetAlertSecrets
from pool_master.core.api.change_sets import ApplyChanges
from pool_master.core.api.event_from import (
    parse_subscription,
    sequence_of,
    token_fingerprint,
)
from pool_master.core.api.http_proxy import GetProxyCredentials, SetHttpProxy
from pool_master.core.api.pool import CreateJoinToken, IsJoinTokenRevoked
from pool_master.core.api.tables import tables_of
from pool_master.core.apply.backup import server_of, settings_of, target_of
from pool_master.core.balancing.load_balancing import GetBalanceRecommendations, recommendations
from pool_master.core.balancing.move_limits import running_migrations
from pool_master.core.cross_pool.migrate_send import MigrateReceive
from pool_master.core.devices.console_log import GetConsoleLog, decide_console_log_read
from pool_master.core.devices.vtpm import VtpmGetContents, VtpmSetContents, decide_vtpm_written
from pool_master.core.explain.reasons import reasons_of
from pool_master.core.ha.queries import GetLastFailover
from pool_master.core.hosts.adoption import GetUnknownDomains
from pool_master.core.hosts.data_sources import MetricsRequest
from pool_master.core.hosts.doctor import (
    GetFindings,
    GetHostFindings,
    GetPackageStatus,
    GetServiceLog,
)
from pool_master.core.hosts.ha_probes import GetFenceStatus, ReadStorageHeartbeat
from pool_master.core.hosts.machine_actions import HostPowerOn, MachineActionRequest
from pool_master.core.hosts.membership import GetServerCertificate
from pool_master.core.hosts.quorum import (
    ComputeQuorumLoss,
    GetFaultTolerance,
    fault_tolerance,
    quorum_loss,
)
from pool_master.core.hosts.unresponsive import GetUnresponsiveHosts
from pool_master.core.jobs.job_queue import GetJobs, current_jobs
from pool_master.core.log.access_events import LoggedOut
from pool_master.core.log.events import ActorKind
from pool_master.core.networks.security_groups import GetFilterStatus
from pool_master.core.protection.backup.credentials import GetBackupSecrets, SetBackupSecrets
from pool_master.core.protection.site_replication.accounts import (
    GetAuthority,
    GetSiteAccount,
    SetSiteAccount,
)
from pool_master.core.reconciler.host_death import DeclareDead
from pool_master.core.recovery.clock import ConfirmTime, decide_time_confirmation
from pool_master.core.rules.access.managed_copies import assert_vtpm_writable
from pool_master.core.rules.lookup import lookup_record, vm_of
from pool_master.core.schema.marshal import field_value, record_builder
from pool_master.core.state.pool import Pool
from pool_master.core.storage.changed_blocks import VdiListChangedBlocks
from pool_master.core.storage.nbd import VdiGetNbdInfo
from pool_master.core.storage.probes import SrProbe
from pool_master.core.vm.installation.images import GetImages, list_images
from pool_master.shell.api.account_calls import REQUESTS as ACCOUNT_REQUESTS
from pool_master.shell.api.account_calls import create_consumer, handle_account_call
from pool_master.shell.api.backup_runs import BackupRuns
from pool_master.shell.api.caller import Caller, LeaderServices
from pool_master.shell.api.data_sources import fetch_server_certificate, handle_metrics_call
from pool_master.shell.api.disk_calls import NbdExports, handle_vtpm_call, list_changed_blocks
from pool_master.shell.api.event_calls import EventCalls, event_batch
from pool_master.shell.api.findings import (
    fetch_package_status,
    fetch_service_log,
    handle_findings_call,
    read_storage_heartbeat,
)
from pool_master.shell.api.image_catalog import read_catalog
from pool_master.shell.api.join_token_creators import JoinTokenCreators
from pool_master.shell.api.login_calls import REQUESTS as LOGIN_REQUESTS
from pool_master.shell.api.login_calls import LoginCalls
from pool_master.shell.api.machine_actions import run_machine_action
from pool_master.shell.api.migration_checks import handle_migration_check
from pool_master.shell.api.probes import assert_erased_lun_unused, probe_storage
from pool_master.shell.api.requests import parse_request
from pool_master.shell.api.slow_results import SlowResult
from pool_master.shell.api.tickets import Tickets
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.audit.task_titles import task_titles
from pool_master.shell.hosts.console_logs import fetch_console_log
from pool_master.shell.hosts.network_policies import read_filter_status
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.join_tokens import JoinTokens
from pool_master.shell.http.peers import Peer
from pool_master.shell.log.writer import Proposal
from pool_master.shell.sessions.pool_proxy import PoolProxy
from pool_master.shell.sessions.sessions import Sessions
from shared.process.event_loop import loop_time
from shared.xenapi.enums import Role
from shared.xenapi.errors import (
    HandleInvalid,
    HostStillBooting,
    OperationNotAllowed,
    UuidInvalid,
)
from shared.xenapi.jobs import SiteJob, WorkerHeartbeat, encode_job
from shared.xenapi.methods import APPLY_CHANGES
from shared.xenapi.refs import SessionRef

LOGIN: Final = next(m for m in SESSION_MODEL.methods if m.name == "login_with_password")

# The handlers that query a host and need only the pool state and the request, by request type.
_HOST_QUERY_HANDLERS: Final[tuple[tuple[Any, Callable[..., Awaitable[Any]]], ...]] = (
    (VdiListChangedBlocks, list_changed_blocks),
    (VtpmGetContents | VtpmSetContents, handle_vtpm_call),
    (MachineActionRequest, run_machine_action),
    (GetFindings | GetHostFindings, handle_findings_call),
    (GetPackageStatus, fetch_package_status),
    (GetServiceLog, fetch_service_log),
    (ReadStorageHeartbeat, read_storage_heartbeat),
    (GetServerCertificate, fetch_server_certificate),
)
_HOST_REQUESTS: Final[Any] = (
    MetricsRequest,
    SrProbe,
    VdiGetNbdInfo,
    *(kind for kind, _ in _HOST_QUERY_HANDLERS),
)

_session_record = record_builder(SESSION_MODEL.fields)


class ShellCalls:
    """Routes the methods of kind SHELL, and those that query hosts, to their handlers."""

    def __init__(
        self,
        sessions: Sessions,
        audit: AuditLog,
        hosts: HostQueries,
        join_tokens: JoinTokens = JoinTokens(),
    ) -> None:
        self._sessions = sessions
        self._audit = audit
        self._hosts = hosts
        self._events = EventCalls(sessions, audit)
        self._logins = LoginCalls(sessions)
        self.nbd = NbdExports(hosts, sessions)
        # The periodic jobs that the leader runs for sessions.
        self.jobs = (self.nbd.renew, sessions.end_expired)
        self.proxy = PoolProxy()
        self.tickets = Tickets()
        sessions.revocation_listeners.append(self.tickets.revoke)
        self._join_tokens = join_tokens
        # Returns the keys that all results of `subject.create_consumer` share, given the masters.
        self.describe_stream: Callable[[list[str]], dict[str, str]] = lambda _addresses: {}
        self.consumer_secret_file: Path | None = None
        self.image_catalog_file = ""
        self._recommendations = SlowResult[list[dict[str, str]]](
            lambda: asyncio.get_running_loop().time()
        )
        # The loop time of the last login or heartbeat of each job worker, by job ID.
        self.worker_heartbeats: dict[str, WorkerHeartbeat] = {}
        self._backup_runs = BackupRuns()
        self._token_creators = JoinTokenCreators()
        sessions.revocation_listeners.append(self._token_creators.revoke)

    async def login(self, values: list[Any], peer: Peer, services: LeaderServices) -> str:
        """Execute `session.login_with_password`, and return the new session's reference."""
        request: LoginWithPassword = parse_request("session.login_with_password", LOGIN, values)
        ref = await self._sessions.login(
            request.uname,
            request.pwd,
            request.originator,
            peer=peer,
            writer=services.writer,
        )
        if (session := self._sessions.get(ref)) and (job := actor_of(session).job):
            self.worker_heartbeats[job] = WorkerHeartbeat(loop_time())
        return ref

    async def execute(self, caller: Caller, services: LeaderServices) -> Any:  # noqa: PLR0911 - one per class
        """Parse an authorized call's parameters, run its handler, and return the result."""
        request = parse_request(caller.method, caller.api_method, caller.values)
        if caller.api_method.queries_hosts or isinstance(request, _HOST_REQUESTS):
            return await self._handle_host_query(caller, request, services)
        if isinstance(request, ACCOUNT_REQUESTS):
            context = caller.context(services.now)
            return await handle_account_call(
                self._sessions, caller, request, context, services.writer
            )
        if isinstance(request, CreateConsumer):
            stream = self.describe_stream(services.leadership_transfer.addresses())
            return stream | await create_consumer(
                self.consumer_secret_file, caller, request, services
            )
        if isinstance(request, LOGIN_REQUESTS):
            return await self._logins.execute(caller, request, services)
        if isinstance(request, ConfirmTime):
            return await _confirm_time(caller, services)
        if isinstance(request, GetConsoleLog | GetFilterStatus):
            return await self._ask_about_guest(caller, request, services)
        if isinstance(request, GetImages):
            catalog = await read_catalog(self.image_catalog_file)
            return list_images(services.writer.pool, catalog.entries)
        match caller.model.name:
            case "pool":
                return await self._handle_pool_call(caller, request, services)
            case "host":
                return await self._handle_host_call(caller, request, services)
            case "task":
                return await self._handle_task_call(caller, request, services)
            case "event":
                return await self._events.execute(caller, request, services)
            case _:
                return await self._handle_session_call(caller, request, services)

    async def execute_on_past_state(self, caller: Caller, current: Pool) -> Any:
        """Execute a query against the past pool state that the caller's session shows.

        `event.from`, `get_tables`, `get_reasons` and `get_task_titles` are also supported.

        Raises:
            OperationNotAllowed: the call is `Async.`, would change the pool, or does not read the
                pool state.
        """
        request = parse_request(caller.method, caller.api_method, caller.values)
        evaluate, position = caller.api_method.evaluate, caller.session.past_position
        if isinstance(request, EventGetReasons):
            async with self._audit.past.state_at(position, current=current) as past:
                reasons, sequence = reasons_of(past, request.ref), past.sequence
            return await self._audit.explain(reasons, sequence)
        if isinstance(request, EventGetTaskTitles):
            return await task_titles(self._audit, request.tasks)
        if isinstance(request, EventFrom):
            subscription = parse_subscription(request.classes)

            def evaluate(pool: Pool, _request: Any) -> Any:
                since = sequence_of(request.token, token_fingerprint(pool))
                return event_batch(pool, subscription, since, request.fields)

        elif isinstance(request, EventGetTables):
            evaluate = tables_of
        elif evaluate is None or caller.label != caller.method:
            raise OperationNotAllowed(
                "this session shows a past state of the pool and is read-only"
            )
        assert caller.read is not None
        await caller.read.admit()
        async with self._audit.past.state_at(position, current=current) as past:
            await caller.read.pacer.wait()
            result = evaluate(caller.read.hold(past), request)
            return await caller.read.pacer.run(result) if caller.api_method.has_steps else result

    async def check_new_sr(self, caller: Caller, services: LeaderServices) -> None:
        """Raise a XenApiError if a call of SR.create would erase a LUN that any host uses."""
        pool, passwords = services.writer.pool, services.storage_passwords
        await assert_erased_lun_unused(self._hosts, pool, caller.values, passwords)

    async def _handle_task_call(
        self, caller: Caller, request: Any, services: LeaderServices
    ) -> Any:
        if isinstance(request, GetJobs):
            return await self._get_jobs(caller, request, services)
        return self._backup_runs.execute(request, services.writer.pool)

    async def _get_jobs(
        self, caller: Caller, request: GetJobs, services: LeaderServices
    ) -> list[dict[str, str]]:
        """Return the job queue, and record the heartbeats of the workers that have logged in."""
        if not await services.wait_until_trusted():
            raise HostStillBooting  # A job would prune or replicate on the strength of old state.
        queue, known = current_jobs(services.writer.pool, services.now), self.worker_heartbeats
        is_serial, now = caller.actor.kind is not ActorKind.MACHINE, loop_time()
        started = {x.id for x in queue if isinstance(x, SiteJob)} if is_serial else {*known}
        if caller.session.role is Role.POOL_ADMIN:
            for job in started.intersection(request.workers):
                busy_at = now if job in request.busy or job not in known else known[job].busy_at
                known[job] = WorkerHeartbeat(now, busy_at, is_serial)
        masters = len(services.leadership_transfer.addresses())
        return list(map(encode_job, self._backup_runs.describe(queue, masters)))

    async def _handle_host_query(
        self, caller: Caller, request: object, services: LeaderServices
    ) -> Any:
        """Execute a method whose result comes from one or more hosts."""
        pool, now = services.writer.pool, services.now
        if caller.api_method.queries_hosts:
            name = caller.api_method.name
            return await handle_migration_check(self._hosts, pool, name, request)
        if isinstance(request, VdiGetNbdInfo):
            return await self.nbd.get_nbd_info(pool, request, caller.session)
        if isinstance(request, SrProbe):
            return await probe_storage(self._hosts, pool, request, services.storage_passwords)
        if isinstance(request, VtpmSetContents) and (vtpm := pool.vtpms.get(request.self)):
            assert_vtpm_writable(pool, caller.actor, pool.vms[vtpm.VM])
        for kind, handler in _HOST_QUERY_HANDLERS:
            if isinstance(request, kind):
                result = await handler(self._hosts, pool, request)
                if isinstance(request, VtpmSetContents):
                    context = caller.context(services.now)
                    decide = partial(decide_vtpm_written, ref=request.self, context=context)
                    await services.writer.submit(caller.proposal(decide))
                return result
        assert isinstance(request, MetricsRequest)
        return await handle_metrics_call(self._hosts, pool, request, now)

    async def _ask_about_guest(
        self, caller: Caller, request: GetConsoleLog | GetFilterStatus, services: LeaderServices
    ) -> Any:
        """Return what hosts know of a VM. An access to its console log is recorded first."""
        writer, ref = services.writer, request.self
        if isinstance(request, GetFilterStatus):
            return await read_filter_status(self._hosts, writer.pool, vm_of(writer.pool, ref))
        await writer.submit(caller.proposal(lambda pool: decide_console_log_read(pool, ref)))
        return await fetch_console_log(self._hosts, writer.pool, vm_of(writer.pool, ref))

    async def _handle_pool_call(  # noqa: PLR0911 - one per subject
        self, caller: Caller, request: Any, services: LeaderServices
    ) -> Any:
        """Execute a SHELL method of the class `pool`, and return its result.

        These methods concern stored secrets, join tokens, CA certificates, test alerts, the quorum
        and failovers. Any other request goes to `LeadershipTransfer`, which lists the masters or changes the
        leader.
        """
        pool = services.writer.pool
        match request:
            case SetAlertSecrets():
                return await _set_alert_secrets(caller, request, services)
            case SetBackupSecrets() | GetBackupSecrets() | SetSiteAccount() | GetSiteAccount():
                return await self._handle_secrets_call(caller, request, services)
            case SetHttpProxy() | GetProxyCredentials():
                return await self._handle_proxy_call(caller, request, services)
            case CreateJoinToken() | IsJoinTokenRevoked() | GetAuthority():
                return await self._handle_trust_call(caller, request, services)
            case ComputeQuorumLoss():
                masters = await services.leadership_transfer.masters()
                return quorum_loss(pool, masters, request)
            case GetFaultTolerance():
                return fault_tolerance(pool, await services.leadership_transfer.masters())
            case GetLastFailover():
                await self._audit.wait_for_replica(services.writer.tail.position)
                return await self._audit.last_failover.read(services.writer.pool.time_us)
            case GetAlertChannels():
                return services.alerts.describe_channels()
            case SendTestAlert():
                return await services.alerts.test()
            case _:
                return await services.leadership_transfer.handle_call(caller.method, request, pool)

    async def _handle_proxy_call(
        self, caller: Caller, request: SetHttpProxy | GetProxyCredentials, services: LeaderServices
    ) -> dict[str, str] | None:
        """Change the pool's HTTP proxy, or return it with its password."""
        if isinstance(request, GetProxyCredentials):
            proxy = await self.proxy.read()
            return proxy.to_map() if proxy else {}
        lookup_record(services.writer.pool.pools, "pool", request.self)
        await self.proxy.change(request.value, services.writer, propose=caller.proposal)
        return None

    async def _handle_trust_call(
        self,
        caller: Caller,
        request: CreateJoinToken | IsJoinTokenRevoked | GetAuthority,
        services: LeaderServices,
    ) -> str | bool:
        """Create a join token, check whether one is revoked, or return the CA certificates."""
        if isinstance(request, GetAuthority):
            return self.tickets.authority()
        pool = services.writer.pool
        if isinstance(request, IsJoinTokenRevoked):
            return self._token_creators.is_revoked(pool, request.creator, services.now)
        creator = self._token_creators.register(pool, caller.session)
        return await self._join_tokens.create(services.leadership_transfer.addresses(), creator)

    async def _handle_secrets_call(
        self,
        caller: Caller,
        request: SetBackupSecrets | GetBackupSecrets | SetSiteAccount | GetSiteAccount,
        services: LeaderServices,
    ) -> dict[str, str] | None:
        """Read or update the credentials for a backup target or for another pool."""
        is_site = isinstance(request, SetSiteAccount | GetSiteAccount)
        store = services.site_accounts if is_site else services.backup_secrets
        if isinstance(request, GetSiteAccount):
            return await store.get(request.name)
        if isinstance(request, GetBackupSecrets):
            schedule = settings_of(services.writer.pool.record, request.name)
            return await store.get(request.name, server_of(request.target or target_of(schedule)))
        edit = None
        if isinstance(request, SetBackupSecrets):
            edit = _proposal_of_changes(caller, request, services)
        if edit:  # It follows the secrets, because the pool scans a new target immediately.
            edit.decide(services.writer.pool)
        command_id = f"{caller.command_id}/secrets" if edit else caller.command_id
        await store.update(request.name, request.value, services.writer, caller.actor, command_id)
        if edit:
            await services.writer.submit(edit)
        return None

    async def _handle_host_call(
        self, caller: Caller, request: Any, services: LeaderServices
    ) -> Any:
        """Execute a SHELL method of the class `host`, and return its result.

        These methods use a host's fence device, declare it dead, issue a migration ticket, or list
        unknown domains, overloaded hosts, unresponsive hosts or rejected hosts.
        """
        match request:
            case DeclareDead() | HostPowerOn() | GetFenceStatus():
                return await self._handle_fencing_call(caller, request, services)
            case MigrateReceive():
                addresses = services.leadership_transfer.addresses()
                return self.tickets.issue(services.writer.pool, request, caller.session, addresses)
            case GetUnknownDomains(host=host):
                return await services.unknown_domains.list_for_host(services.writer.pool, host)
            case GetBalanceRecommendations():
                pool = services.writer.pool
                search = partial(recommendations, pool, caller.context(services.now))
                migrations = tuple(each.task for each in running_migrations(pool))
                return self._recommendations.get(migrations, search)
            case GetUnresponsiveHosts():
                return {ref: each.to_map() for ref, each in services.heartbeats.statuses().items()}
            case _:
                return services.rejected_hosts.recent(services.writer.pool)

    async def _handle_fencing_call(
        self,
        caller: Caller,
        request: DeclareDead | HostPowerOn | GetFenceStatus,
        services: LeaderServices,
    ) -> str | None:
        """Query a host's fence device, power the host on, or declare it dead."""
        detector = services.failure_detector
        if isinstance(request, GetFenceStatus):
            return (await detector.power.query_status(request.host)).value
        if isinstance(request, HostPowerOn):
            await detector.power.power_on(request.host)
        else:
            await detector.declare_dead(request.host, request.reason, caller.context(services.now))
        return None

    async def _handle_session_call(
        self, caller: Caller, request: Any, services: LeaderServices
    ) -> Any:
        """Execute a SHELL method of the class `session`, and return its result.

        These methods create a session that shows a past pool state, look up the caller's own
        session by UUID, or read a session's fields. Any other request logs the caller out.
        """
        match request:
            case CreateHistoricalSession(point_in_time=moment):
                position = await self._audit.position_of(moment, services.writer)
                return self._sessions.create_past_session(caller.session, position)
            case SessionGetByUuid(uuid=uuid):
                # Only the caller's own session can be looked up. A session's reference is a
                # credential, and the UUIDs of all sessions are in the event log.
                if uuid != caller.session.uuid:
                    raise UuidInvalid("session", uuid)
                return caller.session.ref
            case SessionGetter(self=ref):
                return self._get_session_field(ref, caller.api_method.name)
            case _:
                return await self._logout(caller, services)

    async def _logout(self, caller: Caller, services: LeaderServices) -> None:
        """End the caller's session, and record the logout if its login was recorded."""
        session, counts = caller.session, self._sessions.audit_counts
        self._sessions.logout(session.ref)
        has_login = session.address and not session.past_position
        if has_login and counts.record(
            services.writer, LoggedOut(), caller.actor, cause=caller.method
        ):
            await counts.wait_until_written()

    def _get_session_field(self, ref: SessionRef, getter: str) -> Any:
        """Execute a getter of the class `session`, such as `get_record` or `get_uuid`.

        Raises:
            HandleInvalid: the session `ref` does not exist.
        """
        session = self._sessions.get(ref)
        if session is None:
            raise HandleInvalid("session", ref)
        if getter == "get_record":
            return _session_record(None, session)
        field = SESSION_MODEL.field(getter.removeprefix("get_"))
        assert field is not None
        return field_value(None, session, field)


async def _confirm_time(caller: Caller, services: LeaderServices) -> None:
    """Accept a step of the system clock in the event log, and record the user's confirmation."""
    await services.writer.record_clock_step()
    context = caller.context(services.now)
    await services.writer.submit(
        caller.proposal(lambda pool: decide_time_confirmation(pool, context))
    )


async def _set_alert_secrets(
    caller: Caller, request: SetAlertSecrets, services: LeaderServices
) -> None:
    """Make the request's changes first, because a password is bound to the new mail server."""
    services.alerts.validate_secrets(request.value)
    if edit := _proposal_of_changes(caller, request, services):
        await services.writer.submit(edit)
    await services.alerts.update_secrets(request.value, caller.actor, caller.command_id)


def _proposal_of_changes(
    caller: Caller, request: SetAlertSecrets | SetBackupSecrets, services: LeaderServices
) -> Proposal | None:
    if not request.changes:
        return None
    changes = ApplyChanges(changes=request.changes, expected=request.expected)
    return caller.call_of(APPLY_CHANGES, []).proposal_for_request(changes, services.now)
