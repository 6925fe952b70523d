"""A write in progress does not make a replica incomplete."""

import json
import random
from itertools import chain, repeat

import pytest

from shared.messaging.stream_replicas import fetch_replica_status
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus


@pytest.mark.parametrize(
    ("lagging", "incomplete"),
    [
        ([["n3"], ["n3"], []], []),
        ([["n2"], ["n3"]], []),
        ([["n3"]], ["n3"]),
        ([["n2", "n3"], ["n3"]], ["n3"]),
    ],
)
async def test_a_replica_is_incomplete_only_if_it_keeps_lagging(
    lagging: list[list[str]], incomplete: list[str]
) -> None:
    """`lagging` has the servers that lag in each response. The last one is repeated."""
    responses = chain(lagging, repeat(lagging[-1]))

    def list_streams(*_: object) -> bytes:
        behind = next(responses)
        replicas = [{"name": name, "current": name not in behind} for name in ("n2", "n3")]
        cluster = {"leader": "n1", "replicas": replicas}
        return json.dumps({"streams": [{"cluster": cluster}]}).encode()

    bus = MemoryBus(MemoryBroker(random.Random(1)), "n1")
    await bus.serve("$JS.API.STREAM.LIST", list_streams)

    status = await fetch_replica_status(bus, timeout_s=30.0)

    assert status == {name: name not in incomplete for name in ("n1", "n2", "n3")}
