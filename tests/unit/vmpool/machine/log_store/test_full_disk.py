"""A nats-server recovers its streams automatically after its disk was full."""

import asyncio
from pathlib import Path

import pytest

from shared.process.background import in_background
from shared.storage.space_reserve import Space
from tests.support.http import LOOPBACK, eventually
from vmpool.machine.log_store import full_disk
from vmpool.machine.log_store.full_disk import restart_after_full_disk
from vmpool.machine.log_store.system_disk import FILE_DIVISOR
from vmpool.machine.system.services import NATS, SystemdServices


class Restarted(SystemdServices):
    """Notes what is restarted."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def restart(self, unit: str) -> None:
        self.names.append(unit)


async def test_nats_server_is_restarted_once_there_is_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(full_disk, "POLL_INTERVAL_S", 0.0)
    space = Space(size=64 << 30, free=1 << 20)
    monkeypatch.setattr(full_disk, "measure_space", lambda _: space)
    programs, looks, says = Restarted(), 0, b'{"jetstream":true}'

    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal looks
        looks += 1
        writer.write(b"INFO " + says + b" \r\n")
        writer.close()

    async with await asyncio.start_server(greet, LOOPBACK, 0) as server:
        port = server.sockets[0].getsockname()[1]

        async def look() -> None:
            await restart_after_full_disk(LOOPBACK, tmp_path, programs, port=port)

        async with in_background(look):
            await eventually(lambda: looks > 5)
            says, before = b'{"server_id":"x"}', looks
            await eventually(lambda: looks > before + 5)
            assert programs.names == []
            space = space._replace(
                free=space.system_reserve // FILE_DIVISOR
            )  # One file of ballast.
            await eventually(lambda: programs.names)
    assert {*programs.names} == {NATS}
