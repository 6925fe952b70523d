"""Users, sessions and requests for the API, and a leader that serves them."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

from starlette.requests import Request

from pool_master.core.api.accounts.session import Session
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.shell_calls import ShellCalls
from pool_master.shell.http.calls import Call, Failure, Success
from pool_master.shell.http.peers import Remote
from pool_master.shell.sessions.accounts import User
from pool_master.shell.sessions.sessions import Sessions
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL, SessionRef
from tests.support.facts import a_pool, vm_created
from tests.support.spec import given

PEER = Remote(address="192.0.2.9")
USERS = {
    "rita": User.with_password("rita", "secret", Role.READ_ONLY),
    "root": User.with_password("root", "secret"),
}
SESSION = Session(ref=SessionRef(NULL), uuid="1", role=Role.POOL_ADMIN)
MASTER, ELSEWHERE = "192.0.2.1", "192.0.2.9"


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


def request_from(address: str, session: str = "") -> Request:
    scope = {"type": "http", "method": "PUT", "path": "/import", "headers": []}
    ends = {"client": (address, 1), "server": (MASTER, 443)}
    return Request({**scope, **ends, "query_string": f"session_id={session}".encode()})
