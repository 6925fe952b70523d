"""The leader counts sessions, calls and transfers per user, and reserves slots for its own jobs."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any, cast

import pytest

from pool_master.shell.http.calls import Failure, Success
from pool_master.shell.http.peers import peer_of
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.sessions import sessions
from pool_master.shell.transfers.access import TransferAccess
from shared.limits.quotas import EVENT_WAITS, POOL, SESSIONS, TRANSFERS, ServerBusy
from tests.unit.pool_master.shell.api.callers import ELSEWHERE, MASTER, USERS, Leader, request_from


async def log_in(leader: Leader, name: str, address: str) -> str:
    peer = peer_of(request_from(address).scope)
    return await leader.sessions.login(name, "secret", "", peer=peer, writer=leader.writer)


async def test_only_the_administrator_on_the_leaders_machine_counts_as_the_pool() -> None:
    leader = Leader()
    for name in USERS:
        for address in (MASTER, "127.0.0.1", ELSEWHERE):
            owner = leader.api.quota_owner(await log_in(leader, name, address))
            assert owner == (POOL if name == "root" and address != ELSEWHERE else name)


async def test_idle_uploads_of_one_user_do_not_stop_backups() -> None:
    leader = Leader()
    access = TransferAccess(leader.api, cast("Any", None), cast("Any", None))
    async with AsyncExitStack() as stack:

        async def begin_transfer(address: str) -> None:
            request = request_from(address, await log_in(leader, "root", address))
            await stack.enter_async_context(access.authorize(request, "http/put_import"))

        for number in range(TRANSFERS.per_user_max):
            await begin_transfer(f"198.51.100.{number}")
        with pytest.raises(ServerBusy, match="limit of 32 per user"):
            await begin_transfer(ELSEWHERE)
        for _ in range(TRANSFERS.reserved):
            await begin_transfer(MASTER)
    assert len(access.slots) == len(leader.api.call_slots) == 0


async def test_event_waits_of_one_user_block_no_other_call() -> None:
    leader = Leader()
    services: Any = leader.api.leader.services
    services.changes = ChangeNotifier()
    rita, root = await leader.log_in("rita"), await leader.log_in("root")
    first = await leader.call("event.from", rita, ["task"], "", 0.0)
    assert isinstance(first, Success)
    wait = (["task"], cast("Any", first.value)["token"], 60.0)
    async with asyncio.TaskGroup() as group:
        for _ in range(EVENT_WAITS.per_user_max):
            group.create_task(leader.call("event.from", rita, *wait))
        await asyncio.sleep(0)
        refused = await leader.call("event.from", rita, ["task"], "", 0.0)
        assert isinstance(await leader.call("event.from", root, ["task"], "", 0.0), Success)
        assert isinstance(await leader.call("VM.get_all", rita), Success)
        await leader.call("session.logout", rita)
    assert isinstance(refused, Failure)
    assert "limit of 1000 per user" in refused.description[1]


async def test_logins_do_not_evict_the_sessions_of_other_users(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sessions, "SESSIONS", replace(SESSIONS, total_max=6, reserved=1))
    leader = Leader()
    kept = [await log_in(leader, "root", MASTER), await leader.log_in("rita")]
    for _ in range(10):
        await log_in(leader, "root", ELSEWHERE)
    assert len(leader.sessions) == 6
    assert all(map(leader.api.is_session, kept))
