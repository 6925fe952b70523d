"""Handlers for the API methods that manage passwords, API tokens and logged-in users.

Password hashing is slow and needs randomness, so it is done here, in a thread. The decisions are in
core/api/accounts/subject.py.
"""

import asyncio
from typing import Final, get_args

from pool_master.core.api.accounts.session import (
    ChangePassword,
    GetAllSubjectIdentifiers,
    LogoutSubjectIdentifier,
)
from pool_master.core.api.accounts.subject import (
    CreateConsumer,
    CreateToken,
    SetPassword,
    decide_create_consumer,
    decide_create_token,
    decide_set_password,
)
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import Caller, LeaderServices
from pool_master.shell.log.writer import Writer
from pool_master.shell.sessions.credentials import (
    consumer_token,
    consumer_user,
    hash_password,
    hash_token,
    new_token,
)
from pool_master.shell.sessions.machine_secret import read_machine_secret
from pool_master.shell.sessions.password_strength import validate_new_password
from pool_master.shell.sessions.sessions import Sessions
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import SubjectRef, derive

Request = (
    SetPassword | CreateToken | ChangePassword | GetAllSubjectIdentifiers | LogoutSubjectIdentifier
)
REQUESTS: Final = get_args(Request)


async def handle_account_call(
    sessions: Sessions, caller: Caller, request: Request, context: Context, writer: Writer
) -> str | list[str] | None:
    """Execute a password, API token or subject logout call (one of REQUESTS).

    Returns:
        The new token for `CreateToken`, the names of the logged-in subjects for
        `GetAllSubjectIdentifiers`, and otherwise None.

    Raises:
        InvalidValue: the new password is too short, too long or too weak.
        SessionAuthenticationFailed: `ChangePassword` has a wrong old password or one-time code.
    """
    match request:
        case SetPassword():
            subject = lookup_record(writer.pool.subjects, "subject", request.self)
            await validate_new_password(request.password, subject.config.subject_identifier)
            await _set_password(caller, request.self, request.password, writer)
        case ChangePassword():
            with sessions.password_changes.slot(caller.session.quota_owner):
                # Validate before reauthenticating, so that a weak password does not use up a
                # one-time code.
                await validate_new_password(request.new_pwd, caller.session.auth_user_name)
                subject = await sessions.reauthenticate(caller.session, request.old_pwd, writer)
                await _set_password(caller, subject.ref, request.new_pwd, writer)
        case GetAllSubjectIdentifiers():
            return sessions.subject_identifiers()
        case LogoutSubjectIdentifier():
            sessions.logout_subject(request.subject_identifier)
        case CreateToken():
            return await _create_token(caller, request, context, writer)
    return None


async def _set_password(caller: Caller, subject: SubjectRef, password: str, writer: Writer) -> None:
    """Hash the password in a thread, and record the hash in the event log."""
    hashed = await asyncio.to_thread(hash_password, password)

    def decide(pool: Pool) -> list[Event]:
        return decide_set_password(pool, subject, hashed)

    await writer.submit(caller.proposal(decide))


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
    sessions: Sessions, caller: Caller, request: CreateConsumer, services: LeaderServices
) -> dict[str, str]:
    """Create an event consumer, record its token's hash in the event log, and return its login.

    Raises:
        OperationNotAllowed: the master has no machine secret, or the pool has too many consumers.
    """
    secret = read_machine_secret(sessions.machine_secret_file).decode()
    if not secret:
        raise OperationNotAllowed(
            "this master has no machine secret, so vmpool does not manage its nats-servers: add "
            "the consumer's account to nats.conf, and create a read-only API token"
        )
    context = caller.context(services.now)
    uuid = derive(context.command_id, "subject")
    token = consumer_token(uuid, secret)

    def decide(pool: Pool) -> list[Event]:
        return decide_create_consumer(pool, request, context, hash_token(token))

    await services.writer.submit(caller.proposal(decide))
    return {"token": token, "nats_user": consumer_user(uuid)}
