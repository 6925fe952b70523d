"""Handlers for the API methods that configure second factors and the LDAP directory.

A secret is stored before the event that refers to it, and deleted after the event that ends its
use. A crash in between leaves an unused secret, never an account without its secret.

See docs/design/access-control.md#users.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final, get_args

from pool_master.core.api.accounts import totp
from pool_master.core.api.accounts.external_auth import (
    BIND_PASSWORD,
    DisableExternalAuth,
    EnableExternalAuth,
    directory_config,
)
from pool_master.core.api.accounts.session import LoginMethod
from pool_master.core.log import subject_events as sev
from pool_master.core.log.events import Event
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import Caller, LeaderServices
from pool_master.shell.log.writer import Writer
from pool_master.shell.sessions.accounts import Identity
from pool_master.shell.sessions.directory import DirectoryUnavailable, LdapDirectory
from pool_master.shell.sessions.secret_store import SecretStoreUnavailable
from pool_master.shell.sessions.sessions import Sessions
from pool_master.shell.sessions.totp import clock_advice, matching_step, new_secret
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, PoolAuthEnableFailed
from shared.xenapi.refs import SubjectRef

Request = (
    totp.BeginTotpEnrolment
    | totp.ConfirmTotpEnrolment
    | totp.DisableTotp
    | totp.ResetTotp
    | totp.GetPasswordFileTotp
    | totp.ResetPasswordFileTotp
    | totp.SetTotpRequired
    | EnableExternalAuth
    | DisableExternalAuth
)
REQUESTS: Final = get_args(Request)
ENROLMENT_TIMEOUT: Final = timedelta(minutes=15)


@dataclass(frozen=True, slots=True, kw_only=True)
class _PendingEnrolment:
    """A TOTP secret that its user has not confirmed yet. Only the same session can confirm it."""

    user: Identity
    session_uuid: str
    secret: str = field(repr=False)
    expires: datetime

    def decide(self, pool: Pool, enrolment: str) -> list[Event]:
        """Return the events that make the secret with the ID `enrolment` the user's."""
        user = self.user
        if user.account is not None:
            return totp.decide_enrolment(pool, user.account, enrolment)
        return totp.decide_file_enrolment(
            pool, user.name, before=user.enrolment, enrolment=enrolment
        )


class LoginCalls:
    """Executes the calls in REQUESTS, which configure TOTP and the LDAP directory.

    An unconfirmed TOTP enrolment exists only in memory, and each user has at most one.
    """

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions
        self._pending: dict[tuple[SubjectRef, str], _PendingEnrolment] = {}
        self._directory_lock = asyncio.Lock()

    async def execute(self, caller: Caller, request: Request, services: LeaderServices) -> Any:
        """Execute one of REQUESTS, and return its result.

        The result is the new secret for `BeginTotpEnrolment`, the recovery codes for
        `ConfirmTotpEnrolment`, the users for `GetPasswordFileTotp`, and otherwise None.
        """
        match request:
            case totp.BeginTotpEnrolment():
                return await self._begin_enrolment(caller, request.password, services.writer)
            case totp.ConfirmTotpEnrolment():
                return await self._confirm_enrolment(caller, request.code, services.writer)
            case totp.DisableTotp():
                await self._disable_totp(caller, request.password, services.writer)
            case totp.ResetTotp():
                await self._reset_totp(caller, request.self, services.writer)
            case totp.GetPasswordFileTotp():
                record = lookup_record(services.writer.pool.pools, "pool", request.self)
                return {
                    x: x in record.file_enrolments for x in self._sessions.accounts.file_users()
                }
            case totp.ResetPasswordFileTotp():
                lookup_record(services.writer.pool.pools, "pool", request.self)
                await self._reset_file_totp(caller, request.user, services.writer)
            case totp.SetTotpRequired():
                await _set_totp_policy(caller, request, services.writer)
            case EnableExternalAuth():
                await self._enable_directory(caller, request, services.writer)
            case DisableExternalAuth():
                await self._disable_directory(caller, request, services.writer)
        return None

    async def _begin_enrolment(
        self, caller: Caller, password: str, writer: Writer
    ) -> dict[str, str]:
        """Reauthenticate the user, and return a new TOTP secret that awaits confirmation.

        The secret replaces the user's earlier pending one, and expires after ENROLMENT_TIMEOUT.
        """
        user = await self._sessions.reauthenticate(caller.session, password, writer)
        issuer = f"vmpool {writer.pool.record.name_label}".removesuffix(" vmpool").strip()
        secret = await asyncio.to_thread(new_secret, user.name, issuer)
        now = self._sessions.sources.now()
        self._pending = {key: each for key, each in self._pending.items() if each.expires > now}
        self._pending[user.subject, user.name] = _PendingEnrolment(
            user=user,
            session_uuid=caller.session.uuid,
            secret=secret["secret"],
            expires=now + ENROLMENT_TIMEOUT,
        )
        return secret

    async def _confirm_enrolment(self, caller: Caller, code: str, writer: Writer) -> list[str]:
        """Activate the session's pending enrolment with a code, and return the recovery codes.

        The secret of the user's previous enrolment is deleted.

        Raises:
            OperationNotAllowed: the session has no pending enrolment, or it has expired.
            InvalidValue: the code is wrong. The enrolment stays pending.
        """
        key = caller.session.subject, caller.session.auth_user_name
        pending, now = self._pending.get(key), self._sessions.sources.now()
        if pending is None or pending.session_uuid != caller.session.uuid or now >= pending.expires:
            raise OperationNotAllowed("this session has no enrolment in progress: start again")
        step = matching_step(pending.secret, code, now)
        if step is None:
            raise InvalidValue("code", f"the code is wrong. {clock_advice(now)}")
        store = self._sessions.accounts.totp
        del self._pending[key]
        # Not the command's ID, which a client can choose.
        enrolment = self._sessions.sources.new_id()
        codes = await store.add(enrolment, pending.secret, step=step, pool=writer.pool)
        await writer.submit(caller.proposal(lambda pool: pending.decide(pool, enrolment)))
        await store.discard(pending.user.enrolment)
        return codes

    async def _disable_totp(self, caller: Caller, password: str, writer: Writer) -> None:
        """Reauthenticate the caller, and remove the caller's second factor.

        Raises:
            OperationNotAllowed: the pool requires a second factor for this enrolled account.
        """
        account = writer.pool.subjects.get(caller.session.subject)
        must_keep = (
            account.totp_enrolment and not account.is_service_account
            if account
            else totp.file_enrolment(writer.pool, caller.session.auth_user_name)
        )
        if must_keep and writer.pool.record.totp_required:
            raise OperationNotAllowed(
                "this pool requires a second factor: to replace yours, enrol again"
            )
        user = await self._sessions.reauthenticate(caller.session, password, writer)
        if user.is_from_file:
            await self._reset_file_totp(caller, user.name, writer)
        else:
            await self._reset_totp(caller, user.subject, writer)

    async def _reset_totp(self, caller: Caller, ref: SubjectRef, writer: Writer) -> None:
        """Remove a subject's second factor. This works even if the secret store is unavailable."""
        enrolment = lookup_record(writer.pool.subjects, "subject", ref).totp_enrolment
        await writer.submit(caller.proposal(lambda pool: totp.decide_reset(pool, ref)))
        await self._sessions.accounts.totp.discard(enrolment)

    async def _reset_file_totp(self, caller: Caller, user: str, writer: Writer) -> None:
        """Like `_reset_totp`, for a user of the password file; raise InvalidValue for others."""
        if not self._sessions.accounts.is_in_password_file(user):
            raise InvalidValue("user", user)
        enrolment = totp.file_enrolment(writer.pool, user)
        await writer.submit(caller.proposal(lambda pool: totp.decide_file_reset(pool, user)))
        await self._sessions.accounts.totp.discard(enrolment)

    async def _enable_directory(
        self, caller: Caller, request: EnableExternalAuth, writer: Writer
    ) -> None:
        """Test the LDAP settings, store the bind password, and record the configuration.

        The bind passwords of earlier configurations are then deleted.

        Raises:
            PoolAuthEnableFailed: the test has failed.
        """
        record = lookup_record(writer.pool.pools, "pool", request.pool)
        # Each configuration has its own password entry, so a password is only ever sent to the
        # servers for which it was given.
        config = directory_config(request, self._sessions.sources.new_id())
        password = request.config.get(BIND_PASSWORD, "")
        try:
            await LdapDirectory(config, password).check()
        except DirectoryUnavailable as error:
            raise PoolAuthEnableFailed(record.master, str(error)) from error
        async with self._directory_lock:
            if password:
                entry = {config.bind_password_id: password}
                await self._sessions.accounts.bind_passwords.update(lambda x: x.update(entry))
            await writer.submit(caller.proposal(lambda _: [sev.DirectoryConfigured(config=config)]))
            await self._discard_bind_passwords(keep=config.bind_password_id)

    async def _disable_directory(
        self, caller: Caller, request: DisableExternalAuth, writer: Writer
    ) -> None:
        """Remove the pool's LDAP configuration, if any, and delete the stored bind passwords."""
        lookup_record(writer.pool.pools, "pool", request.pool)
        async with self._directory_lock:
            await writer.submit(
                caller.proposal(
                    lambda pool: [sev.DirectoryRemoved()] if pool.record.directory else []
                )
            )
            await self._discard_bind_passwords(keep="")

    async def _discard_bind_passwords(self, *, keep: str) -> None:
        """Delete all LDAP bind passwords except the one with the ID `keep`, if the store responds."""

        def discard(entries: dict[str, str]) -> None:
            for id_ in entries.keys() - {keep}:
                del entries[id_]

        with suppress(SecretStoreUnavailable):  # The next change of the directory deletes them.
            await self._sessions.accounts.bind_passwords.update(discard)


async def _set_totp_policy(caller: Caller, request: totp.SetTotpRequired, writer: Writer) -> None:
    """Record in the event log whether the pool requires a second factor.

    Raises:
        OperationNotAllowed: the requirement is being enabled, but the caller has no second factor.
    """
    if request.value and caller.session.login_method is LoginMethod.PASSWORD_ONLY:
        raise OperationNotAllowed(
            "your own account has no second factor: enrol first, with `vmpool totp enrol`"
        )
    await writer.submit(caller.proposal(lambda pool: totp.decide_policy(pool, request)))
