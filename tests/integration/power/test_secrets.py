"""The secret store and the event log of a single nats-server survive a power cut."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import pytest

from pool_master.shell.log.stream import JetStreamLog
from pool_master.shell.sessions.secret_store import SecretMap
from shared.messaging.nats_bus import NatsKeyValue
from shared.messaging.topics import Topics
from tests.integration.power.cuts import capture_metadata
from tests.support.linux.power import PluggedDisk
from tests.support.nats import RunningNats, connected, frozen, running_nats

TOPICS: Final = Topics("pool")
# Each update replaces the stored value. Large values make the server compact and delete its files.
UPDATES: Final = 120
PADDING: Final = "x" * 100_000


@asynccontextmanager
async def serving(
    disk: PluggedDisk,
) -> AsyncIterator[tuple[RunningNats, SecretMap[str], JetStreamLog]]:
    async with running_nats(disk.mount_point) as server, connected(server) as bus:
        await bus.ensure_streams(TOPICS, 1)
        key = NatsKeyValue(bus, TOPICS.leader_bucket, "secrets")
        yield server, SecretMap(key, str), JetStreamLog(bus, TOPICS)


def set_password(number: int, entries: dict[str, str]) -> None:
    entries.update(password=str(number), padding=PADDING)


@pytest.mark.nightly
@pytest.mark.nats
async def test_acknowledged_secrets_and_records_survive(disk: PluggedDisk) -> None:
    cuts = []
    async with serving(disk) as (server, secrets, log):
        for number in range(UPDATES):
            await log.append(b"%d" % number, expected_position=number)
            await secrets.update(partial(set_password, number))
            if number % 17 == 0:
                async with frozen(server.pid):
                    cuts += [(disk.capture(), number), (capture_metadata(disk), number)]

    for image, last in cuts:
        disk.restart(image)
        async with serving(disk) as (_, secrets, log):
            assert (await secrets.read()).get("password") == str(last)
            records = await log.read(after=0, limit=UPDATES)
            assert [each.data for each in records] == [b"%d" % x for x in range(last + 1)]
