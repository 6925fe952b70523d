"""Metrics from a host are limited in amount, and unexpected data is dropped."""

import random

import pytest

from pool_master.shell.hosts.queries import HostQueries
from shared.messaging.topics import Topics
from shared.protocol.codec import encode
from shared.protocol.requests.metrics import Column, MetricRows, ReadMetrics, Row
from shared.xenapi.errors import CannotContactHost
from tests.support.facts import HOST, a_pool, host_uuid
from tests.support.spec import given
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

CPU = (Column("", "cpu"),)


async def read(*answers: MetricRows) -> MetricRows:
    """Read the measurements of a host that answers so, and then again as at last."""
    left, topics, broker = list(answers), Topics("pool"), MemoryBroker(random.Random(0))

    async def answer(_subject: str, _data: bytes) -> bytes:
        return encode(left.pop(0) if len(left) > 1 else left[0])

    await MemoryBus(broker, "host").serve(topics.requests(host_uuid(1)), answer)
    hosts = HostQueries(MemoryBus(broker, "master"), topics)
    return await hosts.read_metrics(given(*a_pool(1)).pool.hosts[HOST], ReadMetrics())


async def test_paginated_metrics_are_merged() -> None:
    first = MetricRows(columns=CPU, rows=(Row(5, (0.1,)),), has_more=True)
    found = await read(first, MetricRows(columns=CPU, rows=(Row(10, (0.2,)),)))
    assert [row.at_s for row in found.rows] == [5, 10]


@pytest.mark.parametrize(
    "said",
    [
        MetricRows(columns=CPU, rows=(Row(5, (0.1,)),), has_more=True),
        MetricRows(has_more=True),
        MetricRows(columns=CPU, rows=(Row(5, ()),)),
    ],
    ids=["without end", "nothing, again and again", "rows without values"],
)
async def test_a_stolen_key_cannot_fill_the_leader_s_memory(said: MetricRows) -> None:
    with pytest.raises(CannotContactHost):
        await read(said)
