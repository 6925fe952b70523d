"""A host counts the connections of redirected clients per user."""

import asyncio
import threading
from http.server import BaseHTTPRequestHandler

import httpx

from host_agent.shell.streams.server import StreamServer
from host_agent.shell.streams.stream import Stream, respond
from shared.limits.quotas import HOST_STREAMS, POOL
from shared.tls.contexts import TlsSettings


class StalledStream(Stream):
    """A download whose client does not read until `resumed` is set."""

    def __init__(self, resumed: threading.Event) -> None:
        super().__init__()
        self._resumed = resumed

    def transfer(self, request: BaseHTTPRequestHandler) -> None:
        self._resumed.wait(60)
        respond(request, None)


async def test_stalled_downloads_of_one_user_leave_slots_for_others_and_for_backups() -> None:
    server, resumed, ready = StreamServer(), threading.Event(), threading.Event()
    ready.set()
    stalled = [StalledStream(resumed) for _ in range(HOST_STREAMS.per_user_max)]
    async with (
        server.serve("127.0.0.1", 0, advertised="127.0.0.1", tls=TlsSettings()),
        httpx.AsyncClient(timeout=60) as client,
        asyncio.TaskGroup() as group,
    ):
        for stream in stalled:
            group.create_task(client.get(server.offer(stream, owner="eve")))
        while not all(stream.has_client for stream in stalled):  # noqa: ASYNC110 - set by threads
            await asyncio.sleep(0.01)
        replies = [
            await client.get(server.offer(StalledStream(ready), owner=owner))
            for owner in ("eve", "bob", POOL)
        ]
        resumed.set()
    assert [reply.status_code for reply in replies] == [503, 200, 200]
    assert "user eve has reached the limit of 32 per user" in replies[0].text
