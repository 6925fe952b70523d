"""Simulates HTTP requests to masters for disk imports and exports.

Sending a body takes time, during which the client can disconnect or the master can die.
"""

import asyncio
from collections.abc import MutableMapping
from dataclasses import dataclass, field
from typing import Any, Final

from starlette.types import ASGIApp

from shared.xenapi.errors import XenApiError
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.port import ConnectionDropped

Message = MutableMapping[str, Any]
DISCONNECT: Final = {"type": "http.disconnect"}
# Longer than a host waits for a master that has died.
RESPONSE_TIMEOUT_S: Final = 100.0


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpRequest:
    """One HTTP request, which is a PUT if it has `parts` and a GET otherwise.

    Attributes:
        parts: The chunks of the request body.
        pause_s: The delay before each chunk of the request and of the response.
        disconnect_at: The number of the chunk, counted from 1, at which the client disconnects. 0
            means never.
        is_chunked: The body has no Content-Length, so the leader writes it over the message bus.
    """

    path: str
    query: str
    parts: tuple[bytes, ...] = ()
    pause_s: float = 0.0
    disconnect_at: int = 0
    is_chunked: bool = False

    @property
    def scope(self) -> Message:
        """The ASGI scope of the request."""
        length = b"%d" % sum(map(len, self.parts))
        end = (b"transfer-encoding", b"chunked") if self.is_chunked else (b"content-length", length)
        return {
            "type": "http",
            "http_version": "1.1",
            "method": "PUT" if self.parts else "GET",
            "path": self.path,
            "query_string": self.query.encode(),
            "headers": [(b"host", b"pool"), *([end] if self.parts else [])],
            "client": None,
        }


@dataclass(slots=True)
class HttpResponse:
    """The part of the response that the client has received."""

    status: int = 0
    body: bytearray = field(default_factory=bytearray)
    is_complete: bool = False


class _Connection:
    """Both ends of the connection for one request."""

    def __init__(self, cluster: Cluster, request: HttpRequest) -> None:
        self.response = HttpResponse()
        self.ended = asyncio.Event()
        self._cluster = cluster
        self._request = request
        self._arriving: asyncio.Queue[Message] = asyncio.Queue()
        self._received = 0

    def close(self) -> None:
        """Close the connection for both the client and the master."""
        self._arriving.put_nowait(DISCONNECT)
        self.ended.set()

    async def send_body(self) -> None:
        """Send the request body, or disconnect at the requested chunk."""
        for number, part in enumerate(self._request.parts, 1):
            await asyncio.sleep(self._request.pause_s)
            if number == self._request.disconnect_at:
                self.close()
                return
            has_more = number < len(self._request.parts)
            self._arriving.put_nowait({"type": "http.request", "body": part, "more_body": has_more})

    async def serve(self, app: ASGIApp) -> None:
        """Run the master's handler for the request, and then close the connection."""
        try:
            await app(self._request.scope, self._arriving.get, self._send)
        except XenApiError:
            pass  # The response has already started, so the server just closes the connection.
        except Exception as error:  # noqa: BLE001 - the simulation reports it
            self._cluster.internal_errors.append(f"{self._request.path}: {error!r}")
        self.close()

    async def _send(self, message: MutableMapping[str, Any]) -> None:
        if message["type"] == "http.response.start":
            self.response.status = message["status"]
            return
        await asyncio.sleep(self._request.pause_s)
        self._received += 1
        self.response.body += message.get("body", b"")
        self.response.is_complete = not message.get("more_body", False)
        if not self._request.parts and self._received == self._request.disconnect_at:
            self.close()


async def send_request(cluster: Cluster, address: str, request: HttpRequest) -> HttpResponse:
    """Send the request to the master at `address`, and return the complete response.

    Raises:
        ConnectionDropped: the master is down or died, the client disconnected, or the response is
            incomplete or timed out.
    """
    node = next((node for node in cluster.masters if node.name == address), None)
    if node is None or not node.is_up or node.process is None:
        raise ConnectionDropped(address)
    process, connection = node.process, _Connection(cluster, request)
    app = node.routes[request.path]
    process.call(lambda: cluster.loop.create_task(connection.serve(app)))
    process.on_death.append(connection.close)
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            await connection.send_body()
            await connection.ended.wait()
    except TimeoutError:
        raise ConnectionDropped(address) from None
    finally:
        process.on_death.remove(connection.close)
        connection.close()
    if not connection.response.is_complete:
        raise ConnectionDropped(address)
    return connection.response
