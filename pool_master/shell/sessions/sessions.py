"""API sessions (docs/reference/xenapi.md#sessions-and-roles).

Sessions exist only in the memory of one master, so clients log in again after a leader change. They
expire and their number is limited, because some clients never log out. A subject's sessions end
when its password, roles, scope or second factor change.

While the pool requires a second factor, a user without one gets a session that `Sessions.use`
rejects for everything except enrolment. Every call and HTTP request obtains its session from that
method. That includes root, unless it uses the Unix socket or sends the machine secret
(docs/design/access-control.md#users).
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from pool_master.config import is_loopback
from pool_master.core.api.accounts.external_auth import directory_of
from pool_master.core.api.accounts.session import LoginMethod, Session, actor_of
from pool_master.core.api.accounts.subject import decide_set_password
from pool_master.core.api.accounts.totp import ENROLMENT_CALLS, file_enrolment, is_totp_required
from pool_master.core.api.classes import required_roles, role_permissions
from pool_master.core.api.guards.scoped_access import assert_granted, granted_permissions
from pool_master.core.log import subject_events as sev
from pool_master.core.log.access_events import AccessDenied
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.log.events import Actor, ActorKind, Event
from pool_master.core.rules.access.revocation import changed_subjects, subject_digests
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.state.directory import DirectoryConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.subject import MACHINE_NAME, client_kind
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.http.addresses import netloc_of
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.peers import LocalRoot, Peer, Remote
from pool_master.shell.log.writer import Commit, Proposal, Writer
from pool_master.shell.process.sources import REAL_SOURCES, Sources
from pool_master.shell.sessions.accounts import (
    ENROLMENT_REQUIRED,
    Accounts,
    Identity,
    LoginSecrets,
    User,
)
from pool_master.shell.sessions.audit_counts import AuditCounts
from pool_master.shell.sessions.credentials import hash_password
from pool_master.shell.sessions.directory import LdapDirectory
from pool_master.shell.sessions.external_users import decide_first_login
from pool_master.shell.sessions.machine_secret import is_machine, is_reserved_name
from pool_master.shell.sessions.oidc import OidcProvider
from pool_master.shell.sessions.rate_limits import ForwardedClients
from shared.limits.quotas import PASSWORD_CHANGES, POOL, SESSIONS, SlotPool, owner_of
from shared.network.listener import client_network
from shared.process.periodic_jobs import periodic
from shared.protocol.machine_login import MachineLogin, parse_machine_login
from shared.xenapi.enums import Role
from shared.xenapi.errors import (
    EventsLost,
    LoginRefused,
    OperationNotAllowed,
    PermissionDenied,
    SessionAuthenticationFailed,
    SessionInvalid,
    XenApiError,
)
from shared.xenapi.refs import NULL_SUBJECT, REF_PREFIX, SessionRef, SubjectRef
from shared.xenapi.totp import LoginRefusal, decode_login_refusal

LOGIN_METHOD: Final = "session.login_with_password"
METRICS_METHOD: Final = "http/metrics"
NO_PASSWORD_IN_POOL: Final = (
    "only a local account, as created by `vmpool user create`, has a password in the pool. Change "  # noqa: S105
    "the password of root in the `password_file` of each master: see docs/how-to/users.md"
)
EXPIRY_CHECK_INTERVAL_S: Final = 15.0
IDLE_TIMEOUT: Final = timedelta(hours=24)

# Events after which a subject must log in again.
REVOKING_EVENTS: Final = (
    sev.SubjectDestroyed,
    sev.SubjectRolesSet,
    sev.SubjectScopeSet,
    sev.SubjectPasswordSet,
    sev.SubjectTotpEnrolled,
)


@dataclass(slots=True)
class EventRegistration:
    """A session's classes from `event.register`, and the token up to which it has read."""

    classes: tuple[str, ...] = ()
    token: str = ""


@dataclass(slots=True)
class _SessionEntry:
    session: Session
    registration: EventRegistration | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Sessions:
    """The sessions of this master: login, lookup, expiry and revocation."""

    def __init__(
        self,
        users: Mapping[str, User],
        *,
        directory: LdapDirectory | None = None,
        provider: OidcProvider | None = None,
        secrets: LoginSecrets = LoginSecrets(),
        sources: Sources = REAL_SOURCES,
    ) -> None:
        # The file with the digest of the machine secret; None if there is none.
        self.machine_digest_file: Path | None = None
        self.accounts = Accounts(users, sources, directory, provider, secrets=secrets)
        self.audit_counts = AuditCounts(sources.new_id)
        self.password_changes = SlotPool(PASSWORD_CHANGES)
        self.sources = sources
        self._now = sources.now
        self._new_id = sources.new_id
        self._forwarded_clients = ForwardedClients()
        self._entries: OrderedDict[SessionRef, _SessionEntry] = OrderedDict()
        # Called with a predicate for the affected sessions when a user's access is revoked.
        self.revocation_listeners: list[Callable[[Callable[[Session], bool]], None]] = []
        self.master_addresses: Callable[[], Sequence[str]] = tuple
        self._subjects_at_step_down: dict[SubjectRef, str] = {}
        self._directory_at_step_down: DirectoryConfig | None = None

    def __len__(self) -> int:
        return len(self._entries)

    async def login(
        self, name: str, password: str, originator: str, *, peer: Peer, writer: Writer
    ) -> SessionRef:
        """Authenticate a user, create a session, and return its reference.

        Local root needs no password, and becomes a pool-admin under any name. Other logins are
        recorded in the event log. The new session may evict the least recently used ones. A user
        who lacks a required second factor gets a session that allows only enrolment.

        Args:
            password: a token, or a password that may be followed by a one-time or recovery code.
            originator: the client's name for itself, which is stored in the session. On a
                master, root's CLI and the machine service send their `MachineLogin` instead.

        Raises:
            SessionAuthenticationFailed: the credentials are wrong, or the login is not allowed now.
        """
        claim = parse_machine_login(originator)
        machine = claim if claim and is_machine(claim, self.machine_digest_file) else None
        if isinstance(peer, LocalRoot):
            identity = Identity(name=name or "root", role=Role.POOL_ADMIN)
            identity = replace(identity, login_method=LoginMethod.MASTER_ROOT)
            identity, address = self._as_actor(identity, machine), ""
        else:
            address, _ = self._origin_of(peer, writer.pool)
            if self._is_master_machine(peer):
                self.accounts.trust_address(name, peer.address, writer.pool)
            identity = await self._authenticate(name, password, peer, writer, machine=machine)
            _assert_unchanged(identity, writer.pool)
        session = Session(
            ref=SessionRef(REF_PREFIX + self._new_id()),
            uuid=self._new_id() + (f"/{machine.job}" if machine and machine.job else ""),
            role=identity.role,
            grants=identity.grants,
            subjects=identity.subjects,
            address=address,
            quota_owner=self._quota_owner(identity, peer),
            valid_until=identity.valid_until,
            this_host=writer.pool.record.master,
            last_active=self._now(),
            validation_time=self._now(),
            rbac_permissions=_permissions(identity),
            is_local_superuser=identity.role is Role.POOL_ADMIN
            and identity.subject == NULL_SUBJECT,
            subject=identity.subject,
            auth_user_name=identity.name,
            originator=claim.client if claim else originator,
            login_method=identity.login_method,
            file_enrolment=identity.file_enrolment,
            must_enrol_totp=identity.must_enrol(writer.pool),
        )
        self._evict_for(session)
        self._entries[session.ref] = _SessionEntry(session)
        return session.ref

    def _as_actor(self, identity: Identity, machine: MachineLogin | None) -> Identity:
        """Return the identity under which an authenticated client acts.

        That is MACHINE_NAME for a pool-admin whose verified `machine` is the machine service.

        Raises:
            SessionAuthenticationFailed: the client's own name looks like MACHINE_NAME.
        """
        if is_reserved_name(identity.name):
            reason = "this name is reserved for the machine service: use another account"
            raise LoginRefused(identity.name, reason)
        is_admin = identity.role is Role.POOL_ADMIN and identity.subject == NULL_SUBJECT
        is_service = machine is not None and machine.is_service
        return replace(identity, name=MACHINE_NAME) if is_service and is_admin else identity

    def _is_master_machine(self, peer: Remote) -> bool:
        """Return whether the client runs on a master's machine, like root's CLI or a backup job.

        The result is False for a cross-site or forwarded request, and for loopback addresses other
        than 127.0.0.1 and ::1.
        """
        if peer.is_cross_site or peer.is_forwarded:
            return False
        address = peer.address.removeprefix("::ffff:")
        if is_loopback(address):
            # Do not trust all of 127.0.0.0/8, because each trusted address has its own rate limit.
            return address in {"127.0.0.1", "::1"}
        return peer.is_same_machine or self._is_master_address(address)

    def _is_master_address(self, address: str) -> bool:
        return address in (
            urlsplit(f"//{netloc_of(x, None)}").hostname for x in self.master_addresses()
        )

    def _origin_of(self, peer: Remote, pool: Pool) -> tuple[str, str]:
        """Return the client's address for the audit log, and that of a forwarding machine or "".

        Only a master's or a host's address may forward for a client.
        """
        address = peer.address.removeprefix("::ffff:")
        is_forwarded = peer.forwarded_for and (
            self._is_master_address(address)
            or any(host.address == address for host in pool.hosts.values())
        )
        return (peer.forwarded_for, peer.address) if is_forwarded else (peer.address, "")

    def _rate_limit_key(self, peer: Remote, pool: Pool) -> str:
        """Return the peer's key, and separate the clients that a machine of the pool forwards.

        A client has one key for all masters and one for all other hosts. More machines therefore
        give it no more attempts, and a host cannot lock out the clients of a master.
        """
        if not (peer.is_forwarded and self._origin_of(peer, pool)[1]):
            return peer.rate_limit_key
        kind = "pages" if peer.is_cross_site else "clients"
        client = f"{kind} at {client_network(peer.forwarded_for)}"
        machine, now = peer.address.removeprefix("::ffff:"), asyncio.get_running_loop().time()
        if not self._forwarded_clients.admit(machine, client, now):
            return peer.rate_limit_key
        return f"{client} via {'masters' if self._is_master_address(machine) else 'hosts'}"

    def record_failed_login(self, name: str, peer: Peer, writer: Writer, *, cause: str) -> None:
        """Record that a client's password, token or ticket was rejected by the method `cause`."""
        # An unknown name may be a password that was typed in the wrong place.
        is_known = self.accounts.exists(name, writer.pool) and not is_reserved_name(name)
        known_name = name if is_known else ""
        address, via = self._origin_of(peer, writer.pool) if isinstance(peer, Remote) else ("", "")
        claimed_user = Actor(ActorKind.USER, known_name, address=address)
        self.audit_counts.record(writer, sev.LoginFailed(via=via), claimed_user, cause=cause)

    def _record_refusal(
        self, error: XenApiError, name: str, peer: Remote, writer: Writer, *, cause: str
    ) -> None:
        """Record a refused login: as a failure, unless only the one-time code was missing."""
        if decode_login_refusal(error.parameters) is not LoginRefusal.CODE_REQUIRED:
            self.record_failed_login(name, peer, writer, cause=cause)
            return
        address, via = self._origin_of(peer, writer.pool)
        # The error has the account's own spelling of the name.
        user = Actor(ActorKind.USER, error.parameters[0], address=address)
        self.audit_counts.record(writer, sev.LoginCodeRequested(via=via), user, cause=cause)

    def _quota_owner(self, identity: Identity, peer: Peer) -> str:
        """Return the key under which a new session's quotas are counted: POOL, or the user.

        POOL is used for local root, for the machine service, and for the administrator of
        `password_file` on the leader's machine, as in `sudo vmpool backup run --to`.
        """
        is_admin = identity.role is Role.POOL_ADMIN and self.accounts.is_in_password_file(
            identity.name
        )
        is_admin |= identity.name == MACHINE_NAME
        if isinstance(peer, LocalRoot) or (is_admin and peer.is_same_machine):
            return POOL
        return owner_of(identity.name)

    async def reauthenticate(self, session: Session, password: str, writer: Writer) -> Identity:
        """Verify the password and second factor of a session's user, and return the identity.

        Like a login, the attempt is rate-limited and recorded in the event log, and uses up the
        code. Root on a master's machine needs no code here either.

        Raises:
            OperationNotAllowed: the session's user is neither a local account nor in the password
                file, or `password` is a token.
            SessionAuthenticationFailed: the password or the code is wrong.
        """
        name, peer = session.auth_user_name, Remote(address=session.address)
        is_local = session.subject != NULL_SUBJECT or self.accounts.is_in_password_file(name)
        if not is_local or session.valid_until is not None:
            raise OperationNotAllowed(NO_PASSWORD_IN_POOL)
        # The session's login has verified the secret.
        is_root = session.login_method is LoginMethod.MASTER_ROOT
        machine = MachineLogin("", is_service=False) if is_root else None
        identity = await self._authenticate(name, password, peer, writer, machine=machine)
        if identity.subject != session.subject or not (identity.account or identity.is_from_file):
            raise OperationNotAllowed("this is not the password of the session's own user")
        return replace(
            identity, account=writer.pool.subjects.get(identity.subject, identity.account)
        )

    def create_past_session(self, session: Session, position: int) -> SessionRef:
        """Create a copy of a session that shows the pool at a past position of the event log.

        Returns the copy's reference. Like a login, the copy may evict the least recently used
        sessions.

        Raises:
            SessionInvalid: the session has ended. The copy would escape its revocation.
        """
        self.use(session.ref)
        ref = SessionRef(REF_PREFIX + self._new_id())
        past_session = replace(session, ref=ref, uuid=self._new_id(), past_position=position)
        self._evict_for(past_session)
        self._entries[ref] = _SessionEntry(past_session)
        return ref

    async def _authenticate(
        self,
        name: str,
        password: str,
        peer: Remote,
        writer: Writer,
        *,
        machine: MachineLogin | None,
    ) -> Identity:
        """Authenticate a user, and record the success or the failure in the event log.

        Also records the use of a recovery code and the ID of an external user, and replaces an
        outdated password hash. `machine` is the client's verified proof of being root on a master's
        machine, if any.
        """
        try:
            identity = await self.accounts.authenticate(
                name,
                password,
                self._rate_limit_key(peer, writer.pool),
                writer.pool,
                for_session=True,
                is_master_root=machine is not None,
            )
            identity = self._as_actor(identity, machine)
        except SessionAuthenticationFailed as error:
            self._record_refusal(error, name, peer, writer, cause=LOGIN_METHOD)
            raise
        address, via = self._origin_of(peer, writer.pool)
        kind = client_kind(identity.name)
        actor = Actor(kind, identity.name, role=identity.role, address=address)
        self.audit_counts.record_login(
            writer, sev.LoginSucceeded(via=via), actor, cause=LOGIN_METHOD
        )
        if (remaining := identity.recovery_codes_left) is not None:
            used = (
                sev.PasswordFileRecoveryCodeUsed(user=name, remaining=remaining)
                if identity.is_from_file
                else sev.SubjectRecoveryCodeUsed(subject=identity.subject, remaining=remaining)
            )
            await writer.submit(Proposal(lambda _: [used], actor, self._new_id(), LOGIN_METHOD))
        if (user := identity.external) and decide_first_login(writer.pool, user):
            decide = partial(decide_first_login, user=user)
            await writer.submit(Proposal(decide, actor, self._new_id(), LOGIN_METHOD))
        if identity.has_outdated_hash:
            return await self._rehash_password(
                identity, password.removesuffix(identity.code), actor, writer
            )
        return identity

    async def _rehash_password(
        self, identity: Identity, password: str, actor: Actor, writer: Writer
    ) -> Identity:
        """Replace a password hash that has outdated parameters, and return the updated identity.

        If the account has changed meanwhile or the event cannot be written, the identity is
        returned unchanged.
        """
        hashed = await asyncio.to_thread(hash_password, password)

        def decide(pool: Pool) -> list[Event]:
            if pool.subjects.get(identity.subject) != identity.account:
                return []  # The old password must not replace one that was set meanwhile.
            return decide_set_password(pool, identity.subject, hashed, is_same=True)

        with suppress(XenApiError):
            if (
                await writer.submit(Proposal(decide, actor, self._new_id(), LOGIN_METHOD))
                and identity.account
            ):
                return replace(identity, account=with_changes(identity.account, credential=hashed))
        return identity

    @asynccontextmanager
    async def request_session(
        self, credentials: HttpCredentials, method: str, *, peer: Peer, writer: Writer
    ) -> AsyncIterator[Session]:
        """Yield the session for an HTTP request.

        This is the session that the credentials name. For a password, a token or local root, it is
        a temporary session that ends with the block. `method` is the name of the route.

        Raises:
            SessionInvalid, SessionAuthenticationFailed: the credentials are missing or invalid.
            PermissionDenied: the user must enrol a second factor first. This is recorded.
        """
        has_login = credentials.user or credentials.password
        if credentials.session or not (has_login or isinstance(peer, LocalRoot)):
            yield self._use_for_request(credentials.session, method, writer)
            return
        user, password = credentials.user, credentials.password
        ref = await self.login(user, password, method, peer=peer, writer=writer)
        try:
            yield self._use_for_request(ref, method, writer)
        finally:
            self.logout(ref)

    def _use_for_request(self, ref: str, method: str, writer: Writer | None) -> Session:
        """Call `use` for an HTTP request, and record a denial unless `writer` is None."""
        try:
            return self.use(ref)
        except PermissionDenied:
            self._record_denial(actor_of(self._entries[SessionRef(ref)].session), method, writer)
            raise

    def _record_denial(self, actor: Actor, method: str, writer: Writer | None) -> None:
        if writer is not None:
            denial = AccessDenied(method=method, error=PermissionDenied.code)
            self.audit_counts.record(writer, denial, actor, cause=method)

    async def authorize_metrics(
        self, credentials: HttpCredentials, peer: Peer, pool: Pool, *, writer: Writer | None = None
    ) -> None:
        """Check that a request may read /metrics, and record a rejection if there is a `writer`.

        Local root and loopback clients need no credentials, unless the request is cross-site.
        Others need pool-wide read access.

        Raises:
            SessionInvalid, SessionAuthenticationFailed: the credentials are missing or invalid.
            PermissionDenied: the user is another pool's replicator, or can see only some VMs.
        """
        if isinstance(peer, LocalRoot) or (
            is_loopback(client_network(peer.address))
            and not (peer.is_cross_site or peer.is_forwarded)
        ):
            return
        if credentials.password:
            user, password = credentials.user, credentials.password
            try:
                key = self._rate_limit_key(peer, pool)
                found = await self.accounts.authenticate(user, password, key, pool)
                found = self._as_actor(found, None)
            except SessionAuthenticationFailed as error:
                if writer is not None:
                    self._record_refusal(error, user, peer, writer, cause=METRICS_METHOD)
                raise
            address, _ = self._origin_of(peer, pool)
            actor = Actor(ActorKind.USER, found.name, role=found.role, address=address)
            role, grants = found.role, found.grants
        else:
            session = self._use_for_request(credentials.session, METRICS_METHOD, writer)
            actor, role, grants = actor_of(session), session.role, session.grants
        try:
            assert_role(role, Role.READ_ONLY, METRICS_METHOD)
            assert_granted(grants, Role.READ_ONLY, METRICS_METHOD)
        except PermissionDenied:
            self._record_denial(actor, METRICS_METHOD, writer)
            raise

    def on_commit(self, commit: Commit) -> None:
        """End or update the sessions that the committed events affect.

        A change of a subject's password, roles, scope or second factor ends its sessions. The
        session that made the change survives, unless the change deletes its subject, removes its
        role, changes its scope, resets its second factor, or sets whether the account belongs to a
        program. Rehashing the same password ends no session.

        A change of the LDAP directory or of the second factor policy ends the sessions that depend
        on it. A backward clock step adjusts the sessions' times.
        """
        for recorded in commit.events:
            event = recorded.event
            if isinstance(event, sev.SubjectPasswordSet) and event.is_same:
                continue
            if isinstance(event, ClockStepped) and event.by_us < 0:
                self._adjust_for_clock_step(timedelta(microseconds=-event.by_us))
            if isinstance(event, REVOKING_EVENTS):
                self._revoke_subject(
                    event.subject,
                    except_uuid=self._surviving_session(event, recorded.actor.session),
                )
            if isinstance(event, sev.PasswordFileTotpEnrolled):
                self._apply_file_enrolment(event, recorded.actor.session)
            self._apply_login_settings(event)

    def _apply_file_enrolment(self, event: sev.PasswordFileTotpEnrolled, uuid: str) -> None:
        """Update the session with the UUID `uuid`, which has enrolled, and end the user's others."""
        self._revoke(
            lambda session: _uses_file_factor(session, event.user) and session.uuid != uuid
        )
        for entry in self._entries.values():
            if _uses_file_factor(entry.session, event.user):
                entry.session = replace(
                    entry.session,
                    login_method=LoginMethod.OTHER,
                    file_enrolment=event.enrolment,
                    must_enrol_totp=False,
                )

    def _surviving_session(self, event: Event, uuid: str) -> str:
        """Return `uuid` if that session survives its own change of a subject, otherwise "".

        `event` is the change. The session does not survive if the subject is deleted, its scope is
        set, or its new roles lack the session's role.
        """
        if isinstance(event, sev.SubjectRolesSet):
            roles = (x.session.role for x in self._entries.values() if x.session.uuid == uuid)
            return uuid if next(roles, None) in event.roles else ""
        return "" if isinstance(event, sev.SubjectDestroyed | sev.SubjectScopeSet) else uuid

    def _apply_login_settings(self, event: Event) -> None:
        """End or update the sessions affected by a change to second factors or to LDAP."""
        match event:
            case sev.SubjectTotpEnrolled():
                # Only the session that confirmed the enrolment still exists.
                for entry in self._entries.values():
                    if event.subject in entry.session.subjects:
                        entry.session = replace(
                            entry.session, login_method=LoginMethod.OTHER, must_enrol_totp=False
                        )
            case sev.SubjectTotpReset() | sev.SubjectServiceAccountSet():
                self._revoke(lambda session: event.subject in session.subjects)
            case sev.PasswordFileTotpReset():
                self._revoke(lambda session: _uses_file_factor(session, event.user))
            case sev.TotpPolicySet():
                self._revoke(
                    lambda session: (
                        session.login_method is LoginMethod.PASSWORD_ONLY
                        and session.must_enrol_totp != event.is_required
                    )
                )
            case sev.DirectoryConfigured() | sev.DirectoryRemoved():
                self._revoke(lambda session: session.login_method is LoginMethod.DIRECTORY)
            case _:
                pass

    def _adjust_for_clock_step(self, step: timedelta) -> None:
        """Keep sessions from lasting longer because the clock was set back by `step`."""
        now = self._now()
        for entry in self._entries.values():
            session, until = entry.session, entry.session.valid_until
            if session.validation_time > now:
                entry.session = replace(
                    session,
                    validation_time=now,
                    last_active=min(session.last_active, now),
                    valid_until=until and until - step,
                )

    def record_subjects(self, pool: Pool) -> None:
        """Remember the subjects and LDAP settings at step-down, for a later `end_outdated`."""
        self._subjects_at_step_down = subject_digests(pool, pool.subjects)
        self._directory_at_step_down = directory_of(pool)

    def end_outdated(self, pool: Pool) -> None:
        """End the sessions whose subjects or login settings changed under another leader."""
        for subject in changed_subjects(pool, self._subjects_at_step_down):
            self._revoke_subject(subject, except_uuid="")
        self._subjects_at_step_down = {}
        self._revoke(
            lambda x: x.file_enrolment not in {None, file_enrolment(pool, x.auth_user_name)}
        )
        self._apply_login_settings(sev.TotpPolicySet(is_required=is_totp_required(pool)))
        if directory_of(pool) != self._directory_at_step_down:
            self._apply_login_settings(sev.DirectoryRemoved())

    def _revoke_subject(self, subject: SubjectRef, *, except_uuid: str) -> None:
        """Revoke all sessions of a subject, except the one with the UUID `except_uuid`."""
        self._revoke(lambda session: subject in session.subjects and session.uuid != except_uuid)

    def subject_identifiers(self) -> list[str]:
        """Return the names of the logged-in users whose sessions belong to a subject."""
        names = (
            x.session.auth_user_name
            for x in self._entries.values()
            if x.session.subject != NULL_SUBJECT
        )
        return list(dict.fromkeys(names))

    def logout_subject(self, identifier: str) -> None:
        """End all sessions of the subject or external user with this name.

        The revocation listeners are notified, which revokes that user's migration tickets and join
        tokens. Users of the password file are not affected.
        """

        def is_affected(session: Session) -> bool:
            if session.login_method is LoginMethod.DIRECTORY:  # LDAP accepts any spelling.
                return owner_of(session.auth_user_name) == owner_of(identifier)
            return session.subject != NULL_SUBJECT and session.auth_user_name == identifier

        self._revoke(is_affected)

    def _revoke(self, is_affected: Callable[[Session], bool]) -> None:
        """End the affected sessions, and notify the revocation listeners."""
        for ref in [ref for ref, entry in self._entries.items() if is_affected(entry.session)]:
            self.logout(ref)
        for listener in self.revocation_listeners:
            listener(is_affected)

    def _evict_for(self, new_session: Session) -> None:
        """End idle sessions, and those that a new session would put above the limits.

        The least recently used sessions end first. A user who has reached the per-user limit
        displaces only that user's own sessions.
        """
        sessions = (*(entry.session for entry in self._entries.values()), new_session)
        for ref in SESSIONS.surplus((x.ref, x.quota_owner) for x in sessions):
            self.logout(ref)
        oldest = self._now() - IDLE_TIMEOUT
        while self._entries:
            ref, entry = next(iter(self._entries.items()))
            if entry.session.last_active >= oldest:
                break
            self.logout(ref)

    def use(self, ref: str, method: str = "http") -> Session:
        """Validate a session for a call of `method`, mark it as used, and return it.

        Raises:
            SessionInvalid: the session does not exist or has expired.
            PermissionDenied: the user must enrol a second factor first.
        """
        entry = self._entries.get(SessionRef(ref))
        now = self._now()
        if entry is None or entry.session.last_active < now - IDLE_TIMEOUT:
            raise SessionInvalid(ref)
        valid_until = entry.session.valid_until
        if valid_until is not None and now >= valid_until:
            self.logout(entry.session.ref)
            raise SessionInvalid(ref)
        if entry.session.must_enrol_totp and method not in ENROLMENT_CALLS:
            raise PermissionDenied(method, ENROLMENT_REQUIRED, LoginRefusal.ENROLMENT_REQUIRED)
        entry.session = replace(entry.session, last_active=now)
        self._entries.move_to_end(entry.session.ref)
        return entry.session

    @periodic("expiry of sessions", every_s=EXPIRY_CHECK_INTERVAL_S)
    async def end_expired(self) -> None:
        """End the sessions whose API token, LDAP login or OpenID Connect login has expired.

        A console or an NBD export makes no calls, so `use` would never end its session.
        """
        now = self._now()
        for ref, entry in list(self._entries.items()):
            if entry.session.valid_until is not None and now >= entry.session.valid_until:
                self.logout(ref)

    def logout(self, ref: SessionRef) -> None:
        """End a session if it exists. Its long polls fail, and its consoles are closed."""
        entry = self._entries.pop(ref, None)
        if entry is not None:
            entry.ended.set()

    def logout_event(self, ref: SessionRef) -> asyncio.Event:
        """Return an event that is set when the session ends, by logout or for any other reason.

        Raises:
            SessionInvalid: the session has already ended.
        """
        if ref not in self._entries:
            raise SessionInvalid(ref)
        return self._entries[ref].ended

    def event_registration(self, ref: SessionRef) -> EventRegistration | None:
        """Return the session's registration for `event.next`, or None if it has none."""
        return self._entries[ref].registration if ref in self._entries else None

    def set_event_registration(
        self, ref: SessionRef, registration: EventRegistration | None
    ) -> None:
        """Replace a session's registration for `event.next`; raise EventsLost if it has ended."""
        if ref not in self._entries:
            raise EventsLost()
        self._entries[ref].registration = registration

    def get(self, ref: str) -> Session | None:
        """Return a session, or None, without checking its expiry or marking it as used."""
        entry = self._entries.get(SessionRef(ref))
        return entry.session if entry else None


def _uses_file_factor(session: Session, user: str) -> bool:
    """Return whether a session depends on the second factor of this user of the password file."""
    return session.file_enrolment is not None and session.auth_user_name == user


def _assert_unchanged(identity: Identity, pool: Pool) -> None:
    """Reject a login if the account has changed during authentication.

    The change could not revoke this session, because the session did not exist yet.
    """
    is_same_factor = identity.file_enrolment in {None, file_enrolment(pool, identity.name)}
    is_same_account = identity.account in (None, pool.subjects.get(identity.subject))
    if not (is_same_factor and is_same_account):
        raise LoginRefused(identity.name, "the account has just changed: try again")


def _permissions(identity: Identity) -> tuple[str, ...]:
    """Return the value of `session.rbac_permissions`, which is empty for a pool-admin."""
    if identity.grants:
        return granted_permissions(identity.grants, required_roles())
    # As in XenServer, the list is empty for a user who may do everything.
    return () if identity.role is Role.POOL_ADMIN else role_permissions(identity.role)
