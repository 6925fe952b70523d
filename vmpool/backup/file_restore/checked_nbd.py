"""Serves a backed-up disk over NBD, and verifies every read against its checksums.

A read-only server sits between the client and qemu-nbd. It answers a read of a bad block with EIO.
A client may ignore that error, so the caller must also use `CheckedDisk.raise_if_damaged`. Blocks
that the checksum table shows as zeros are reported as holes, and are never read.

The protocol is NBD's "fixed newstyle" with structured replies and the `base:allocation` context:
https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md
"""

import asyncio
import errno
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import groupby
from tempfile import TemporaryDirectory
from typing import Final

from shared.images.formats.blocks import BLOCK_BYTES
from shared.images.nbd import NbdImage, open_nbd_image
from shared.images.options import ImageOptions
from vmpool.backup.store.checked_disk import CheckedDisk
from vmpool.backup.store.checksums import SEGMENT_BLOCKS, ChecksumTable, DamagedFile

CONNECTIONS_MAX: Final = 16
_OPTIONS_MAX: Final = 32
_OPTION_BYTES_MAX: Final = 8_192
_READ_BYTES_MAX: Final = 32 << 20
_GREETING: Final = b"NBDMAGICIHAVEOPT\0\3"
_OPTION: Final = struct.Struct(">8sII")
_OPTION_REPLY: Final = struct.Struct(">QIII")
_EXPORT: Final = struct.Struct(">QH")
_REQUEST: Final = struct.Struct(">IHHQQI")
_SIMPLE_REPLY: Final = struct.Struct(">IIQ")
_CHUNK: Final = struct.Struct(">IHHQI")
_OPTION_REPLY_MAGIC, _REQUEST_MAGIC = 0x0003E889045565A9, 0x25609513
_SIMPLE_MAGIC, _CHUNK_MAGIC = 0x67446698, 0x668E33EF
_OPT_EXPORT_NAME, _OPT_ABORT, _OPT_INFO, _OPT_GO = 1, 2, 6, 7
_OPT_STRUCTURED, _OPT_LIST_CONTEXTS, _OPT_SET_CONTEXT = 8, 9, 10
_REP_ACK, _REP_INFO, _REP_CONTEXT, _REP_UNSUPPORTED = 1, 3, 4, 2**31 + 1
_CMD_READ, _CMD_WRITE, _CMD_DISCONNECT, _CMD_BLOCK_STATUS = 0, 1, 2, 7
_CHUNK_DATA, _CHUNK_STATUS, _CHUNK_ERROR = 1, 5, 2**15 + 1
_FLAG_DONE, _FLAG_NO_ZEROES, _FLAGS_READ_ONLY, _STATE_HOLE = 1, 2, 3, 3
_CONTEXT: Final = b"\0\0\0\1base:allocation"


@asynccontextmanager
async def serve_checked(
    disk: CheckedDisk, options: ImageOptions, table: ChecksumTable | None
) -> AsyncIterator[str]:
    """Serve a disk over NBD with verified reads, and yield the path of the Unix socket.

    `options` and `table` are the results of `disk.open`. Without a table, the socket is that of
    qemu-nbd, and reads are not verified.

    Raises:
        SrBackendFailure: QEMU cannot open the images.
    """
    async with open_nbd_image(options, writes=False) as image:
        if table is None:
            yield image.path
            return
        clients: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        with TemporaryDirectory(prefix="vmpool-backup-") as directory:
            path = f"{directory}/socket"
            accept = partial(_accept, clients, partial(_Connection, disk, image, table))
            server = await asyncio.start_unix_server(accept, path)
            try:
                yield path
            finally:
                server.close()
                for writer in clients.values():
                    writer.transport.abort()
                await asyncio.gather(*clients)


async def _accept(
    clients: dict[asyncio.Task[None], asyncio.StreamWriter],
    connect: partial[_Connection],
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> None:
    """Serve one NBD client, or disconnect it if CONNECTIONS_MAX others are connected.

    `connect` creates the connection from the two streams. The client's task and writer are
    registered in `clients` while it is connected.
    """
    task = asyncio.current_task()
    assert task is not None
    clients[task] = writer
    try:
        with suppress(OSError, EOFError):
            connection = connect(reader, writer)
            if len(clients) <= CONNECTIONS_MAX and await connection.negotiate():
                await connection.serve()
    finally:
        del clients[task]
        writer.close()


class _Connection:
    """The server side of one NBD connection."""

    def __init__(
        self,
        disk: CheckedDisk,
        image: NbdImage,
        table: ChecksumTable,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._disk, self._image, self._table = disk, image, table
        self._reader, self._writer = reader, writer
        self._is_structured = False

    async def negotiate(self) -> bool:
        """Perform the NBD handshake, and return whether the client has selected the export."""
        self._writer.write(_GREETING)
        flags = int.from_bytes(await self._reader.readexactly(4), "big")
        export = _EXPORT.pack(self._table.size, _FLAGS_READ_ONLY)
        for _ in range(_OPTIONS_MAX):
            _, option, length = _OPTION.unpack(await self._reader.readexactly(_OPTION.size))
            if length > _OPTION_BYTES_MAX or option == _OPT_ABORT:
                break
            data = await self._reader.readexactly(length)
            if option == _OPT_EXPORT_NAME:
                self._writer.write(export + bytes(0 if flags & _FLAG_NO_ZEROES else 124))
                return True
            if option in {_OPT_INFO, _OPT_GO}:
                self._reply_to_option(option, _REP_INFO, b"\0\0" + export)
            elif option in {_OPT_LIST_CONTEXTS, _OPT_SET_CONTEXT}:
                if option == _OPT_LIST_CONTEXTS or _CONTEXT[4:] in data:
                    self._reply_to_option(option, _REP_CONTEXT, _CONTEXT)
            elif option == _OPT_STRUCTURED:
                self._is_structured = True
            else:
                self._reply_to_option(option, _REP_UNSUPPORTED)
                continue
            self._reply_to_option(option, _REP_ACK)
            if option == _OPT_GO:
                return True
        return False

    async def serve(self) -> None:
        """Serve read and block status requests until the client disconnects or tries to write.

        A read of a bad block fails with EIO, and the block is recorded in the `CheckedDisk`.
        """
        while True:
            request = _REQUEST.unpack(await self._reader.readexactly(_REQUEST.size))
            magic, _, command, cookie, offset, length = request
            if magic != _REQUEST_MAGIC or command in {_CMD_DISCONNECT, _CMD_WRITE}:
                return
            is_valid = 0 < length <= self._table.size - offset
            try:
                if is_valid and command == _CMD_READ and length <= _READ_BYTES_MAX:
                    self._send_data(cookie, offset, await self._read(offset, length))
                elif is_valid and command == _CMD_BLOCK_STATUS and self._is_structured:
                    self._send_chunk(cookie, _CHUNK_STATUS, self._first_extent(offset, length))
                else:
                    self._send_error(cookie, errno.EINVAL)
            except DamagedFile:
                self._disk.add_bad_block(offset // BLOCK_BYTES)
                self._send_error(cookie, errno.EIO)
            await self._writer.drain()

    async def _read(self, offset: int, length: int) -> bytes:
        """Read and verify all blocks that a byte range touches, and return the range's data.

        Raises:
            DamagedFile: A block is unreadable or does not match its checksum. The bad blocks are
                recorded in the `CheckedDisk`.
        """
        parts = []
        for has_data, start, end in self._runs(offset, length):
            data, bad = bytes(end - start), []
            if has_data:
                try:
                    with self._disk.reading():
                        data = await self._image.read(start, end - start)
                    bad = list(self._table.mismatches(start, data))
                except ConnectionError:
                    raise
                except OSError:
                    bad = list(range(start // BLOCK_BYTES, -(-end // BLOCK_BYTES)))
            for block in bad:
                self._disk.add_bad_block(block)
            if bad:
                raise DamagedFile(self._disk.image, self._disk.error)
            parts.append(data)
        return b"".join(parts)[offset % BLOCK_BYTES :][:length]

    def _runs(self, offset: int, length: int) -> list[tuple[bool, int, int]]:
        """Split the blocks that a byte range touches into runs of data and runs of zeros.

        Returns:
            (has data, start offset, end offset) for each run. A run has at most 16 MiB.
        """
        runs, first, end = [], offset // BLOCK_BYTES, -(-(offset + length) // BLOCK_BYTES)
        for segment in range(first // SEGMENT_BLOCKS, -(-end // SEGMENT_BLOCKS)):
            base = segment * SEGMENT_BLOCKS
            block = max(first, base)
            checksums = memoryview(self._table.checksums(segment)).cast("Q")
            for has_data, group in groupby(checksums[block - base : end - base], bool):
                start, block = block, block + len(list(group))
                limit = min(block * BLOCK_BYTES, self._table.size)
                runs.append((has_data, start * BLOCK_BYTES, limit))
        return runs

    def _first_extent(self, offset: int, length: int) -> bytes:
        """Return the NBD block status payload for the extent that begins at `offset`.

        The extent is either data or a hole, and has at most `length` bytes. Data is reported one
        segment (16 MiB) at a time.
        """
        has_data, _, end = self._runs(offset, min(length, SEGMENT_BLOCKS * BLOCK_BYTES))[0]
        if not has_data:
            end = max(end, self._table.next_segment_offset(offset))
        extent = struct.pack(">II", min(end - offset, length), 0 if has_data else _STATE_HOLE)
        return _CONTEXT[:4] + extent

    def _reply_to_option(self, option: int, kind: int, data: bytes = b"") -> None:
        self._writer.write(_OPTION_REPLY.pack(_OPTION_REPLY_MAGIC, option, kind, len(data)) + data)

    def _send_data(self, cookie: int, offset: int, data: bytes) -> None:
        if self._is_structured:
            self._send_chunk(cookie, _CHUNK_DATA, offset.to_bytes(8, "big") + data)
        else:
            self._writer.write(_SIMPLE_REPLY.pack(_SIMPLE_MAGIC, 0, cookie) + data)

    def _send_error(self, cookie: int, code: int) -> None:
        if self._is_structured:
            self._send_chunk(cookie, _CHUNK_ERROR, struct.pack(">IH", code, 0))
        else:
            self._writer.write(_SIMPLE_REPLY.pack(_SIMPLE_MAGIC, code, cookie))

    def _send_chunk(self, cookie: int, kind: int, data: bytes) -> None:
        self._writer.write(_CHUNK.pack(_CHUNK_MAGIC, _FLAG_DONE, kind, cookie, len(data)) + data)
