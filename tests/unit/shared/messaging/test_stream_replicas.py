"""A write in progress does not make a replica incomplete."""

import asyncio
import json
import random
from itertools import chain, repeat

import pytest

from shared.messaging.stream_replicas import fetch_replica_status
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus
from vmpool.simulator.world.virtual_time import virtual

LIST_STREAMS = "$JS.API.STREAM.LIST"


def stream_list(lagging: list[str]) -> bytes:
    replicas = [{"name": name, "current": name not in lagging} for name in ("n2", "n3")]
    return json.dumps({"streams": [{"cluster": {"leader": "n1", "replicas": replicas}}]}).encode()


@pytest.mark.parametrize(
    ("lagging", "incomplete"),
    [
        ([["n3"], ["n3"], []], []),
        ([["n2"], ["n3"]], []),
        ([["n3"]], ["n3"]),
        ([["n2", "n3"], ["n3"]], ["n3"]),
    ],
)
@virtual
async def test_a_replica_is_incomplete_only_if_it_keeps_lagging(
    lagging: list[list[str]], incomplete: list[str]
) -> None:
    """`lagging` has the servers that lag in each response. The last one is repeated."""
    responses = chain(lagging, repeat(lagging[-1]))
    bus = MemoryBus(MemoryBroker(random.Random(1)), "n1")
    await bus.serve(LIST_STREAMS, lambda *_: stream_list(next(responses)))

    status = await fetch_replica_status(bus, timeout_s=30.0)

    assert status == {name: name not in incomplete for name in ("n1", "n2", "n3")}


@pytest.mark.parametrize("recheck", [None, b"{}"], ids=["no response", "invalid response"])
@virtual
async def test_a_failed_recheck_leaves_the_first_result(recheck: bytes | None) -> None:
    """A master that shuts down has only a few seconds to find out whether to pause HA."""
    responses = chain([stream_list(["n3"])], repeat(recheck))
    bus = MemoryBus(MemoryBroker(random.Random(1)), "n1")
    await bus.serve(LIST_STREAMS, lambda *_: next(responses))

    async with asyncio.timeout(1.0):
        status = await fetch_replica_status(bus, timeout_s=30.0)

    assert status == {"n1": True, "n2": True, "n3": False}
