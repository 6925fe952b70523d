"""A session does only what its role allows."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.shell_calls import ShellCalls
from pool_master.shell.http.calls import Call, Failure, Success
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.peers import Remote
from pool_master.shell.sessions.accounts import User
from pool_master.shell.sessions.sessions import Sessions
from shared.xenapi.enums import Role
from shared.xenapi.errors import SessionInvalid
from tests.support.facts import VM, a_pool, vm_created
from tests.support.spec import given

PEER = Remote(address="192.0.2.9")


USERS = {
    "rita": User.with_password("rita", "secret", Role.READ_ONLY),
    "root": User.with_password("root", "secret"),
}


class Leader:
    """An API that leads, on a pool with one VM."""

    def __init__(self) -> None:
        self.sessions = Sessions(USERS)
        self.api = Api(
            self.sessions, ShellCalls(self.sessions, cast("Any", None), cast("Any", None))
        )
        pool = given(*a_pool(1), vm_created()).pool
        self.writer: Any = SimpleNamespace(
            pool=pool, is_open=True, enqueue=lambda _: asyncio.Future()
        )
        services = SimpleNamespace(writer=self.writer, is_current=lambda: True)
        self.api.leader.services = cast("Any", services)

    async def log_in(self, name: str) -> str:
        return await self.sessions.login(name, "secret", "", peer=PEER, writer=self.writer)

    async def call(self, method: str, *parameters: Any) -> Success | Failure:
        return await self.api.call(Call(method=method, parameters=list(parameters)), PEER)


@pytest.mark.parametrize("prefix", ["", "Async."])
async def test_a_read_only_user_changes_nothing(prefix: str) -> None:
    leader = Leader()
    session = await leader.log_in("rita")
    assert await leader.call("VM.get_power_state", session, VM) == Success("Halted")
    refused = await leader.call(f"{prefix}VM.destroy", session, VM)
    assert isinstance(refused, Failure)
    assert refused.description[:2] == ["RBAC_PERMISSION_DENIED", "VM.destroy"]


async def test_no_user_can_get_the_session_of_another() -> None:
    """The log names sessions by UUID, because a session's reference is enough to use it."""
    leader = Leader()
    ritas, roots = await leader.log_in("rita"), await leader.log_in("root")
    uuid = leader.sessions.use(roots).uuid
    refused = await leader.call("session.get_by_uuid", ritas, uuid)
    assert refused == Failure(["UUID_INVALID", "session", uuid])
    assert await leader.call("session.get_by_uuid", roots, uuid) == Success(roots)


async def test_metrics_require_valid_credentials() -> None:
    leader = Leader()
    leader.api.leader.followed_pool = lambda: leader.writer.pool
    token = HttpCredentials(session=await leader.log_in("rita"))
    password = HttpCredentials(user="rita", password="secret")
    for allowed in (token, password):
        await leader.api.authorize_metrics(allowed, PEER)
    await leader.api.authorize_metrics(HttpCredentials(), Remote(address="127.0.0.1"))
    for refused in (HttpCredentials(), HttpCredentials(session="OpaqueRef:x")):
        with pytest.raises(SessionInvalid):
            await leader.api.authorize_metrics(refused, PEER)
