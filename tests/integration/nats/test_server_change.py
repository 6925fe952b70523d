"""Clients leave a nats-server that responds, but has no route to the leader or the log store."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.lease.loop import has_authority
from shared.messaging import nats_bus
from shared.messaging.bus import BusUnavailable
from shared.messaging.nats_bus import Credentials, NatsBus, NatsKeyValue, connect_in_background
from shared.messaging.topics import Topics
from shared.protocol.codec import encode
from shared.protocol.messages import LeaseRefused
from tests.support.nats import RunningNats, connected, running_nats

pytestmark = pytest.mark.nats

TOPICS: Final = Topics("routes")
TIMEOUT_S: Final = 60.0
DEPOSED, WORKING = (encode(LeaseRefused(term=1, reason=x)) for x in ("no_authority", "not_noted"))


@pytest.fixture(autouse=True)
def _impatient_clients_begin_with_the_first_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nats_bus, "LEASE_PATIENCE_S", 0.05)
    monkeypatch.setattr(nats_bus, "STORE_PATIENCE_S", 0.05)
    monkeypatch.setattr(random, "sample", lambda urls, _: list(urls))


def client_of(*servers: RunningNats) -> AbstractAsyncContextManager[NatsBus]:
    urls = [server.url for server in servers]
    return connect_in_background(urls, name="", credentials=Credentials(), ping_interval_s=60)


async def repeat_until(request: Callable[[], Awaitable[object]], expected: object) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with suppress(BusUnavailable):
                if await request() == expected:
                    return
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("has_deposed_leader", [False, True])
async def test_a_host_finds_the_server_of_the_leader_and_stays(
    tmp_path: Path, has_deposed_leader: bool
) -> None:
    async with (
        running_nats(tmp_path / "a") as isolated,
        running_nats(tmp_path / "b") as healthy,
        connected(isolated) as deposed,
        connected(healthy) as leader,
        client_of(isolated, healthy) as host,
    ):
        await leader.serve("lease", lambda *_: WORKING)
        if has_deposed_leader:
            await deposed.serve("lease", lambda *_: DEPOSED)
        host.lease_checks["lease"] = has_authority
        await repeat_until(lambda: host.request("lease", b"", timeout_s=TIMEOUT_S), WORKING)

        for _ in range(10):
            with pytest.raises(BusUnavailable):
                await host.request("other", b"", timeout_s=TIMEOUT_S)
            # Fixed delay: together, these outlast the patience.
            await asyncio.sleep(0.02)
            assert await host.request("lease", b"", timeout_s=TIMEOUT_S) == WORKING


async def test_a_master_finds_a_server_with_the_log_store(tmp_path: Path) -> None:
    async with (
        running_nats(tmp_path / "a") as isolated,
        running_nats(tmp_path / "b") as healthy,
        connected(healthy) as leader,
        client_of(isolated, healthy) as master,
    ):
        await leader.ensure_streams(TOPICS)
        stored, key = (NatsKeyValue(x, TOPICS.leader_bucket, "leader") for x in (leader, master))
        revision = await stored.put(b"leader", revision=0, timeout_s=TIMEOUT_S)
        await repeat_until(lambda: key.get(timeout_s=0.2), (revision, b"leader"))
