"""Attacks on a nats-server with a stolen login."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from shared.messaging.nats_bus import Credentials
from shared.messaging.nkeys import Nkey
from shared.messaging.topics import Topics
from tests.support.nats import plain_client

POOL = "lab"
TOPICS = Topics(POOL)


def attacks(
    own: str, victim: str, topics: Topics = TOPICS
) -> Iterator[tuple[str, bytes, str, dict[str, str]]]:
    """Return messages that would have the server write where the sender may not: subject, data, reply, headers."""
    targets = [topics.log, topics.commands(victim), topics.reports(victim)]
    events = topics.event_stream
    asked = [
        f"$JS.API.STREAM.INFO.{events}",
        f"$JS.API.DIRECT.GET.{events}",
        f"$JS.API.DIRECT.GET.{events}.{topics.event('vm', '1', 'add')}",
        topics.reports(own),
        topics.lease(own),
    ]
    for target in targets:
        yield target, b"foreign", "", {}
        for subject in asked:
            yield subject, b"{}", target, {}
            yield subject, b'{"seq":1}', target, {}
            yield subject, b"{}", "", {"Nats-Trace-Dest": target}
    # A consumer that pushes what it finds to a subject of its maker's choice, and beats there with
    # empty messages.
    for target in (*targets, f"$JS.API.STREAM.DELETE.{topics.log_stream}"):
        name, subject = f"host-{own}", topics.all_events
        config: dict[str, object] = {"name": name, "deliver_subject": target}
        config |= {"filter_subject": subject, "idle_heartbeat": 100_000_000}
        config |= {"ack_policy": "none", "max_ack_pending": 1}
        request = json.dumps({"stream_name": events, "config": config}).encode()
        yield f"$JS.API.CONSUMER.CREATE.{events}.{name}.{subject}", request, "answers", {}


async def attempt(url: str, who: Credentials, subject: str, data: bytes, **options: Any) -> None:
    """Publish on a new connection, which the server may close because of this message."""
    async with intruder(url, who) as client:
        closed = asyncio.Event()

        async def on_closed() -> None:
            closed.set()

        client._closed_cb = client._disconnected_cb = on_closed
        await client.publish(subject, data, **options)
        waits = [asyncio.create_task(each) for each in (closed.wait(), client.flush(60))]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)


@asynccontextmanager
async def intruder(url: str, who: Credentials, *, tries: int = 60) -> AsyncIterator[Any]:
    async def refused(_: Exception) -> None:
        """Refusals are what is hoped for."""

    async with plain_client() as client:
        signature = None
        if who.nkey_seed_file:
            key = Nkey.from_seed(Path(who.nkey_seed_file).read_text())  # noqa: ASYNC240
            client._public_nkey, signature = key.public, lambda nonce: key.sign(nonce.encode())
        await client.connect(
            url,
            user=who.user or None,
            password=who.password or None,
            signature_cb=signature,
            error_cb=refused,
            tls=who.tls,
            max_reconnect_attempts=tries,
        )
        yield client
