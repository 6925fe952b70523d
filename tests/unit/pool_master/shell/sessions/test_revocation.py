"""No credential and no call in progress outlives the access of its user."""

import asyncio
from collections.abc import Iterable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest

from pool_master.core.api.classes import method_table
from pool_master.core.log import subject_events as sev
from pool_master.core.schema.datamodel import Kind, MethodKind
from pool_master.core.storage.transfers import DiskTransfer, decide_export
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.join_tokens import JoinTokens
from pool_master.shell.log.writer import Proposal
from pool_master.shell.sessions import accounts, credentials
from pool_master.shell.sessions.external_users import ExternalUser
from pool_master.shell.transfers.access import TransferAccess
from shared.protocol.codec import datetime_to_us
from shared.xenapi.enums import Role
from shared.xenapi.errors import SessionInvalid
from shared.xenapi.refs import SubjectRef, VdiRef, role_ref
from tests.support.logins import PEER, LoginPool
from tests.unit.pool_master.shell.api.callers import request_from
from tests.unit.pool_master.shell.sessions.subjects import OLD_HASH, TOKEN, UUID, subject

PASSWORD: Final = "correct horse"
ANNA: Final = SubjectRef("OpaqueRef:anna")
ADMIN: Final = (Role.POOL_ADMIN,)
REVOCATIONS: Final[dict[str, tuple[Any, ...]]] = {
    "subject.destroy": (ANNA,),
    "subject.remove_from_roles": (ANNA, role_ref(Role.POOL_ADMIN)),
    "subject.set_password": (ANNA, "battery staple"),
    "session.logout_subject_identifier": ("anna",),
}


@pytest.fixture
async def pool(monkeypatch: pytest.MonkeyPatch) -> LoginPool:
    """A pool with the pool-admin anna. A join token is the description of its creator."""

    async def new(_self: JoinTokens, _masters: Iterable[str], creator: str = "") -> str:
        return creator

    monkeypatch.setattr(JoinTokens, "create", new)
    monkeypatch.setattr(accounts, "FAILURE_DELAY_S", 0.0)
    monkeypatch.setattr(credentials, "COST_LOG2", 4)
    monkeypatch.setattr(credentials, "_CURRENT_PREFIX", "$scrypt$ln=4,r=8,p=5$")
    return await LoginPool(subject("anna", credential=OLD_HASH, roles=ADMIN)).start_leader()


def record(pool: LoginPool, event: Any) -> None:
    pool.enqueue(Proposal(lambda _: [event], pool.log[0].actor, "id", ""))


async def is_revoked(pool: LoginPool, token: str) -> bool:
    return bool(await pool.call("pool.is_join_token_revoked", pool.root, token))


@pytest.mark.parametrize("method", REVOCATIONS)
async def test_a_join_token_is_revoked_with_its_creator(pool: LoginPool, method: str) -> None:
    session = await pool.log_in("anna", PASSWORD)
    token = await pool.call("pool.create_join_token", session)
    await pool.call("session.logout", session)
    assert not await is_revoked(pool, token)
    await pool.call(method, pool.root, *REVOCATIONS[method])
    assert await is_revoked(pool, token)
    assert await pool.call("pool.create_join_token", pool.root) == ""


@pytest.mark.parametrize(
    "event", [sev.SubjectDestroyed(subject=ANNA), sev.TotpPolicySet(is_required=True)]
)
async def test_a_later_leader_also_revokes_a_join_token(pool: LoginPool, event: Any) -> None:
    token = await pool.call("pool.create_join_token", await pool.log_in("anna", PASSWORD))
    await pool.start_leader()
    assert not await is_revoked(pool, token)
    record(pool, event)
    assert await is_revoked(pool, token)


@pytest.mark.parametrize(
    "event",
    [sev.PasswordFileTotpEnrolled(user="root", enrolment="1"), sev.TotpPolicySet(is_required=True)],
)
async def test_a_join_token_for_only_the_password_of_root_ends_with_a_second_factor(
    pool: LoginPool, event: Any
) -> None:
    token = await pool.call("pool.create_join_token", await pool.log_in("root", "secret"))
    await pool.start_leader()
    assert not await is_revoked(pool, token)
    record(pool, event)
    assert await is_revoked(pool, token)


async def test_a_join_token_expires_with_the_api_token_of_its_creator(pool: LoginPool) -> None:
    end = pool.now + timedelta(minutes=1)
    secret = {"credential": credentials.hash_token(TOKEN), "valid_until_us": datetime_to_us(end)}
    record(pool, subject("ci", uuid=UUID, roles=ADMIN, is_token=True, **secret))
    token = await pool.call("pool.create_join_token", await pool.log_in("", TOKEN))
    assert not await is_revoked(pool, token)
    pool.now = end
    assert await is_revoked(await pool.start_leader(), token)


@pytest.mark.parametrize("method", ["subject.destroy", "subject.remove_from_roles"])
async def test_a_session_ends_when_it_removes_its_own_access(pool: LoginPool, method: str) -> None:
    session = await pool.log_in("anna", PASSWORD)
    await pool.call("subject.add_to_roles", session, ANNA, role_ref(Role.READ_ONLY))
    await pool.call(method, session, *REVOCATIONS[method])
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", session)


async def test_a_password_change_in_progress_does_not_undo_a_reset(
    pool: LoginPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    session, reauthenticate = await pool.log_in("anna", PASSWORD), pool.sessions.reauthenticate

    async def overtaken(*arguments: Any) -> Any:
        account = await reauthenticate(*arguments)
        record(pool, sev.SubjectPasswordSet(subject=ANNA, credential="reset"))
        return account

    monkeypatch.setattr(pool.sessions, "reauthenticate", overtaken)
    await pool.refusal("session.change_password", session, PASSWORD, "battery staple")
    assert pool.pool.subjects[ANNA].credential == "reset"


async def test_a_login_that_replaces_an_outdated_hash_does_not_undo_a_reset(
    pool: LoginPool,
) -> None:
    login = asyncio.ensure_future(pool.refused_login("anna", PASSWORD))
    await asyncio.sleep(0)  # The password is being hashed.
    record(pool, sev.SubjectPasswordSet(subject=ANNA, credential="reset"))
    await login
    assert pool.pool.subjects[ANNA].credential == "reset"


async def test_a_forced_logout_covers_every_spelling_of_a_directory_user() -> None:
    async def authenticate(name: str, _password: str) -> ExternalUser:
        return ExternalUser(name=name, groups=("staff",))

    directory = cast("Any", SimpleNamespace(authenticate=authenticate))
    pool = await LoginPool(subject("staff"), directory=directory).start_leader()
    session = await pool.log_in("BERT ", PASSWORD)
    await pool.call("session.logout_subject_identifier", pool.root, "bert")
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", session)


async def test_a_revoked_session_cannot_create_a_session_for_the_past(pool: LoginPool) -> None:
    session = pool.sessions.use(await pool.log_in("anna", PASSWORD))
    record(pool, sev.SubjectDestroyed(subject=ANNA))
    with pytest.raises(SessionInvalid):
        pool.sessions.create_past_session(session, 1)


async def test_a_former_leader_accepts_no_session_for_metrics(pool: LoginPool) -> None:
    given = HttpCredentials(session=await pool.log_in("anna", PASSWORD))
    await pool.api.authorize_metrics(given, PEER)
    pool.api.leader.services = None
    with pytest.raises(SessionInvalid):
        await pool.api.authorize_metrics(given, PEER)


async def test_an_open_request_of_a_removed_user_begins_no_transfer(pool: LoginPool) -> None:
    access = TransferAccess(pool.api, cast("Any", None), cast("Any", None))
    request = request_from(PEER.address, await pool.log_in("anna", PASSWORD))
    async with access.authorize(request, "http/get_export") as caller:
        record(pool, sev.SubjectDestroyed(subject=ANNA))
        with pytest.raises(SessionInvalid):
            async with caller.transfer(decide_export, DiskTransfer(vdi=VdiRef("OpaqueRef:disk"))):
                pass


def test_every_message_that_can_return_a_credential_has_been_reviewed() -> None:
    """A credential is never in the log, so the shell returns it, and not as the result of a task.

    Revoke a new one by `Sessions.revocation_listeners`, and add it to the table in security.md.
    """
    found = {
        name
        for name, (model, message) in method_table().items()
        if message.kind is MethodKind.SHELL
        and not message.has_async
        and message.returns.kind is not Kind.VOID
        and model.name != "event"
        and not name.startswith("session.get_")
    }
    revoked = {"session.login_with_password", "session.create_historical", "VDI.get_nbd_info"}
    revoked |= {"host.migrate_receive", "pool.create_join_token"}
    revoked |= {"session.begin_totp_enrolment", "session.confirm_totp_enrolment"}
    independent = {"subject.create_token", "pool.get_backup_secrets", "pool.get_site_account"}
    independent |= {"subject.create_consumer", "pool.get_proxy_credentials"}
    reports = {
        "host.get_findings",
        "pool.get_findings",
        "host.get_package_status",
        "host.get_service_log",
        "pool.get_last_failover",
        "subject.create_user",
    }
    assert found == {*revoked, *independent, *reports, "VTPM.get_contents", "VM.get_console_log"}
