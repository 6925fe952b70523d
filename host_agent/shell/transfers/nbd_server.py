"""Serves snapshots to backup software over NBD, so that the data bypasses the master.

An export's name is its only credential. Names are therefore random and are never listed. They are
accepted only over TLS, unless the server is configured to accept plain connections.

This module implements only the NBD handshake, up to the option that names the export. It then
proxies the connection to a dedicated qemu-nbd process. An export expires unless a master renews it,
which the master does while the requesting session exists.
"""

import asyncio
import secrets
import ssl
import struct
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Final

import structlog

from shared.images.nbd import BUFFER_BYTES, retry_during_merges, serve_image
from shared.images.options import ImageOptions
from shared.limits.quotas import NBD_CONNECTIONS, NBD_EXPORTS, POOL, SlotPool
from shared.network.listener import ClientConnection, ConnectionLimits, LimitedListener
from shared.protocol.requests.nbd import EXPORT_TTL_S
from shared.xenapi.errors import XenApiError

CONNECTIONS_MAX: Final = 16  # per export
# The time within which a client must name its export.
NEGOTIATION_TIMEOUT_S: Final = 30.0
# Including connections that have not named their export yet.
_ALL_CONNECTIONS_MAX: Final = NBD_CONNECTIONS.total_max + 128
CONNECTION_LIMITS: Final = ConnectionLimits(
    total_max=_ALL_CONNECTIONS_MAX,
    per_network_max=_ALL_CONNECTIONS_MAX,
    auth_timeout_s=NEGOTIATION_TIMEOUT_S,
)
OPTION_BYTES_MAX: Final = 8_192
OPTIONS_MAX: Final = 32

_GREETING: Final = struct.Struct(">8s8sH")
_OPTION: Final = struct.Struct(">8sII")
_REPLY: Final = struct.Struct(">QIII")
_LENGTH: Final = struct.Struct(">I")
_MAGIC, _OPTION_MAGIC, _REPLY_MAGIC = b"NBDMAGIC", b"IHAVEOPT", 0x0003E889045565A9
_FLAGS: Final = 3  # fixed newstyle, without padding
_EXPORT_NAME, _ABORT, _LIST, _STARTTLS, _INFO, _GO, _STRUCTURED, _LIST_META, _SET_META = (
    *(1, 2, 3, 5, 6, 7, 8, 9, 10),
)
_OPTIONS_WITH_NAME: Final = (_INFO, _GO, _LIST_META, _SET_META)
_ACK: Final = 1
_UNSUPPORTED, _FORBIDDEN, _TLS_REQUIRED, _UNKNOWN = (2**31 + number for number in (1, 2, 5, 6))

# Resolves a disk's current chain. Its images may be merged and deleted while it is exported.
FindImage = Callable[[], Awaitable[ImageOptions]]
# Makes the disk's images accessible for the duration of one connection.
ActivateImage = Callable[[], AbstractAsyncContextManager[None]]

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Export:
    """An exported snapshot. `writers` are its clients' connections, and times are loop times."""

    name: str
    find: FindImage
    layers: tuple[str, ...]
    session: str
    expires_at: float
    owner: str
    # From this time on, the export may be evicted while it has no connection.
    evictable_at: float
    activate: ActivateImage
    writers: list[asyncio.StreamWriter] = field(default_factory=list)


@dataclass(slots=True)
class _Connection:
    """The state of a client's connection during the NBD handshake."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    flags: bytes = b""
    is_structured: bool = False

    def reply(self, option: int, kind: int) -> None:
        self.writer.write(_REPLY.pack(_REPLY_MAGIC, option, kind, 0))


class NbdServer:
    """The NBD server of one host. It listens only while there are exports.

    A `port` of 0 selects any free port. `tls` returns the server's TLS context, or None.
    """

    def __init__(
        self,
        *,
        listen: str,
        port: int,
        tls: Callable[[], ssl.SSLContext | None],
        accepts_plain: bool = False,
    ) -> None:
        self._listen, self._port, self._tls = listen, port, tls
        self._accepts_plain = accepts_plain
        self._exports: dict[str, _Export] = {}
        self._connections = SlotPool(NBD_CONNECTIONS)
        self._listener = LimitedListener("snapshots by NBD", CONNECTION_LIMITS)
        self._open_port = 0
        self._expiry_timer: asyncio.TimerHandle | None = None

    async def export(
        self,
        find: FindImage,
        session: str,
        *,
        layers: tuple[str, ...] = (),
        owner: str = POOL,
        activate: ActivateImage = nullcontext,
    ) -> tuple[int, str]:
        """Create an export for an API session, and return the TCP port and the export's name.

        The export expires after EXPORT_TTL_S, unless its session is renewed. `find` resolves the
        image for each connection, and `layers` are the image's backing files. At the quota limit,
        the user's oldest idle export is evicted first, if there is one. The first export makes the
        server listen.

        Raises:
            ServerBusy: The owner's quota is exhausted.
            OSError: The port is in use. No export is created.
        """
        self._enforce_quota(owner)
        is_first = not self._open_port
        if is_first:
            self._open_port = self._listener.listen(self._listen, self._port, self._accept)
        name = secrets.token_hex(32)
        now = asyncio.get_running_loop().time()
        self._exports[name] = _Export(
            name, find, layers, session, now + EXPORT_TTL_S, owner, now + EXPORT_TTL_S, activate
        )
        if is_first:
            self.expire_exports()
        return self._open_port, name

    def _enforce_quota(self, owner: str) -> None:
        """Ensure that the owner may have another export, or raise ServerBusy.

        XenAPI has no call that ends an export, so at the limit, a user's oldest idle export is
        evicted. The pool's own exports are never evicted.

        An export is idle if it has no connection, and has either had one or is older than
        EXPORT_TTL_S.
        """
        owned = [export for export in self._exports.values() if export.owner == owner]
        error = NBD_EXPORTS.refusal(owner, held=len(owned), total=len(self._exports))
        if error is None:
            return
        now = asyncio.get_running_loop().time()
        idle = next((x for x in owned if not x.writers and x.evictable_at <= now), None)
        if idle is None or owner == POOL:
            raise error
        del self._exports[idle.name]

    def renew(self, sessions: tuple[str, ...]) -> None:
        """Extend the exports of these sessions until EXPORT_TTL_S from now."""
        now = asyncio.get_running_loop().time()
        for export in self._exports.values():
            if export.session in sessions:
                export.expires_at = now + EXPORT_TTL_S

    def close(self) -> None:
        """Remove all exports, close their connections, and stop listening."""
        for export in self._exports.values():
            for writer in export.writers:
                writer.close()
        self._exports.clear()
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._listener.close()
        self._open_port = 0

    def expire_exports(self) -> None:
        """Remove the expired exports, then schedule the next check, or close if none remain.

        The connections of expired exports are closed.
        """
        loop = asyncio.get_running_loop()
        for export in [each for each in self._exports.values() if each.expires_at <= loop.time()]:
            del self._exports[export.name]
            for writer in export.writers:
                writer.close()
        if self._exports:
            self._expiry_timer = loop.call_later(EXPORT_TTL_S / 4, self.expire_exports)
        else:
            self.close()

    async def _accept(self, connection: ClientConnection) -> None:
        client = _Connection(*await connection.open_streams(None, limit=BUFFER_BYTES))
        try:
            if (chosen := await self._negotiate(client)) is not None:
                with self._connections.slot(chosen[0].owner):
                    connection.mark_authenticated()
                    async with chosen[0].activate():
                        await _serve(client, *chosen)
        except XenApiError as error:
            log.info("nbd.connection_ended", why=str(error))
        finally:
            client.writer.close()

    async def _negotiate(self, client: _Connection) -> tuple[_Export, bytes] | None:
        """Handle NBD options until one names a valid export.

        Returns the export and the raw bytes of that option, or None if the connection must be
        closed. An export that already has CONNECTIONS_MAX connections is treated as unknown. The
        connection is upgraded to TLS if the client requests that.

        The method sends the greeting first. Without TLS, exports are refused unless `accepts_plain`
        is set, and listing them is always refused. A request for structured replies is recorded in
        `client`. The result is None after an abort, a malformed option, a refused
        NBD_OPT_EXPORT_NAME or OPTIONS_MAX options.
        """
        tls = self._tls()
        is_allowed = self._accepts_plain
        client.writer.write(_GREETING.pack(_MAGIC, _OPTION_MAGIC, _FLAGS))
        client.flags = await client.reader.readexactly(_LENGTH.size)
        for _ in range(OPTIONS_MAX):
            head = await client.reader.readexactly(_OPTION.size)
            magic, option, length = _OPTION.unpack(head)
            if magic != _OPTION_MAGIC or length > OPTION_BYTES_MAX:
                return None
            data = await client.reader.readexactly(length)
            if option == _STARTTLS and tls is not None:
                client.reply(option, _ACK)
                await client.writer.drain()
                await client.writer.start_tls(tls)
                tls, is_allowed, client.is_structured = None, True, False
            elif option == _ABORT:
                client.reply(option, _ACK)
                return None
            elif not is_allowed and option != _EXPORT_NAME:
                client.reply(option, _TLS_REQUIRED)
            elif option == _EXPORT_NAME or option in _OPTIONS_WITH_NAME:
                export = self._exports.get(_export_name(option, data)) if is_allowed else None
                if export is not None and len(export.writers) < CONNECTIONS_MAX:
                    return export, head + data
                if option == _EXPORT_NAME:  # This option has no error reply.
                    return None
                client.reply(option, _UNKNOWN)
            elif option == _STRUCTURED:
                client.is_structured = True
                client.reply(option, _ACK)
            else:
                client.reply(option, _FORBIDDEN if option == _LIST else _UNSUPPORTED)
        return None


def _export_name(option: int, data: bytes) -> str:
    if option != _EXPORT_NAME:
        length = int.from_bytes(data[: _LENGTH.size], "big")
        data = data[_LENGTH.size :][:length]
    return data.decode(errors="replace")


async def _serve(client: _Connection, export: _Export, option: bytes) -> None:
    """Proxy the client to a new qemu-nbd, replaying the option that named the export.

    Once this connection has ended, the export may be evicted as soon as it is idle.
    """
    export.writers.append(client.writer)
    export.evictable_at = 0.0
    try:
        async with AsyncExitStack() as stack:
            reader, writer = await retry_during_merges(
                export.layers, lambda: _start_qemu_nbd(stack, export)
            )
            stack.callback(writer.close)
            writer.write(client.flags)
            if client.is_structured:
                writer.write(_OPTION.pack(_OPTION_MAGIC, _STRUCTURED, 0))
                await reader.readexactly(_REPLY.size)
            writer.write(option)
            async with asyncio.TaskGroup() as both:
                both.create_task(_forward(client.reader, writer))
                both.create_task(_forward(reader, client.writer))
    finally:
        export.writers.remove(client.writer)


async def _start_qemu_nbd(
    stack: AsyncExitStack, export: _Export
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    served = serve_image(
        await export.find(), _connect_and_read_greeting, writes=False, name=export.name
    )
    return await stack.enter_async_context(served)


async def _connect_and_read_greeting(
    socket: str,
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_unix_connection(socket, limit=BUFFER_BYTES)
    try:
        await reader.readexactly(_GREETING.size)
    except BaseException:
        writer.close()
        raise
    return reader, writer


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy data from `reader` to `writer` until either side ends, then close `writer`."""
    with suppress(OSError):
        while data := await reader.read(BUFFER_BYTES):
            writer.write(data)
            await writer.drain()
    writer.close()
