"""API dispatch: checks a call's session, role and parameters, and then executes it.

Queries read the pool state, and all changes go through the log writer. Every error is returned as a
failure with a XenAPI code. An accepted call is completed even if its client disconnects. A call
that conflicts with a running operation waits for that operation and is then retried
(docs/reference/xenapi.md#how-a-call-is-processed).

A call that waits for a conflicting operation is validated again when the blocking object changes,
and in any case after a delay that doubles from 0.5 to 20 s. `event.from` and `event.next` wait for
a leader as long as they would wait for changes.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Final

from pool_master.core.api.classes import method_names, method_table
from pool_master.core.api.guards.access_audit import target_of_call
from pool_master.core.api.guards.scoped_access import assert_granted
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.revocation import subject_digests
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.schema.datamodel import ApiMethod, Audit, ClassModel, Decider, MethodKind
from pool_master.core.schema.marshal import to_wire
from pool_master.core.schema.streaming import collect
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Task
from pool_master.core.vm.installation.added_disk import ADD_DISK
from pool_master.core.vm.installation.images import DOWNLOAD_IMAGE
from pool_master.core.vm.installation.request import INSTALL
from pool_master.core.vm.interrupted_transfers import installation_task
from pool_master.shell.api.access_audit import AccessAudit
from pool_master.shell.api.async_calls import (
    RETRY_DELAY_MAX_S,
    RETRY_DELAY_MIN_S,
    AsyncCalls,
    wait_before_retry,
)
from pool_master.shell.api.caller import (
    Caller,
    CopyWrapper,
    InstallHandler,
    LeaderServices,
    ShellCallHandler,
    restricted_view_of,
)
from pool_master.shell.api.change_sets import reaches_hosts
from pool_master.shell.api.event_calls import long_poll_timeout_s
from pool_master.shell.api.large_reads import LargeReads, Read
from pool_master.shell.api.leader import LEADER_POLL_INTERVAL_S, LeaderTracker
from pool_master.shell.api.obstacles import remove_obstacle
from pool_master.shell.api.outcomes import has_succeeded, outcome_decision, outcome_of, result_of
from pool_master.shell.api.redaction import redact_result
from pool_master.shell.api.repeated_calls import (
    RepeatedCalls,
    find_task_by_idempotency_key,
    id_with_call_digests,
    id_with_idempotency_key,
)
from pool_master.shell.api.requests import parse_request
from pool_master.shell.api.task_decisions import task_decision
from pool_master.shell.http.calls import Call, Failure, Health, Success
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.peers import Peer
from pool_master.shell.http.streaming import divide
from pool_master.shell.http.xmlrpc import value_text
from pool_master.shell.log.writer import Proposal, ProposalDropped
from pool_master.shell.process.metrics import Metrics
from pool_master.shell.process.sources import REAL_SOURCES, Sources
from pool_master.shell.sessions.sessions import Sessions
from pool_master.shell.sessions.storage_passwords import DEVICE_CONFIG_POSITIONS
from shared.limits.quotas import CALLS, EVENT_WAITS, SlotPool
from shared.network.http_proxy import ProxySource, no_proxy
from shared.process.background import shield
from shared.process.backoff import Backoff
from shared.protocol.version import PROTOCOL_VERSION, PROTOCOL_VERSION_METHOD
from shared.xenapi.errors import (
    HandleInvalid,
    HostStillBooting,
    MessageMethodUnknown,
    MessageParameterCountMismatch,
    SessionInvalid,
    XenApiError,
)
from shared.xenapi.methods import APPLY_CHANGES
from shared.xenapi.refs import TaskRef

# How long a former leader follows the event log for the result of an operation before the call
# fails with HOST_STILL_BOOTING.
FOLLOW_TIMEOUT_S: Final = 60.0
# A call that waits for a task checks it at least this often, even without a change notification.
TASK_RECHECK_INTERVAL_S: Final = 30.0
# A host learns of a change with its next lease renewal, and confirms it with the following one.
HOSTS_INFORMED_TIMEOUT_S: Final = 5.0
ASYNC_PREFIX: Final = "Async."
_INSTALLING_METHODS: Final = (INSTALL, ADD_DISK, DOWNLOAD_IMAGE)
# The methods of kind SHELL that would fail, or take effect twice, if a retry were executed.
NON_IDEMPOTENT_SHELL_METHODS: Final = (
    *_INSTALLING_METHODS,
    APPLY_CHANGES,
    "host.restart_agent",
    "host.restart_hypervisor",
    "pool.create_join_token",
    "pool.enable_external_auth",
    "pool.send_test_alert",
    "session.begin_totp_enrolment",
    "session.change_password",
    "session.confirm_totp_enrolment",
    "session.disable_totp",
    "subject.create_consumer",
    "subject.create_token",
    "subject.create_user",
)
# A user who has reached the quota needs this method to end waiting calls. It never waits itself.
_QUOTA_EXEMPT_METHODS: Final = ("session.logout",)


class Api:
    """The XenAPI implementation of one master, independent of the transport."""

    def __init__(
        self,
        sessions: Sessions,
        shell_calls: ShellCallHandler,
        *,
        sources: Sources = REAL_SOURCES,
        metrics: Metrics | None = None,
    ) -> None:
        self.sessions = sessions
        self.audit = AccessAudit(sessions.audit_counts)
        self.leader = LeaderTracker()
        self.master_addresses: Callable[[], Sequence[str]] = tuple
        sessions.master_addresses = lambda: self.master_addresses()  # noqa: PLW0108 - set later
        # Descriptions of the transfers whose data passes through this master. Another leader could
        # not complete them.
        self.transfers: dict[int, str] = {}
        self.proxy: ProxySource = no_proxy
        self.installers: dict[str, InstallHandler] = {}
        self.with_seeds: CopyWrapper = lambda _caller, _services, execute: execute()
        self.call_slots = SlotPool(CALLS)
        self.reads = LargeReads()
        self._wait_slots = SlotPool(EVENT_WAITS)
        self._shell_calls = shell_calls
        self._sources = sources
        self.metrics = metrics or Metrics()
        self._aliases = {name.replace(".", "_", 1): name for name in method_table()}
        self._async_calls = AsyncCalls(self.leader, shell_calls, self.audit)
        self._repeated_calls = RepeatedCalls(Pool())

    def start_leading(self, services: LeaderServices) -> None:
        """Start serving calls as the leader, and resume the waiting `Async.` calls.

        Also ends the sessions whose accounts were changed while another master was the leader.
        """
        self._repeated_calls = RepeatedCalls(services.writer.pool)
        services.writer.listeners.append(self.sessions.on_commit)
        self.sessions.end_outdated(services.writer.pool)
        self.sessions.audit_counts.begin_term(services.writer)
        self.leader.begin(services)
        self._async_calls.resume_all(services)

    def depose(self) -> None:
        """Stop serving as the leader. Waiting calls fail or wait for the new leader.

        Also cancels the background `Async.` calls, and records the accounts' current state, so that
        `start_leading` can detect later changes.
        """
        if self.leader.services is not None:
            self.sessions.record_subjects(self.leader.services.writer.pool)
        self._async_calls.cancel_all()
        self.sessions.audit_counts.end_term()
        self.leader.end()

    async def authorize_metrics(self, credentials: HttpCredentials, peer: Peer) -> None:
        """Raise a XenApiError unless the request may read /metrics.

        This also works on a standby master, which does not accept sessions as credentials, and
        cannot record a rejection in the event log.
        """
        services = self.leader.services
        if services is None:
            # The sessions of a former leader may have been revoked at the current one.
            credentials = replace(credentials, session="")
        await self.sessions.authorize_metrics(
            credentials,
            peer,
            self.leader.followed_pool(),
            writer=services.writer if services else None,
        )

    def health(self) -> Health:
        """Return the leadership status, the masters' addresses, and whether OIDC is set up."""
        is_leader = self.leader.services is not None
        has_sso = self.sessions.accounts.provider is not None
        return Health(
            is_leader=is_leader,
            masters=self.master_addresses(),
            details={"leader": self.leader.address(), "has_sso": has_sso},
        )

    def is_session(self, ref: str) -> bool:
        """Return whether the session exists and is not restricted to TOTP enrolment.

        The session's expiry is not checked.
        """
        session = self.sessions.get(ref)
        return session is not None and not session.must_enrol_totp

    def quota_owner(self, ref: str) -> str | None:
        """Return the key under which a session's quotas are counted; None if it is unknown."""
        session = self.sessions.get(ref)
        return None if session is None else session.quota_owner

    def may_change_state(self, method: str) -> bool:
        """Return whether a retry of the method must be deduplicated.

        That is the case for commands, operations, NON_IDEMPOTENT_SHELL_METHODS, and all `Async.`
        calls, which create a task. The result is False for an unknown method.
        """
        name = self._canonical_name(method)
        definition = method_table().get(name)
        return definition is not None and (
            method.startswith(ASYNC_PREFIX)
            or name in NON_IDEMPOTENT_SHELL_METHODS
            or definition[1].kind in {MethodKind.COMMAND, MethodKind.OPERATION}
        )

    async def call(self, call: Call, peer: Peer) -> Success | Failure:
        """Execute one call and record its duration. Every error is returned as a `Failure`."""
        with self.metrics.calls.labels(*self._metric_labels(call.method)).time():
            return await outcome_of(call.method, self._execute_whole(call, peer))

    async def _execute_whole(self, call: Call, peer: Peer) -> Any:
        """Execute a call, and collect a streamed result unless the transport accepts one."""
        if call.resources is not None:
            return await self._execute(call, peer, call.resources)
        with ExitStack() as resources:
            result = await self._execute(call, peer, resources)
            owner = self.quota_owner(str(call.parameters[0])) if call.parameters else None
            return await self.reads.pacer.share_of(owner or "").run(collect(result))

    def _metric_labels(self, method: str) -> tuple[str, str]:
        """Return the class and the method of a call as metric labels.

        Unknown methods are labelled "unknown", so that clients cannot create label values.
        """
        name = self._canonical_name(method)
        if name not in method_table():
            return "unknown", "unknown"
        class_name, _, method_name = name.partition(".")
        return (
            ASYNC_PREFIX + class_name if method.startswith(ASYNC_PREFIX) else class_name
        ), method_name

    def _canonical_name(self, method: str) -> str:
        """Return the method name without `Async.`, and with `VM_start` changed to `VM.start`."""
        name = method.removeprefix(ASYNC_PREFIX)
        return self._aliases.get(name, name)

    async def _execute(self, call: Call, peer: Peer, resources: ExitStack) -> Any:
        """Resolve and execute a call, and record its denial, if any.

        The `system` methods and `session.login_with_password` need no session and have no call
        quota. All calls except the `system` methods wait for a leader, and fail if another master
        leads.

        Raises:
            MessageMethodUnknown: the method, or its `Async.` form, does not exist.
        """
        if call.method == "system.listMethods":
            return list(method_names())
        if call.method == PROTOCOL_VERSION_METHOD:
            return str(PROTOCOL_VERSION)
        name, is_async = self._canonical_name(call.method), call.method.startswith(ASYNC_PREFIX)
        definition = method_table().get(name)
        if definition is None or (is_async and not definition[1].has_async):
            raise MessageMethodUnknown(call.method)
        if name == "session.login_with_password":
            services = await self.leader.services_for_login(peer.requested_port, peer.only_address)
            return await self._shell_calls.login(call.parameters, peer, services)
        session = str(call.parameters[0])[:100] if call.parameters else ""
        wait_s = long_poll_timeout_s(call)
        poll_deadline = None if wait_s is None else asyncio.get_running_loop().time() + wait_s
        services = await self.leader.services_for_session(session, poll_deadline)
        known_session = self.sessions.get(session)
        try:
            caller = self._authorize_call(call, name, definition, is_async=is_async)
            if name in DEVICE_CONFIG_POSITIONS:
                now_us = services.writer.now_us()
                values = await services.storage_passwords.hide(name, caller.values, now_us)
                caller = replace(caller, values=values)
            read = Read(self.reads, caller.session, resources)
            # The ID has a digest of the parameters, from which a password could be guessed.
            caller = replace(caller, command_id=self._command_id(call, caller), read=read)
            return await self._execute_as(caller, services, poll_deadline)
        except XenApiError as error:
            if known_session is not None:
                target = target_of_call(definition[1], call.parameters[1:])
                writer = (self.leader.services or services).writer
                self.audit.record_failure(
                    known_session, writer, error.description, method=name, target=target
                )
            raise

    async def _execute_as(
        self, caller: Caller, services: LeaderServices, poll_deadline: float | None
    ) -> Any:
        """Check the access to a call's objects, execute it within its quota, and redact the result.

        `poll_deadline` is the same as in `_dispatch`.
        """
        if subjects := caller.session.subjects:
            caller = replace(caller, subjects=subject_digests(services.writer.pool, subjects))
        caller.assert_access(services.writer.pool)
        slots = self.call_slots if poll_deadline is None else self._wait_slots
        is_exempt = caller.method in _QUOTA_EXEMPT_METHODS
        with nullcontext() if is_exempt else slots.slot(caller.session.quota_owner):
            result = self._dispatch(caller, services, poll_deadline)
            if not caller.session.grants:
                return await result
            return await redact_result(
                caller, result, lambda: (self.leader.services or services).writer.pool
            )

    async def _dispatch(
        self, caller: Caller, services: LeaderServices, poll_deadline: float | None
    ) -> Any:
        """Execute an authorized query, command or SHELL method, and return its result.

        A session that shows a past pool state is served from that state. `poll_deadline` is the
        event loop's time at which a long poll for events ends; None for other calls.
        """
        is_async = caller.label != caller.method
        if caller.session.past_position and caller.method != "session.logout":
            if caller.api_method.audit is Audit.AUDIT_LOG:
                await self.audit.record_log_read(
                    caller.session, services.writer, method=caller.method
                )
            return await self._shell_calls.execute_on_past_state(caller, services.writer.pool)
        match caller.api_method.kind:
            case MethodKind.SHELL if caller.method in _INSTALLING_METHODS:
                install = partial(self._install, caller, services, is_async=is_async)
                return await self.with_seeds(caller, services, install)
            case MethodKind.SHELL if not is_async and caller.method != APPLY_CHANGES:
                return await self._execute_shell_call(caller, services, poll_deadline)
            case MethodKind.QUERY:
                return await self._execute_query(caller, services, is_async=is_async)
            case _:
                if caller.method == "SR.create":
                    await self._shell_calls.check_new_sr(caller, services)
                execute = partial(self._execute_command, caller, services, is_async=is_async)
                return await self.with_seeds(caller, services, execute)

    async def _execute_shell_call(
        self, caller: Caller, services: LeaderServices, poll_deadline: float | None
    ) -> Any:
        """Execute a method of kind SHELL.

        If leadership is lost during a long poll for events, the poll continues when this master
        becomes the leader again before `poll_deadline` (the event loop's time; None for other
        calls).
        """
        while True:
            try:
                handler = partial(self._shell_calls.execute, caller, services)
                return await self.audit.execute(caller, services.writer, handler)
            except HostStillBooting:
                if poll_deadline is None:
                    raise
                services = await self.leader.services_for_session(caller.session.ref, poll_deadline)

    def _authorize_call(
        self, call: Call, name: str, definition: tuple[ClassModel, ApiMethod], *, is_async: bool
    ) -> Caller:
        """Check a call's session and role, and return its `Caller`, still without a command ID.

        This counts as a use of the session.

        Raises:
            MessageParameterCountMismatch: the call has no parameters.
            HandleInvalid: an `Async.` call repeats its session reference as an argument.
            XenApiError: the session is invalid, or its role does not allow the method.
        """
        model, api_method = definition
        if not call.parameters:
            raise MessageParameterCountMismatch(
                call.method, expected=len(api_method.parameters), received=-1
            )
        reference, *values = call.parameters
        if not isinstance(reference, str):
            raise SessionInvalid(str(reference)[:100])
        session = self.sessions.use(reference, name)
        assert_role(session.role, api_method.least_role, name)
        assert_granted(session.grants, api_method.least_role, name)
        if is_async and reference in values:  # The task would store it in the event log.
            raise HandleInvalid(model.name, reference)
        return Caller(
            session=session,
            method=name,
            label=f"{ASYNC_PREFIX}{name}" if is_async else name,
            model=model,
            api_method=api_method,
            values=values,
            command_id="",
        )

    def _command_id(self, call: Call, caller: Caller) -> str:
        """Return the command ID of a call, by which a retry of the call is recognized."""
        session, is_async = caller.session, caller.label != caller.method
        command_id = call.command_id or self._sources.new_id()
        if caller.is_operation and not call.command_id:
            command_id = id_with_call_digests(
                command_id, session, caller.method, caller.values, waits=not is_async
            )
        if call.key and (is_async or caller.method in _INSTALLING_METHODS):
            command_id = id_with_idempotency_key(command_id, session, call.key)
        return command_id

    # --- queries

    async def _execute_query(
        self, caller: Caller, services: LeaderServices, *, is_async: bool
    ) -> Any:
        """Return the result of a query, or for an `Async.` query the task that has the result."""
        request = parse_request(caller.method, caller.api_method, caller.values)
        assert caller.api_method.evaluate is not None
        assert caller.read is not None
        evaluate = caller.api_method.evaluate
        if caller.api_method.has_steps:
            computation = caller.read.compute(partial(evaluate, services.writer.pool, request))
            if not is_async:
                return await computation
            outcome = outcome_decision(await outcome_of(caller.method, computation))
            return await self._record_query(caller, request, outcome, services)
        if not is_async:
            if caller.api_method.queries_hosts:
                return await self._shell_calls.execute(caller, services)

            def compute(pool: Pool) -> Any:
                result = evaluate(pool, request)
                # A large value is redacted in parts, which need a view too.
                return divide(result) if caller.session.grants else result

            return await caller.read.evaluate(services.writer.pool, compute)

        def decide(pool: Pool, _request: Any, context: Context) -> list[ev.Event]:
            value = to_wire(evaluate(pool, request), caller.api_method.returns)
            if rights := restricted_view_of(caller.session, pool):
                value = rights.redact(value)  # Once encoded as text, it cannot be redacted.
            return [ev.TaskSucceeded(task=context.task, result=value_text(value))]

        return await self._record_query(caller, request, decide, services)

    async def _record_query(
        self, caller: Caller, request: Any, decide: Decider, services: LeaderServices
    ) -> TaskRef:
        """Record the task of an `Async.` query, which `decide` finishes, and return its reference."""
        proposal = caller.proposal(task_decision(caller, request, decide, services.now))
        await self._submit(caller, proposal, services)
        return caller.context(services.now).task

    # --- commands and operations

    async def _execute_command(
        self, caller: Caller, services: LeaderServices, *, is_async: bool
    ) -> Any:
        """Execute a command or an operation, and return its result once it has finished.

        An `Async.` call returns its task immediately. A retry of a call that a failed leader left
        unanswered returns the result of the original call.

        A method with `reaches_hosts` also waits until the hosts know of the change. A method with
        `queries_hosts` is passed to the shell's handler if it has recorded no events.
        """
        request = parse_request(caller.method, caller.api_method, caller.values)
        context = caller.context(services.now)
        if is_async:
            return await self._start_async_call(caller, request, services)
        original = self._repeated_calls.take(
            services.writer.pool,
            caller.command_id,
            context.now,
            method=caller.method,
            target=caller.object_ref,
        )
        if original is not None:
            await self._wait_for_task(original.ref, caller, services)
            context = replace(context, command_id=original.call)
            return result_of(caller.api_method, request, context, services.writer.pool)
        recorded = await self._submit_when_allowed(caller, request, services)
        if caller.api_method.reaches_hosts or (
            caller.method == APPLY_CHANGES and reaches_hosts(request)
        ):
            await self._wait_until_hosts_informed()
        if caller.api_method.queries_hosts and not recorded:
            await self._shell_calls.execute(caller, services)
        if caller.is_operation and recorded:
            self._repeated_calls.forget(caller.command_id)
            await self._wait_for_task(context.task, caller, services, since=recorded[-1].sequence)
        return result_of(caller.api_method, request, context, services.writer.pool)

    async def _start_async_call(
        self, caller: Caller, request: Any, services: LeaderServices
    ) -> TaskRef:
        """Start an `Async.` call, and return the reference of its task.

        If an earlier call had the same idempotency key, that call's task is returned instead.
        """
        context = caller.context(services.now)
        decide = task_decision(caller, request, caller.decide, context.now)

        def decide_once(pool: Pool) -> list[ev.Event]:
            if find_task_by_idempotency_key(pool, caller.command_id):
                return []
            return self.audit.limit_denied_task(caller, pool, decide(pool))

        recorded = await self._submit(caller, caller.proposal(decide_once), services)
        services = self.leader.services or services  # This master may be in a new term by now.
        if not recorded:
            return (
                find_task_by_idempotency_key(services.writer.pool, caller.command_id)
                or context.task
            )
        self._repeated_calls.forget(caller.command_id)
        self.audit.record_failed_task(caller, services.writer, recorded)
        task = services.writer.pool.tasks.get(context.task)
        if task is not None:
            self._async_calls.resume(task, services)
        return context.task

    async def _install(self, caller: Caller, services: LeaderServices, *, is_async: bool) -> str:
        """Start an installation, and return its task, or wait for the task and return the new VM."""
        # A task whose installation was never started would stay pending.
        ref, identity, since = await shield(self._start_installation(caller, services))
        if is_async:
            return ref
        await self._wait_for_task(ref, caller, services, since=since)
        request = parse_request(caller.method, caller.api_method, caller.values)
        pool = (self.leader.services or services).writer.pool
        return self.installers[caller.method].result(pool, request, identity)

    async def _start_installation(
        self, caller: Caller, services: LeaderServices
    ) -> tuple[TaskRef, str, int]:
        """Start an installation, unless an earlier call had the same idempotency key.

        A refusal is raised even for the `Async.` form, and creates no task.

        Returns:
            The task, the ID of the call that created it, and a sequence number at which it exists.
        """
        handler = self.installers[caller.method]
        request = parse_request(caller.method, caller.api_method, caller.values)
        context, found = caller.context(services.now), list[Task]()

        def decide(pool: Pool) -> list[ev.Event]:
            earlier = find_task_by_idempotency_key(pool, caller.command_id)
            found[:] = [pool.tasks[earlier]] if earlier else []
            return [] if earlier else [installation_task(pool, context)]

        await services.heartbeats.wait_for_first_heartbeats()
        if decide(services.writer.pool):
            await handler.check(caller, request, services)
        recorded = await self._submit(caller, caller.proposal(decide), services)
        services = self.leader.services or services  # This master may be in a new term by now.
        if not recorded:
            return found[0].ref, found[0].command_id, services.writer.pool.sequence
        if services is self.leader.services:
            self._async_calls.run_in_background(handler.run(caller, request, services))
        return context.task, caller.command_id, recorded[-1].sequence

    async def _wait_until_hosts_informed(self) -> None:
        """Wait until all responsive hosts know which guests to stop when they self-fence.

        Also returns, without an error, after HOSTS_INFORMED_TIMEOUT_S or when this master stops
        leading.
        """
        deadline = asyncio.get_running_loop().time() + HOSTS_INFORMED_TIMEOUT_S
        while self.leader.services is not None and not self.leader.services.are_hosts_informed():
            if asyncio.get_running_loop().time() >= deadline:
                return
            await asyncio.sleep(LEADER_POLL_INTERVAL_S)

    async def _submit(
        self, caller: Caller, proposal: Proposal, services: LeaderServices
    ) -> list[ev.RecordedEvent]:
        """Submit a proposal to the log writer, and return the recorded events.

        An operation first waits for the hosts' first heartbeats to this leader. A dropped proposal
        is submitted again. That is safe because it is not in the event log and never will be.
        """
        while True:
            if caller.is_operation:
                await services.heartbeats.wait_for_first_heartbeats()
            try:
                return await services.writer.submit(proposal)
            except ProposalDropped:
                await asyncio.sleep(LEADER_POLL_INTERVAL_S)
                services = await self.leader.services_for_session(caller.session.ref)

    async def _submit_when_allowed(
        self, caller: Caller, request: Any, services: LeaderServices
    ) -> list[ev.RecordedEvent]:
        """Submit a command to the log writer, and return the recorded events.

        If the method's definition has `waits` set, a call that conflicts with other work is retried
        with backoff until the error's retry timeout. Background merges that block the call are
        cancelled.
        """
        started_at = asyncio.get_running_loop().time()
        backoff = Backoff(initial_s=RETRY_DELAY_MIN_S, max_s=RETRY_DELAY_MAX_S)
        while True:
            try:
                return await self._submit(
                    caller, caller.proposal_for_request(request, services.now), services
                )
            except XenApiError as error:
                if not caller.api_method.waits:
                    raise
                services = self.leader.services or services
                await remove_obstacle(error, services.writer, caller.actor)
                await wait_before_retry(error, services.changes, backoff, started_at)
                self.sessions.use(caller.session.ref)

    async def _wait_for_task(
        self, ref: TaskRef, caller: Caller, services: LeaderServices, *, since: int = 0
    ) -> None:
        """Wait until an operation's task has finished, even if the leader changes meanwhile.

        A task that has been deleted counts as successful.

        Args:
            since: the sequence number of the event that accepted the operation. An older pool state
                does not contain the task yet.

        Raises:
            ReportedError: the task has failed or was cancelled.
            SessionInvalid: another leader has taken over the task. The client then repeats the call
                there, and receives the result from that leader (repeated_calls.py).
            HostStillBooting: this master is shutting down, or has not led for FOLLOW_TIMEOUT_S.
        """
        pool, term = services.writer.pool, services.writer.term
        follow_deadline = asyncio.get_running_loop().time() + FOLLOW_TIMEOUT_S
        while True:
            task = pool.tasks.get(ref)
            if task is not None and task.taken_over > term:
                raise SessionInvalid(caller.session.ref)
            if pool.sequence >= since if task is None else has_succeeded(task):
                return
            leading = self.leader.services
            if leading is not None and leading.writer.pool.sequence >= since:
                pool = leading.writer.pool
                await leading.changes.wait(ref, TASK_RECHECK_INTERVAL_S)
                follow_deadline = asyncio.get_running_loop().time() + FOLLOW_TIMEOUT_S
            else:
                pool = await self._poll_followed_pool(pool, follow_deadline)

    async def _poll_followed_pool(self, pool: Pool, deadline: float) -> Pool:
        """Sleep for one poll interval, and return the state that this standby master has read.

        The result is never older than `pool`.

        Raises:
            HostStillBooting: the master is shutting down, or `deadline` (in the event loop's time)
                has passed.
        """
        if self.leader.is_closed or asyncio.get_running_loop().time() >= deadline:
            raise HostStillBooting()
        await asyncio.sleep(LEADER_POLL_INTERVAL_S)
        followed = self.leader.followed_pool()
        # The followed state is briefly older while it is being reloaded.
        return followed if followed.sequence >= pool.sequence else pool
