"""A failed nats-server swallows requests: reads succeed anyway, and its routes are soon closed."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from shared.messaging.bus import BusUnavailable
from shared.messaging.jetstream import RESEND_INTERVAL_S, JetStream
from shared.messaging.link import Message
from shared.messaging.nats_bus import NatsBus, NatsKeyValue
from shared.messaging.topics import Topics
from tests.support.http import eventually
from tests.support.nats import RESPONSE_TIMEOUT_S, RunningNats, connected, frozen, running_nats
from tests.support.parallel import free_port
from vmpool.machine.config.nats_config import MASTER, SERVER, ServerSettings, nats_config

pytestmark = pytest.mark.nats

TOPICS: Final = Topics("lost")
# NATS picks one of three replicas at random, so some of these reads go to the frozen one.
READS: Final = 40
# With its default settings, nats-server keeps an unresponsive route for at least 60 s.
ROUTE_CLOSED_TIMEOUT_S: Final = 45.0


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
            info = await JetStream(bus).info(TOPICS.log_stream, timeout_s=RESPONSE_TIMEOUT_S)
        leader = servers.pop(info["cluster"]["leader"])

        async with connected(servers.popitem()[1]) as bus, frozen(leader.pid):
            # The first request is sent to the frozen leader, and only its successor can respond.
            reads = (bus.read(TOPICS.log_stream, after=1, limit=10) for _ in range(READS))
            last, batches = await asyncio.gather(
                bus.last(TOPICS.log_stream), asyncio.gather(*reads)
            )

    assert last is not None
    assert last.data == b"record"
    assert batches == [[]] * READS


async def test_a_lost_read_of_a_key_is_sent_again_except_in_the_election(tmp_path: Path) -> None:
    """`vmpool pool restore` reads the leader key just after it has created the bucket."""
    bucket = TOPICS.leader_bucket
    async with running_cluster(tmp_path) as servers:
        async with connected(servers["a"]) as bus:
            await bus.ensure_streams(TOPICS, replicas=3)
            info = await JetStream(bus).info(f"KV_{bucket}", timeout_s=RESPONSE_TIMEOUT_S)
        leader = servers.pop(info["cluster"]["leader"])

        async with connected(servers.popitem()[1]) as bus, frozen(leader.pid):
            polled = NatsKeyValue(bus, bucket, "leader", resends_reads=False)
            poll = asyncio.create_task(polled.get(timeout_s=2 * RESPONSE_TIMEOUT_S))
            key = NatsKeyValue(bus, bucket, "leader")

            assert await key.get(timeout_s=RESPONSE_TIMEOUT_S) is None

            assert poll.cancel(), "the poll has not noticed the outage"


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
        await bus._flush()
        # Fixed delay: a request that is already due may still be sent.
        await asyncio.sleep(RESEND_INTERVAL_S)
        await bus._flush()
        attempts = len(inboxes)
        # Fixed delay: a further request would be sent in this time.
        await asyncio.sleep(3 * RESEND_INTERVAL_S)
        await respond(inboxes[0], 2)
        await bus.send(inboxes[0], b"", headers={"Status": "204", "Nats-Last-Sequence": "2"})

        assert [message.sequence for message in await reading] == [1, 2]
        assert len(inboxes) == attempts


async def test_an_installed_server_closes_an_unresponsive_route(tmp_path: Path) -> None:
    """A route that stays open resumes only when TCP retransmits, long after an outage has ended."""
    addresses, port = ("127.0.0.1", "127.0.0.2"), free_port()

    def settings(address: str) -> str:
        seat = ServerSettings(name=address.replace(".", "-"), listen=address, cluster_port=port)
        logins = {user: ["secret"] for user in (MASTER, SERVER)}
        config = nats_config("lost", seat, addresses, {}, logins)
        cluster = config[config.index("\ncluster {") : config.index("\naccounts {")]
        return f"server_name: n{seat.name}{cluster}"

    async with (
        running_nats(tmp_path / "near", settings(addresses[0])) as near,
        running_nats(tmp_path / "far", settings(addresses[1])) as far,
        connected(near) as client,
        connected(far) as service,
    ):
        await service.serve("echo", lambda _, data: data)
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            await wait_for_outcome(client, "echo", "response")

        async with frozen(far.pid), asyncio.timeout(ROUTE_CLOSED_TIMEOUT_S):
            await wait_for_outcome(client, "echo", "no responders on echo")


async def wait_for_outcome(bus: NatsBus, subject: str, expected: str) -> None:
    """Send requests until one fails with the message `expected`, or succeeds if that is "response"."""
    while True:
        outcome = "response"
        try:
            await bus.request(subject, b"", timeout_s=1.0)
        except BusUnavailable as error:
            outcome = str(error)
        if outcome == expected:
            return
        await asyncio.sleep(0.1)
