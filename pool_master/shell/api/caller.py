"""The context of an API call: the caller, the method, and the leader's services."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any, Protocol

from pool_master.core.api.accounts.session import Session, actor_of
from pool_master.core.api.classes import method_table
from pool_master.core.api.guards.authorization import decide_authorized
from pool_master.core.api.guards.scoped_access import assert_granted, assign_to_scope, role_in_call
from pool_master.core.log.context import Context
from pool_master.core.log.events import Actor, Event
from pool_master.core.rules.access.replicator import assert_replicator_access
from pool_master.core.rules.access.revocation import changed_subjects
from pool_master.core.rules.access.rights import Rights
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.rules.access.scopes import assert_scopes_unchanged
from pool_master.core.schema.datamodel import ApiMethod, ClassModel, Decider, MethodKind
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Task
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.api.change_sets import Access, decide_changes
from pool_master.shell.api.large_reads import Read
from pool_master.shell.api.requests import parse_request
from pool_master.shell.election.transfer import LeadershipTransfer
from pool_master.shell.hosts.failure_detector import FailureDetector
from pool_master.shell.hosts.heartbeat_monitor import HeartbeatMonitor
from pool_master.shell.hosts.rejected_hosts import RejectedHosts
from pool_master.shell.hosts.unknown_domains import UnknownDomains
from pool_master.shell.http.peers import Peer
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Proposal, Writer
from pool_master.shell.sessions.storage_passwords import StoragePasswords
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import Role
from shared.xenapi.errors import SessionInvalid
from shared.xenapi.methods import APPLY_CHANGES
from shared.xenapi.refs import NULL, SessionRef, SubjectRef


class Alerts(Protocol):
    """The interface for alert notifications, implemented by the notifier in shell/leader."""

    def validate_secrets(self, changes: Mapping[str, str]) -> None:
        """Raise InvalidValue if `update_secrets` would refuse these changes."""
        ...

    async def update_secrets(
        self, changes: Mapping[str, str], actor: Actor, command_id: str
    ) -> None:
        """Update the secrets of the notification channels. An event records the change."""
        ...

    def describe_channels(self) -> dict[str, dict[str, str]]:
        """Return the result of pool.get_alert_channels."""
        ...

    async def test(self) -> dict[str, str]:
        """Send a test alert, and return the error text by channel ("" for success)."""
        ...


class CredentialStore(Protocol):
    """The interface to stored credentials for backup targets or for other pools.

    It is implemented in shell/leader.
    """

    async def get(self, name: str, server: str = "") -> dict[str, str]:
        """Return the secrets stored under `name`, provided that they are meant for `server`."""
        ...

    async def update(
        self, name: str, changes: Mapping[str, str], writer: Writer, actor: Actor, command_id: str
    ) -> None:
        """Apply `changes` to the secrets stored under `name`. An event records the change."""
        ...


@dataclass(slots=True)
class LeaderServices:
    """The components that exist only while this master is the leader.

    Attributes:
        are_hosts_informed: returns whether every responsive host knows which guests it must stop
            when it self-fences.
        is_current: returns whether it is certain that no other master has become the leader.
        wait_until_trusted: waits until the hosts have shown whether the event log is current, and
            returns whether it is.
    """

    writer: Writer
    changes: ChangeNotifier
    leadership_transfer: LeadershipTransfer
    failure_detector: FailureDetector
    rejected_hosts: RejectedHosts
    heartbeats: HeartbeatMonitor
    unknown_domains: UnknownDomains
    alerts: Alerts
    backup_secrets: CredentialStore
    site_accounts: CredentialStore
    storage_passwords: StoragePasswords
    are_hosts_informed: Callable[[], bool]
    is_current: Callable[[], bool]
    wait_until_trusted: Callable[[], Awaitable[bool]]

    @property
    def now(self) -> datetime:
        """The current time according to the event log's clock."""
        return datetime_from_us(self.writer.now_us())


def rights_of(session: Session, pool: Pool) -> Rights | None:
    """Return the scoped rights of the session's user; None if the role is pool-wide."""
    return Rights(pool, session.auth_user_name, session.grants) if session.grants else None


def restricted_view_of(session: Session, pool: Pool) -> Rights | None:
    """Return the user's scoped rights if they hide objects; None if all are visible."""
    rights = rights_of(session, pool)
    return rights if rights and rights.base is None else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Caller:
    """An API call with its authenticated session and its resolved method.

    Attributes:
        method: the full method name, such as `VM.start`, without the prefix `Async.`.
        label: the method name with the prefix `Async.` if the call has it.
        api_method: the definition of the method.
        values: the parameters as received, without the session.
        subjects: the digests of the user's subjects at the start of the call.
        read: the call's access to views of the pool; None for the resumption of an `Async.` call.
        preferred_scope: the scope selectors that a new VM should get, if the user has several.
    """

    session: Session
    method: str
    label: str
    model: ClassModel
    api_method: ApiMethod
    values: list[Any]
    command_id: str
    subjects: Mapping[SubjectRef, str] = field(default_factory=dict)
    read: Read | None = None
    preferred_scope: tuple[str, ...] = ()

    @property
    def actor(self) -> Actor:
        """The calling user, as recorded with events."""
        return actor_of(self.session)

    @property
    def object_ref(self) -> str:
        """The first parameter, normally the target's reference; "" if absent or not a string."""
        first = self.values[0] if self.values else ""
        return first if isinstance(first, str) else ""

    @property
    def is_operation(self) -> bool:
        """Whether the call may start an operation on a host under its task."""
        return self.api_method.kind is MethodKind.OPERATION or self.method == APPLY_CHANGES

    def context(self, now: datetime) -> Context:
        """Return the context that is passed to the call's decision function."""
        return Context(command_id=self.command_id, now=now, actor=self.actor, label=self.label)

    def proposal(self, decide: Callable[[Pool], list[Event]]) -> Proposal:
        """Wrap a decision function in a proposal for the log writer, attributed to this call.

        The proposal fails with SessionInvalid if the user's account has changed since the call
        began. Otherwise a slow call, such as `session.change_password`, could undo the change that
        revoked its session.
        """

        def decide_unless_revoked(pool: Pool) -> list[Event]:
            if changed_subjects(pool, self.subjects):
                raise SessionInvalid(self.session.ref)
            return decide(pool)

        return Proposal(decide_unless_revoked, self.actor, self.command_id, self.label)

    def assert_access(self, pool: Pool) -> None:
        """Check that a replicator or a user with scoped roles may access the call's objects.

        For a method with a decision function, scoped roles are checked later, in `decide`.

        Raises:
            HandleInvalid, PermissionDenied: access is denied.
        """
        if self.session.role is Role.REPLICATOR:
            request = parse_request(self.method, self.api_method, self.values)
            assert_replicator_access(pool, self.actor, self.method, request)
        elif self.api_method.decide is None and (rights := rights_of(self.session, pool)):
            role_in_call(rights, self.method, self.api_method, self.values)

    @property
    def decide(self) -> Decider | None:
        """The method's decision function with authorization added; None if it has none.

        Unless the caller is a pool-admin, the function checks access to the call's objects at the
        time of the decision. It also rejects events that would change a user's scoped rights,
        except from a replicator, and assigns new objects to the caller's scope.
        """
        decide, method = self.api_method.decide, self.method
        if method == APPLY_CHANGES:
            return partial(decide_changes, Access(self._decider_of, self._read))
        if decide is None or self.session.role is Role.POOL_ADMIN:
            return decide

        def decide_with_access_check(pool: Pool, request: Any, context: Context) -> list[Event]:
            assert_replicator_access(pool, context.actor, method, request)
            if rights := rights_of(self.session, pool):
                role = role_in_call(rights, method, self.api_method, self.values)
                context = replace(context, actor=with_changes(context.actor, role=role.value))
            events = decide_authorized(
                pool, context, api_method=self.api_method, request=request, values=self.values
            )
            # A replicator is exempt, because replicas carry the tags from their source pool.
            if self.session.role is not Role.REPLICATOR:
                assert_scopes_unchanged(pool, events, method)
            if not rights:
                return events
            return assign_to_scope(rights, method, events, self.preferred_scope)

        return decide_with_access_check

    def call_of(self, method: str, values: list[Any]) -> Caller:
        """Return the same user's call of another method, or raise PermissionDenied."""
        model, api_method = method_table()[method]
        assert_role(self.session.role, api_method.least_role, method)
        assert_granted(self.session.grants, api_method.least_role, method)
        return replace(
            self, method=method, label=method, model=model, api_method=api_method, values=values
        )

    def _decider_of(self, method: str, values: list[Any]) -> Decider:
        decide = self.call_of(method, values).decide
        assert decide is not None
        return decide

    def _read(self, pool: Pool, getter: str, ref: str) -> Any:
        caller = self.call_of(getter, [ref])
        caller.assert_access(pool)
        assert caller.api_method.evaluate is not None
        value = caller.api_method.evaluate(pool, parse_request(getter, caller.api_method, [ref]))
        rights = restricted_view_of(self.session, pool)
        return rights.redact(value) if rights else value

    def proposal_for_request(self, request: Any, now: datetime) -> Proposal:
        """Return the proposal that applies the method's decision function to `request`.

        The method must have a decision function. `now` is the time that this function sees.
        """
        decide, context = self.decide, self.context(now)
        assert decide is not None
        return self.proposal(lambda pool: decide(pool, request, context))


class ShellCallHandler(Protocol):
    """The interface for methods of kind SHELL and methods that query hosts.

    It is implemented in shell_calls.py.
    """

    async def execute(self, caller: Caller, services: LeaderServices) -> Any:
        """Execute an authorized call and return its result; raise a XenApiError if it fails."""
        ...

    async def execute_on_past_state(self, caller: Caller, current: Pool) -> Any:
        """Return the result of a call in a session that shows a past state of the pool."""
        ...

    async def check_new_sr(self, caller: Caller, services: LeaderServices) -> None:
        """Raise a XenApiError if a call of SR.create would erase a LUN that any host uses."""
        ...

    async def login(self, values: list[Any], peer: Peer, services: LeaderServices) -> Any:
        """Execute `session.login_with_password`, and return the new session's reference."""
        ...


class InstallHandler(Protocol):
    """The interface for VM.install and similar methods, which shell/transfers implements."""

    async def check(self, caller: Caller, request: Any, services: LeaderServices) -> None:
        """Raise the error with which the installation would be refused now, except a conflict."""
        ...

    async def run(self, caller: Caller, request: Any, services: LeaderServices) -> None:
        """Install the VM under the call's task, which exists. On any error, abandon the task."""
        ...

    def result(self, pool: Pool, request: Any, identity: str, /) -> str:
        """Return the VM after the task of the call with the ID `identity` has succeeded."""
        ...


# Makes a call by means of its last parameter, with the work on seed disks that a copy of a VM needs.
type CopyWrapper = Callable[[Caller, LeaderServices, Callable[[], Awaitable[Any]]], Awaitable[Any]]


def caller_of_task(task: Task, model: ClassModel, api_method: ApiMethod) -> Caller:
    """Reconstruct an `Async.` call from its task, with the original user and command ID.

    The caller has the role and the grants that the task has recorded. Its session is a placeholder
    with the null reference, so the call does not depend on the original session.
    """
    owner = task.owner
    session = Session(
        ref=SessionRef(NULL),
        uuid=owner.session,
        role=Role(owner.role or Role.POOL_ADMIN),
        grants=task.grants,
        address=owner.address,
        auth_user_name=owner.name,
    )
    return Caller(
        session=session,
        method=task.method,
        label=task.name_label,
        model=model,
        api_method=api_method,
        values=list(task.parameters),
        command_id=task.command_id,
    )
