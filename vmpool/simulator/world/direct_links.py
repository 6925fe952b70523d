"""Simulates the connections on which hosts transfer disk content without the leader."""

import asyncio
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from host_agent.shell.streams.server import StreamServer
from host_agent.shell.streams.stream import ExportStream, ImportStream, Stream
from host_agent.shell.transfers.disks import DiskTransfers
from host_agent.shell.transfers.transfer import Content
from shared.limits.quotas import POOL
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX, IDLE_TIMEOUT_S
from shared.xenapi.errors import VdiIoError, XenApiError
from vmpool.simulator.world.processes import Process

SCHEME: Final = "memory://"
POLL_INTERVAL_S: Final = 0.5
CHUNK_DELAY_S: Final = 0.01
# A placeholder socket that marks a stream as connected. Closing it has no effect.
CONNECTION: Final = socket.socket()
CONNECTION.close()


@dataclass(slots=True)
class DirectLinks:
    """The state of all direct connections between hosts.

    Attributes:
        reaches: Returns whether the first host can reach the second.
        is_used: Whether direct connections are used. If not, the leader relays all content.
        chunk_delay_s: The time that each chunk takes.
        resets: The number of active faults that reset connections.
    """

    reaches: Callable[[str, str], bool]
    is_used: bool
    chunk_delay_s: float = CHUNK_DELAY_S
    resets: int = 0
    servers: dict[str, MemoryStreamServer] = field(default_factory=dict)


class MemoryStreamServer(StreamServer):
    """The in-memory stream server of one agent, which dies with the agent's process."""

    def __init__(self, links: DirectLinks, process: Process, transfers: DiskTransfers) -> None:
        super().__init__()
        self.url = SCHEME + process.name
        self._links = links
        self._process = process
        self._transfers = transfers
        self._tickets = count(1)
        links.servers[process.name] = self

    def offer(self, stream: Stream, alias_target: str = "", *, owner: str = POOL) -> str:
        """Register a stream, and return a URL for it that is the same in every run of a seed."""
        del alias_target, owner
        ticket = str(next(self._tickets))
        self._offered[ticket] = stream
        return f"{self.url}/{ticket}"

    def content_of(self, stream: Stream) -> Content | None:
        """Return the content that the stream transfers, or None if the transfer has ended."""
        found = (x.content for x in self._transfers._open.values() if x.stream is stream)
        return next(found, None)

    def fetch(self, stream: ImportStream, url: str, address: str = "") -> None:
        """Start to download the content for an import from `url`, in the background.

        `address` has no effect, because simulated hosts have only one link.
        """
        self._process.spawn(self._fetch(stream, url))

    async def _fetch(self, stream: ImportStream, url: str) -> None:
        name, _, ticket = url.removeprefix(SCHEME).partition("/")
        peer = self._links.servers[name]
        sending = peer.take(ticket) if await self._wait_for_peer(peer) else None
        if not isinstance(sending, ExportStream):
            stream.on_end(VdiIoError(f"{name} responded with 404"), False)
            return
        for each in (sending, stream):
            each._sockets.append(CONNECTION)
        problem, is_moved = None, False
        try:
            is_moved = await self._transfer(peer, sending, stream)
        except (OSError, XenApiError) as error:
            problem = error
        if not peer._process.is_dead:
            sending.on_end(problem, is_moved)
        # The stream ends only when the result of the export is in the event log.
        while is_moved and not sending.result.done():
            await asyncio.sleep(POLL_INTERVAL_S)
            is_moved = await self._wait_for_peer(peer)
        stream.on_end(problem, is_moved and sending.result.result() is None)

    async def _transfer(
        self, peer: MemoryStreamServer, sending: ExportStream, stream: ImportStream
    ) -> bool:
        """Transfer all chunks, and return True when they have arrived.

        The result is False if the connection breaks, or if either side ends the transfer.
        """
        for offset in range(0, sending.layout.size, CHUNK_BYTES_MAX):
            await asyncio.sleep(self._links.chunk_delay_s)
            source, target = peer.content_of(sending), self.content_of(stream)
            if not await self._wait_for_peer(peer) or source is None or target is None:
                return False
            length = min(CHUNK_BYTES_MAX, sending.layout.size - offset)
            await target.write(offset, await source.read(offset, length))
            stream.transferred_bytes = sending.transferred_bytes = offset + length
        return True

    async def _wait_for_peer(self, peer: MemoryStreamServer) -> bool:
        """Wait until the peer is reachable. Return False on a reset, its death or a timeout."""
        hosts = self._process.name, peer._process.name
        for _ in range(round(IDLE_TIMEOUT_S / POLL_INTERVAL_S)):
            if peer._process.is_dead or self._links.resets:
                return False
            both = self._links.reaches(*hosts) and self._links.reaches(*reversed(hosts))
            if both and not peer._process.is_stopped:
                return True
            await asyncio.sleep(POLL_INTERVAL_S)
        return False
