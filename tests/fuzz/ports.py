"""Fuzz targets for a host's open ports: disk contents, snapshots and peer queries."""

import asyncio
import random
import struct
import threading
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Any, Final

import structlog

from host_agent.core.control.lease import PeerRequest, PeerResponse
from host_agent.shell.lease.peers import TcpPeers
from host_agent.shell.streams.server import StreamServer
from host_agent.shell.transfers.nbd_server import NbdServer
from shared.images.options import ImageOptions
from shared.protocol.codec import encode
from shared.tls.contexts import TlsSettings
from tests.fuzz.inputs import damaged, text, value_of
from tests.fuzz.wires import HEADERS
from tests.support.http import TIMEOUT_S

OPTIONS: Final = (*range(12), 2**31)
PLAIN: Final = TlsSettings()


async def has_no_lease(_: PeerRequest) -> PeerResponse:
    return PeerResponse(host="host", has_lease=False)


async def no_image() -> ImageOptions:
    return ImageOptions(options={})


class AskedHost:
    """A host's servers, to which each input is a connection of its own."""

    def __init__(self) -> None:
        self.defects: list[str] = []
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(lambda _, context: self.defects.append(str(context)))
        self._stack = AsyncExitStack()
        self._ports = self._loop.run_until_complete(self._start())

    async def _start(self) -> dict[str, int]:
        streams, peers = (
            StreamServer(),
            TcpPeers(listen_host="127.0.0.1", port=0, advertised_host="127.0.0.1"),
        )
        await self._stack.enter_async_context(
            streams.serve("127.0.0.1", 0, advertised="127.0.0.1", tls=PLAIN)
        )
        await self._stack.enter_async_context(peers.serve(has_no_lease))
        self._nbd = NbdServer(listen="127.0.0.1", port=0, tls=PLAIN.server_context)
        self._stack.callback(self._nbd.close)
        port, _ = await self._nbd.export(no_image, "session")
        urls = {"stream": streams.url, "peers": peers.address}
        return {name: int(url.rpartition(":")[2]) for name, url in urls.items()} | {"nbd": port}

    def send_anything(self, chance: random.Random) -> None:
        """Send arbitrary data to a port.

        The connection must end, and the server must keep running.
        """
        name = chance.choice(("stream", "peers", "nbd"))
        data = getattr(self, f"_for_{name}")(chance)
        if chance.random() < 0.4:
            data = damaged(chance, data)
        self._loop.run_until_complete(self._send(self._ports[name], data))
        assert not self.defects, f"{name}: {data[:2_000]!r}\n{self.defects[0]}"

    def _for_stream(self, chance: random.Random) -> bytes:
        method, path = chance.choice(("GET", "PUT", "HEAD", "x")), text(chance)[:3_000]
        lines = [f"{method} /{path} HTTP/1.1", *chance.choices(HEADERS, k=chance.randrange(4))]
        return "\r\n".join(lines).encode("latin-1", "replace") + b"\r\n\r\n"

    def _for_peers(self, chance: random.Random) -> bytes:
        question = encode(value_of(chance, PeerRequest))[:4_000]
        return len(question).to_bytes(4, "big") + question

    def _for_nbd(self, chance: random.Random) -> bytes:
        said = struct.pack(">I", chance.choice((0, 3)))
        for _ in range(chance.randrange(5)):
            data = text(chance).encode()[:8_000]
            said += struct.pack(">8sII", b"IHAVEOPT", chance.choice(OPTIONS), len(data)) + data
        return said

    async def _send(self, port: int, data: bytes) -> None:
        self._nbd.renew(("session",))  # as masters do, for as long as it is needed
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with suppress(ConnectionError):
            writer.write(data)
            writer.write_eof()
            async with asyncio.timeout(TIMEOUT_S):
                while await reader.read(1 << 16):
                    pass
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()

    def close(self) -> None:
        """Stop the servers."""
        self._loop.run_until_complete(self._stack.aclose())
        self._loop.close()


@contextmanager
def asked_host() -> Iterator[AskedHost]:
    """Run the servers for the block; what ends a thread or a task of theirs is a defect."""
    asked = AskedHost()

    def note(ended: Any) -> None:
        asked.defects.append(f"{ended.exc_type} {ended.exc_value}")

    def note_logged(_logger: Any, _method: str, entry: Any) -> Any:
        if entry["event"] == "internal_error":
            asked.defects.append(repr(entry["exc_info"]))
        raise structlog.DropEvent

    before, threading.excepthook = threading.excepthook, note
    processors = structlog.get_config()["processors"]
    structlog.configure(processors=[note_logged])
    try:
        yield asked
    finally:
        threading.excepthook = before
        structlog.configure(processors=processors)
        asked.close()
