"""A nats-server recovers its streams automatically after its disk was full."""

import asyncio

import pytest

from shared.process.background import in_background
from tests.support.http import LOOPBACK, eventually
from vmpool.machine.log_store import full_disk
from vmpool.machine.log_store.full_disk import DiskState, LocalServer, restart_after_full_disk
from vmpool.machine.system.services import NATS, SystemdServices


class Restarted(SystemdServices):
    """Notes what is restarted."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def restart(self, unit: str) -> None:
        self.names.append(unit)


@pytest.mark.parametrize("broken", [b'{"server_id":"x"}', b'{"server_id":"y","jetstream":true}'])
async def test_nats_server_is_restarted_once_there_is_free_space(
    monkeypatch: pytest.MonkeyPatch, broken: bytes
) -> None:
    monkeypatch.setattr(full_disk, "POLL_INTERVAL_S", 0.0)
    disk = DiskState(has_space=False, ballast_files=0)
    programs, looks, says = Restarted(), 0, b'{"jetstream":true}'

    async def has_failed_write(server_id: str) -> bool:
        return server_id == "y"

    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal looks
        looks += 1
        writer.write(b"INFO " + says + b" \r\n")
        writer.close()

    async with await asyncio.start_server(greet, LOOPBACK, 0) as server:
        port = server.sockets[0].getsockname()[1]

        async def look() -> None:
            await restart_after_full_disk(
                [LocalServer(NATS, LOOPBACK, port)],
                programs,
                read_disk=lambda: disk,
                has_failed_write=has_failed_write,
            )

        async with in_background(look):
            await eventually(lambda: looks > 5)
            says, before = broken, looks
            await eventually(lambda: looks > before + 5)
            assert programs.names == []
            disk = disk._replace(has_space=True)
            await eventually(lambda: programs.names)
    assert {*programs.names} == {NATS}


@pytest.mark.parametrize(
    ("states", "restarts"),
    [
        ([(True, 7), (True, 8)], 0),
        ([(True, 0), (False, 0), (False, 0), (True, 0)], 1),
        ([(True, 8), (True, 7)], 1),
    ],
    ids=["ballast grows", "seen full", "ballast was released"],
)
async def test_the_server_of_the_only_replica_is_restarted_once_after_a_full_disk(
    monkeypatch: pytest.MonkeyPatch, states: list[tuple[bool, int]], restarts: int
) -> None:
    monkeypatch.setattr(full_disk, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(full_disk, "read_greeting", lambda *_: {"jetstream": True})
    programs, polls = Restarted(), 0
    servers = [LocalServer(NATS, "", 0, has_only_replica=True), LocalServer("arbiter", "", 0)]

    def read_disk() -> DiskState:
        nonlocal polls
        polls += 1
        return DiskState(*states[min(polls, len(states)) - 1])

    async def has_failed_write(_: str) -> bool:
        return False

    async with in_background(
        lambda: restart_after_full_disk(
            servers, programs, read_disk=read_disk, has_failed_write=has_failed_write
        )
    ):
        await eventually(lambda: polls > 10)
    assert programs.names == [NATS] * restarts
