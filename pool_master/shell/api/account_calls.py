"""Handlers for the API methods that manage passwords, API tokens and logged-in users.

Password hashing is slow and needs randomness, so it is done here, in a thread. The decisions are in
core/api/accounts/subject.py.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final, get_args

from pool_master.core.api.accounts.session import (
    ChangePassword,
    GetAllSubjectIdentifiers,
    LogoutSubjectIdentifier,
)
from pool_master.core.api.accounts.subject import (
    CreateConsumer,
    CreateToken,
    CreateUser,
    SetPassword,
    created_subject,
    decide_create_consumer,
    decide_create_token,
    decide_create_user,
    decide_set_password,
)
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import Caller, LeaderServices
from pool_master.shell.log.writer import Writer
from pool_master.shell.sessions.credentials import (
    CONSUMER_SECRET_FILE,
    consumer_token,
    consumer_user,
    hash_password,
    hash_token,
    new_token,
)
from pool_master.shell.sessions.password_strength import validate_new_password
from pool_master.shell.sessions.sessions import NO_PASSWORD_IN_POOL, Sessions
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import NULL_SUBJECT, SubjectRef, derive

Request = (
    SetPassword
    | CreateUser
    | CreateToken
    | ChangePassword
    | GetAllSubjectIdentifiers
    | LogoutSubjectIdentifier
)
REQUESTS: Final = get_args(Request)


async def handle_account_call(
    sessions: Sessions, caller: Caller, request: Request, context: Context, writer: Writer
) -> str | list[str] | None:
    """Execute a password, API token or subject logout call (one of REQUESTS).

    Returns:
        The new subject for `CreateUser`, the new token for `CreateToken`, the names of the
        logged-in subjects for `GetAllSubjectIdentifiers`, and otherwise None.

    Raises:
        InvalidValue: the new password is too short, too long or too weak.
        SessionAuthenticationFailed: `ChangePassword` has a wrong old password or one-time code.
    """
    match request:
        case SetPassword():
            subject = lookup_record(writer.pool.subjects, "subject", request.self)
            _assert_not_in_password_file(sessions, subject.config.subject_identifier)
            await validate_new_password(request.password, subject.config.subject_identifier)
            await _set_password(caller, request.self, request.password, writer)
        case ChangePassword():
            with sessions.password_changes.slot(caller.session.quota_owner):
                # Validate before reauthenticating, so that a weak password does not use up a
                # one-time code.
                await validate_new_password(request.new_pwd, caller.session.auth_user_name)
                if caller.session.subject == NULL_SUBJECT:
                    raise OperationNotAllowed(NO_PASSWORD_IN_POOL)
                user = await sessions.reauthenticate(caller.session, request.old_pwd, writer)
                await _set_password(caller, user.subject, request.new_pwd, writer)
        case GetAllSubjectIdentifiers():
            return sessions.subject_identifiers()
        case LogoutSubjectIdentifier():
            sessions.logout_subject(request.subject_identifier)
        case CreateUser():
            _assert_not_in_password_file(sessions, request.subject_identifier)
            return await _create_user(caller, request, context, writer)
        case CreateToken():
            return await _create_token(caller, request, context, writer)
    return None


def _assert_not_in_password_file(sessions: Sessions, name: str) -> None:
    """Refuse a password in the pool that would leave the one in the file in force."""
    if sessions.accounts.is_in_password_file(name):
        raise OperationNotAllowed(
            f"{name} is a user of the masters' password file: change its password in that file on "
            "each master, or choose another name"
        )


async def _set_password(caller: Caller, subject: SubjectRef, password: str, writer: Writer) -> None:
    """Hash the password in a thread, and record the hash in the event log."""
    hashed = await asyncio.to_thread(hash_password, password)

    def decide(pool: Pool) -> list[Event]:
        return decide_set_password(pool, subject, hashed)

    await writer.submit(caller.proposal(decide))


async def _create_user(
    caller: Caller, request: CreateUser, context: Context, writer: Writer
) -> SubjectRef:
    await validate_new_password(request.password, request.subject_identifier)
    hashed = await asyncio.to_thread(hash_password, request.password)
    await writer.submit(caller.proposal(lambda x: decide_create_user(x, request, context, hashed)))
    return created_subject(context)


async def _create_token(
    caller: Caller, request: CreateToken, context: Context, writer: Writer
) -> str:
    """Create an API token, record its hash in the event log, and return the token."""
    token = new_token(derive(context.command_id, "subject"))

    def decide(pool: Pool) -> list[Event]:
        return decide_create_token(pool, request, context, hash_token(token))

    await writer.submit(caller.proposal(decide))
    return token


async def create_consumer(
    secret_file: Path | None, caller: Caller, request: CreateConsumer, services: LeaderServices
) -> dict[str, str]:
    """Create an event consumer, record its token's hash in the event log, and return its login.

    Raises:
        OperationNotAllowed: the master has no consumer secret, or the pool has too many consumers.
    """
    secret = ""
    with suppress(OSError):
        secret = secret_file.read_text().strip() if secret_file else ""  # noqa: ASYNC240 - a small local file
    if not secret:
        raise OperationNotAllowed(
            f"this master cannot read the file {CONSUMER_SECRET_FILE}, which vmpool-machine writes. "
            "If you manage the nats-servers yourself, add the consumer's account to nats.conf, and "
            "create a read-only API token"
        )
    context = caller.context(services.now)
    uuid = derive(context.command_id, "subject")
    token = consumer_token(uuid, secret)

    def decide(pool: Pool) -> list[Event]:
        return decide_create_consumer(pool, request, context, hash_token(token))

    await services.writer.submit(caller.proposal(decide))
    return {"token": token, "nats_user": consumer_user(uuid)}
