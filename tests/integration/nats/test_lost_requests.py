"""Reads of a replicated stream succeed although a failed nats-server swallows requests."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from shared.messaging.jetstream import RESEND_INTERVAL_S, JetStream
from shared.messaging.link import Message
from shared.messaging.topics import Topics
from tests.support.http import eventually
from tests.support.nats import ANSWER_S_MAX, RunningNats, connected, frozen, running_nats
from tests.support.parallel import free_port

pytestmark = pytest.mark.nats

TOPICS: Final = Topics("lost")
# NATS picks one of three replicas at random, so some of these reads go to the frozen one.
READS: Final = 20


@asynccontextmanager
async def running_cluster(folder: Path) -> AsyncIterator[dict[str, RunningNats]]:
    """Run three servers, by name, that never close the route to a frozen server during a test."""
    ports = {name: free_port() for name in ("a", "b", "c")}
    routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in ports.values())
    async with AsyncExitStack() as stack:
        servers = {}
        for name, port in ports.items():
            cluster = f'name: lost, listen: "127.0.0.1:{port}", ping_max: 100, routes: [{routes}]'
            settings = f"server_name: {name}\ncluster {{ {cluster} }}\n"
            servers[name] = await stack.enter_async_context(running_nats(folder / name, settings))
        yield servers


async def test_reads_succeed_while_the_streams_leader_is_frozen(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as servers:
        async with connected(servers["a"]) as bus:
            await bus.ensure_streams(TOPICS, replicas=3)
            await bus.publish(TOPICS.log, b"record")
            info = await JetStream(bus).info(TOPICS.log_stream, timeout_s=ANSWER_S_MAX)
        leader = servers.pop(info["cluster"]["leader"])

        async with connected(servers.popitem()[1]) as bus, frozen(leader.pid):
            # The first request is sent to the frozen leader, and only its successor can respond.
            last, *batches = await asyncio.gather(
                bus.last(TOPICS.log_stream),
                *(bus.read(TOPICS.log_stream, after=1, limit=10) for _ in range(READS)),
            )
            batches += [await bus.read(TOPICS.log_stream, after=1, limit=10) for _ in range(READS)]

    assert last is not None
    assert last.data == b"record"
    assert batches == [[]] * 2 * READS


async def test_a_slow_batch_is_not_requested_again_or_mixed_with_another(tmp_path: Path) -> None:
    async with running_nats(tmp_path) as server, connected(server) as bus:
        inboxes: list[str] = []

        async def record_request(request: Message) -> None:
            inboxes.append(request.reply)

        async def respond(inbox: str, sequence: int) -> None:
            headers = {"Nats-Sequence": str(sequence), "Nats-Subject": "log"}
            await bus.send(inbox, b"record", headers=headers)

        await bus.listen("$JS.API.DIRECT.GET.slow", record_request)
        reading = asyncio.create_task(bus.read("slow", after=0, limit=10))
        await eventually(lambda: len(inboxes) >= 2)

        # The response to the first attempt begins late, and is interleaved with the second.
        await respond(inboxes[0], 1)
        await respond(inboxes[1], 1)
        await bus._flushed()
        await asyncio.sleep(RESEND_INTERVAL_S)
        await bus._flushed()
        attempts = len(inboxes)
        await asyncio.sleep(3 * RESEND_INTERVAL_S)
        await respond(inboxes[0], 2)
        await bus.send(inboxes[0], b"", headers={"Status": "204", "Nats-Last-Sequence": "2"})

        assert [message.sequence for message in await reading] == [1, 2]
        assert len(inboxes) == attempts
