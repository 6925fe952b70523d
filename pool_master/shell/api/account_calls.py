"""Messages about passwords, API tokens and who has sessions.

Hashing takes time and randomness, so it is done here, in a thread; the decisions are in core/api/subject.py.
"""

import asyncio
from typing import Final, get_args

from pool_master.core.api.session import (
    ChangePassword,
    GetAllSubjectIdentifiers,
    LogoutSubjectIdentifier,
)
from pool_master.core.api.subject import (
    CreateToken,
    SetPassword,
    decide_create_token,
    decide_set_password,
)
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import Caller
from pool_master.shell.log.writer import Writer
from pool_master.shell.sessions.credentials import (
    PASSWORD_CHARACTERS_MAX,
    PASSWORD_CHARACTERS_MIN,
    hash_password,
    hash_token,
    new_token,
)
from pool_master.shell.sessions.sessions import Sessions
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.refs import NULL_SUBJECT, SubjectRef, derive

Request = (
    SetPassword | CreateToken | ChangePassword | GetAllSubjectIdentifiers | LogoutSubjectIdentifier
)
REQUESTS: Final = get_args(Request)


async def answer_account_call(
    sessions: Sessions, caller: Caller, request: Request, context: Context, writer: Writer
) -> str | list[str] | None:
    """Return the result of one of REQUESTS."""
    match request:
        case SetPassword():
            await _set_password(caller, request.self, request.password, writer)
        case ChangePassword():
            subject = await _own_subject(sessions, caller, request.old_pwd, writer)
            await _set_password(caller, subject, request.new_pwd, writer)
        case GetAllSubjectIdentifiers():
            return sessions.subject_identifiers()
        case LogoutSubjectIdentifier():
            sessions.logout_subject(request.subject_identifier)
        case CreateToken():
            return await _create_token(caller, request, context, writer)
    return None


async def _set_password(caller: Caller, subject: SubjectRef, password: str, writer: Writer) -> None:
    if not PASSWORD_CHARACTERS_MIN <= len(password) <= PASSWORD_CHARACTERS_MAX:
        raise InvalidValue("password", f"shorter than {PASSWORD_CHARACTERS_MIN} characters")
    hashed = await asyncio.to_thread(hash_password, password)

    def decide(pool: Pool) -> list[Event]:
        return decide_set_password(pool, subject, hashed)

    await writer.submit(caller.proposal(decide))


async def _own_subject(
    sessions: Sessions, caller: Caller, password: str, writer: Writer
) -> SubjectRef:
    """Return the caller's subject, once it has proven to know its password.

    Raises:
        OperationNotAllowed: the caller is no subject, or logged in by an API token.
        SessionAuthenticationFailed: the password is wrong.
    """
    session = caller.session
    if session.subject == NULL_SUBJECT or session.valid_until is not None:
        raise OperationNotAllowed("only users that `subject.create` made have a password here")
    name, address = session.auth_user_name, session.address
    who = await sessions.accounts.identify(name, password, address, writer.pool)
    if who.subject != session.subject:
        raise OperationNotAllowed("this is not the password of the session's own user")
    return who.subject


async def _create_token(
    caller: Caller, request: CreateToken, context: Context, writer: Writer
) -> str:
    token = new_token(derive(context.command_id, "subject"))

    def decide(pool: Pool) -> list[Event]:
        return decide_create_token(pool, request, context, hash_token(token))

    await writer.submit(caller.proposal(decide))
    return token
