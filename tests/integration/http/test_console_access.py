"""Authorization of console access, with a scripted host and simulated messaging."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from typing import Any, cast

import pytest

from pool_master.core.log import events as ev
from pool_master.shell.api.access_audit import AccessAudit
from pool_master.shell.api.dispatch import Api
from pool_master.shell.console import access as console_access
from pool_master.shell.console import host_stream as host_console
from pool_master.shell.console.access import ConsoleAccess
from pool_master.shell.console.http import ConsoleRequest, ConsoleSession
from pool_master.shell.http.peers import LocalRoot, Remote
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Proposal, Writer
from pool_master.shell.sessions.accounts import User
from pool_master.shell.sessions.sessions import Sessions
from shared.limits.quotas import CONSOLES, HOST_CONSOLES
from shared.messaging.topics import Topics
from shared.protocol.codec import decode, encode
from shared.protocol.requests.console import (
    CloseConsole,
    ConsoleBytes,
    ConsoleEnded,
    ConsoleMessage,
    ConsoleResponse,
    OpenConsole,
)
from shared.xenapi.enums import ConsoleProtocol, Role
from shared.xenapi.errors import XenApiError
from tests.support.facts import (
    VM,
    VM_UUID,
    a_pool,
    host_uuid,
    master_elected,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

TOPICS = Topics("console")
PEER = Remote(address="192.0.2.9")
USERS = {
    "vera": User.with_password("vera", "secret", Role.VM_OPERATOR),
    "otto": User.with_password("otto", "secret", Role.VM_OPERATOR),
    "rita": User.with_password("rita", "secret", Role.READ_ONLY),
}


@dataclass
class Stage:
    """A master's console access, the log behind it, and a host that answers from a script."""

    example: Example
    sessions: Sessions
    access: ConsoleAccess
    written: list[tuple[str, ev.Event]] = field(default_factory=list)
    asked: list[ConsoleMessage] = field(default_factory=list)
    changes: ChangeNotifier = field(default_factory=ChangeNotifier)
    answer: Callable[[ConsoleMessage], ConsoleResponse | None] = lambda _: ConsoleBytes()

    async def log_in(self, name: str) -> str:
        return await self.sessions.login(name, "secret", "", peer=PEER, writer=cast("Writer", self))

    @contextlib.asynccontextmanager
    async def opened(self, user: str = "vera", **named: str) -> AsyncIterator[ConsoleSession]:
        session = await self.log_in(user)
        request = ConsoleRequest(**{"ref": VM, "session": session, **named})
        async with self.access.open_console(request, PEER) as opened:
            yield opened

    async def refusal(self, user: str = "vera", **named: str) -> list[str]:
        with pytest.raises(XenApiError) as refused:
            async with self.opened(user, **named):
                pass
        return refused.value.description

    # What console access needs of an Api and a Writer.

    async def require_services(self) -> Any:
        return self

    @property
    def leader(self) -> Any:
        return self

    @property
    def audit(self) -> AccessAudit:
        return AccessAudit(self.sessions.audit_counts)

    @property
    def writer(self) -> Any:
        return self

    @property
    def pool(self) -> Any:
        return self.example.pool

    def enqueue(self, proposal: Proposal) -> asyncio.Future[list[Any]]:
        """Sign-ins are recorded too; this is not about them."""
        return asyncio.Future()

    async def submit(self, proposal: Proposal) -> None:
        events = proposal.decide(self.example.pool)
        self.written += [(proposal.actor.name, event) for event in events]


@contextlib.asynccontextmanager
async def stage(*, has_host: bool = True) -> AsyncIterator[Stage]:
    broker = MemoryBroker(random.Random(1))
    master, host = MemoryBus(broker, "master"), MemoryBus(broker, "host")
    started = vm_started(console_vt100="/dev/pts/7")
    sessions = Sessions(USERS)
    made = Stage(
        given(master_elected(), *a_pool(), vm_created(), started),
        sessions,
        cast("ConsoleAccess", None),
    )
    made.access = ConsoleAccess(cast("Api", made), master, TOPICS)

    async def answer(_subject: str, data: bytes) -> bytes | None:
        request: ConsoleMessage = decode(data, ConsoleMessage)  # type: ignore[arg-type]
        made.asked.append(request)
        said = made.answer(request)
        return None if said is None else encode(said)

    if has_host:
        await host.serve(TOPICS.requests(host_uuid(1)), answer)
    yield made
    await host.close()


async def test_an_open_console_is_in_the_log_under_the_callers_name_and_closed_at_the_end() -> None:
    async with stage() as master:
        (console,) = master.example.vm().consoles
        async with master.opened() as opened:
            assert not opened.session_ended.is_set()
            (asked,) = master.asked
            assert isinstance(asked, OpenConsole)
            assert (asked.vm_uuid, asked.incarnation) == (VM_UUID, 1)
            assert asked.protocol is ConsoleProtocol.VT100
        fact = ev.ConsoleOpened(console=console, vm=VM, protocol=ConsoleProtocol.VT100)
        assert master.written == [("vera", fact)]
        assert master.asked[1:] == [CloseConsole(console=asked.console)]


async def test_a_password_opens_one_console_and_leaves_no_session() -> None:
    async with stage() as master:
        request = ConsoleRequest(ref=VM, user="vera", password="secret")
        async with master.access.open_console(request, PEER):
            assert len(master.sessions) == 1
        assert len(master.sessions) == 0
        with pytest.raises(XenApiError, match="SESSION_AUTHENTICATION_FAILED"):
            async with master.access.open_console(
                ConsoleRequest(ref=VM, user="vera", password="x"), PEER
            ):
                pass
        async with master.access.open_console(ConsoleRequest(ref=VM), LocalRoot()):
            assert master.written[-1][0] == "root"


async def test_a_console_ends_when_its_master_stops_leading() -> None:
    async with stage() as master, master.opened() as opened:
        assert not opened.session_ended.is_set()
        master.changes.end()
        await asyncio.wait_for(opened.session_ended.wait(), 60)


async def test_a_role_that_may_only_read_sees_no_guest() -> None:
    async with stage() as master:
        assert (await master.refusal("rita"))[0] == "RBAC_PERMISSION_DENIED"
        assert (await master.refusal(session="OpaqueRef:x"))[0] == "SESSION_INVALID"
        assert master.asked == []


async def test_a_host_that_is_silent_or_refuses_leaves_nothing_in_the_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with stage() as master:
        with monkeypatch.context() as patch:
            patch.setattr(host_console, "OPEN_TIMEOUT_S", 0.5)
            patch.setattr(host_console, "RESPONSE_TIMEOUT_S", 0.5)
            async with stage(has_host=False) as nobody:
                assert (await nobody.refusal())[0] == "CANNOT_CONTACT_HOST"
            master.answer = lambda _: None
            assert (await master.refusal())[0] == "CANNOT_CONTACT_HOST"
        master.answer = lambda _: ConsoleEnded(code="VM_BAD_POWER_STATE", parameters=("a", "b"))
        assert await master.refusal() == ["VM_BAD_POWER_STATE", "a", "b"]
        assert master.written == []


async def test_a_console_that_ends_or_is_not_answered_is_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(host_console, "RESPONSE_TIMEOUT_S", 0.05)
    async with stage() as master, master.opened() as opened:
        for answer in (lambda _: ConsoleEnded(), lambda _: None):
            master.answer = answer
            assert await opened.console.read() == b""
            with pytest.raises(BrokenPipeError):
                await opened.console.write(b"?")


async def test_the_number_of_consoles_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console_access, "CONSOLES", replace(CONSOLES, per_user_max=1))
    async with stage() as master:
        async with master.opened():
            assert await master.refusal() == [
                "OPERATION_NOT_ALLOWED",
                "too many open consoles: user vera has reached the limit of 1 per user. Close one, or try again later",
            ]
        async with master.opened():
            pass


async def test_one_user_cannot_take_all_consoles_of_a_host() -> None:
    async with stage() as master, contextlib.AsyncExitStack() as stack:
        for _ in range(HOST_CONSOLES.per_user_max):
            await stack.enter_async_context(master.opened())
        assert "on this host: user vera has reached the limit of 32" in (await master.refusal())[1]
        async with master.opened("otto"):
            pass
