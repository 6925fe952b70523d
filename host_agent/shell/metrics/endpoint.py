"""Serves the agent's Prometheus metrics to local clients, and rejects requests by web pages."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Final

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest

from shared.network.listener import ClientConnection, ConnectionLimits, LimitedListener
from shared.network.local_requests import may_come_from_web_page

# No client authenticates, so every connection ends after `auth_timeout_s`.
CONNECTION_LIMITS: Final = ConnectionLimits(total_max=32, per_network_max=32, auth_timeout_s=30.0)
_REFUSAL: Final = (
    b"The metrics are not served to web pages. Use the address 127.0.0.1 in the URL.\n"
)


@asynccontextmanager
async def serving_metrics(registry: CollectorRegistry, port: int) -> AsyncIterator[int]:
    """Serve the metrics on 127.0.0.1 while the block runs, and yield the port.

    Raises:
        OSError: the port is in use.
    """
    serve = partial(_serve, registry)
    async with LimitedListener("metrics", CONNECTION_LIMITS).serving(
        "127.0.0.1", port, serve
    ) as bound:
        yield bound


async def _serve(registry: CollectorRegistry, client: ClientConnection) -> None:
    reader, writer = await client.open_streams(None)
    with closing(writer):
        try:
            request = await reader.readuntil(b"\r\n\r\n")
        except asyncio.LimitOverrunError:
            return
        fields = (line.partition(":") for line in request.decode("latin-1").split("\r\n")[1:])
        headers = {name.lower(): value.strip() for name, _, value in fields}
        if may_come_from_web_page(headers, is_encrypted=False):
            status, content_type, body = "403 Forbidden", "text/plain", _REFUSAL
        else:
            status, content_type, body = "200 OK", CONTENT_TYPE_LATEST, generate_latest(registry)
        head = (
            f"HTTP/1.0 {status}\r\nContent-Type: {content_type}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        )
        writer.write(head.encode() + body)
        await writer.drain()
