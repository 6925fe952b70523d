"""The background process that keeps one backup open in a helper VM.

Its client is helper_vms.py. The process holds the store's read lock while it runs, so no prune
merges the images that it reads. It exits when any of the following happens:

- No request has arrived for IDLE_TIMEOUT_S.
- A prune is waiting for the lock. A request that is in progress finishes first.
- Its socket file is removed: another backup needs the slot, or the local master has stopped
  leading.
- An image has changed since it was opened. The client then starts a new process.
- The client disconnects during a request, or the helper VM fails.
- A read does not match the backup's checksums.

The reader runs in a sandbox (sandbox.py), and is not trusted. It never receives the client's output
file. Instead, this process copies the output, up to a limit.
"""

import asyncio
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec.structs import replace

from shared.process.supervision import exits_within
from vmpool.backup.errors import BackupError, BackupNotFound
from vmpool.backup.file_restore import file_reader
from vmpool.backup.file_restore.files import run_with_nbd_disks
from vmpool.backup.file_restore.helper_vms import MESSAGE_BYTES_MAX, BackupId, Reply, Request
from vmpool.backup.file_restore.sandbox import reader_command
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.store.images import chain_of
from vmpool.backup.targets.target import resolve_target
from vmpool.client.errors import ClientError
from vmpool.client.output.sizes import format_size

IDLE_TIMEOUT_S: Final = 300.0
POLL_INTERVAL_S: Final = 0.5
REQUEST_TIMEOUT_S: Final = 30.0
SHUTDOWN_TIMEOUT_S: Final = 5.0
LISTING_BYTES_MAX: Final = 32 << 20
# The content of a file system can exceed its size, because of compression and shared extents.
EXPANSION_MAX: Final = 4
_CHUNK_BYTES: Final = 1 << 20

# Returns the command that starts the reader for the NBD sockets of a backup's disks.
ReaderCommand = Callable[[Sequence[str]], Sequence[str]]


def main(reader: ReaderCommand = reader_command, idle_timeout_s: float = IDLE_TIMEOUT_S) -> None:
    """Detach from the parent process, and serve file restore requests for one backup.

    The command-line arguments are the descriptor of a listening socket, and a `BackupId` in JSON.
    `reader` builds the command that runs file_reader.py. The process exits after `idle_timeout_s`
    without a request.
    """
    if os.fork():
        os._exit(0)
    os.chdir("/")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    with socket.socket(fileno=int(sys.argv[1])) as listener, suppress(KeyboardInterrupt):
        server = _Server(listener, reader, idle_timeout_s)
        server.run(msgspec.json.decode(sys.argv[2], type=BackupId))


class _Server:
    """Serves the requests for one backup, one at a time."""

    def __init__(
        self, listener: socket.socket, reader: ReaderCommand, idle_timeout_s: float
    ) -> None:
        self._listener, self._reader, self._idle_timeout_s = listener, reader, idle_timeout_s
        self._socket_file = Path(listener.getsockname())
        listener.settimeout(REQUEST_TIMEOUT_S)
        # The client whose request is in progress. The first client receives any error at startup.
        self._client: socket.socket | None = None

    def run(self, backup_key: BackupId) -> None:
        """Open the backup, and serve requests until the process has to exit.

        A `ClientError` or `OSError` is sent to the current client instead of being raised. The
        socket file is removed at the end.
        """
        reply = None
        try:
            self._client = self._listener.accept()[0]
            request = _receive(self._client)
            threading.Thread(target=self._watch_client, daemon=True).start()
            target = resolve_target(backup_key.target)
            with target.browse_lock() as is_prune_waiting:
                found = [
                    each for each in target.backups(backup_key.vm) if each.made == backup_key.made
                ]
                if not found:
                    raise BackupNotFound(
                        f"backup {backup_key.made} no longer exists. Choose another backup."
                    )
                target.with_local_backup(
                    found[0], partial(self._serve_backup, request, is_prune_waiting)
                )
        except (ClientError, OSError) as error:
            reply = Reply(error=str(error)[-file_reader.ERROR_CHARACTERS_MAX :])
        finally:
            # No successor can have bound the path, because this process still holds the slot.
            self._socket_file.unlink(missing_ok=True)
        if reply:
            self._reply(reply)

    def _serve_backup(
        self,
        first_request: tuple[Request, int],
        is_prune_waiting: Callable[[], bool],
        store: Store,
        backup: Backup,
    ) -> None:
        """Start the reader for a local backup, and serve `first_request` and later requests.

        Serving ends when a read finds damage, an image has changed, or `_next_client` returns None.
        """
        versions = _image_versions(store, backup)
        content_bytes_max = EXPANSION_MAX * sum(disk.size for disk in backup.disks)

        async def serve(disks: list[str], is_damaged: Callable[[], bool]) -> None:
            pending, descriptor = first_request
            async with _running_reader(self._reader(disks)) as reader:
                while True:
                    limit = LISTING_BYTES_MAX + (content_bytes_max if pending.takes else 0)
                    with os.fdopen(descriptor, "wb") as output:
                        reply = await reader.forward(replace(pending, bytes_max=limit), output)
                    if is_damaged():
                        return  # `run_with_nbd_disks` raises the error for the reply.
                    self._reply(reply)
                    client = await self._next_client(is_prune_waiting)
                    if client is None or _image_versions(store, backup) != versions:
                        return
                    (pending, descriptor), self._client = _receive(client), client

        run_with_nbd_disks(store, backup, serve)

    async def _next_client(self, is_prune_waiting: Callable[[], bool]) -> socket.socket | None:
        """Wait for the next client, and return its connection, or None if the process must exit.

        The process must exit when the idle timeout expires, its socket file is removed, or a prune
        is waiting for the store.
        """
        deadline = time.monotonic() + self._idle_timeout_s
        while time.monotonic() < deadline and self._socket_file.exists() and not is_prune_waiting():
            if await _is_readable(self._listener):
                return self._listener.accept()[0]
        return None

    def _reply(self, reply: Reply) -> None:
        client, self._client = self._client, None
        if client is not None:
            with client, suppress(OSError):
                client.send(msgspec.json.encode(reply))

    def _watch_client(self) -> None:
        """Interrupt the main thread if the client disconnects before it receives its reply."""
        while True:
            time.sleep(POLL_INTERVAL_S)
            client = self._client
            # A client sends only one message, so a readable connection has been closed.
            with suppress(OSError, ValueError):
                if client and select.select([client], [], [], 0)[0] and client is self._client:
                    os.kill(os.getpid(), signal.SIGINT)
                    return


def _receive(client: socket.socket) -> tuple[Request, int]:
    """Receive a request, and return it with the descriptor of its output file.

    Raises:
        ConnectionError: The client has disconnected, or has sent no descriptor.
    """
    client.settimeout(REQUEST_TIMEOUT_S)
    request, descriptors, _, _ = socket.recv_fds(client, MESSAGE_BYTES_MAX, 1)
    if not descriptors:
        raise ConnectionError("the client disconnected")
    return msgspec.json.decode(request, type=Request), descriptors[0]


@dataclass(frozen=True, slots=True)
class _Reader:
    """The sockets of a running file_reader.py, for its messages and its standard error."""

    channel: socket.socket
    errors: socket.socket

    async def forward(self, request: Request, output: IO[bytes]) -> Reply:
        """Pass a request to the reader, copy its output to `output`, and return its reply.

        This method has no timeout. When the client's timeout expires, the client disconnects, which
        interrupts this process.

        Raises:
            BackupError: The helper VM is no longer usable, or the output exceeds its limit.
        """
        message = b""
        ours, theirs = socket.socketpair()
        with ours, suppress(ConnectionError):
            with theirs:
                socket.send_fds(self.channel, [msgspec.json.encode(request)], [theirs.fileno()])
            await _copy_output(ours, output, request)
            while not await _is_readable(self.channel):
                pass
            message = self.channel.recv(MESSAGE_BYTES_MAX)
        try:
            reply = msgspec.json.decode(message, type=Reply)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            raise BackupError(
                f"the helper VM crashed: {self._last_error() or 'no reason was given'}."
                " Run libguestfs-test-tool to check the installation."
            ) from None
        if reply.is_fatal:
            raise BackupError(reply.error)
        return replace(reply, error=reply.error[-file_reader.ERROR_CHARACTERS_MAX :])

    def _last_error(self) -> str:
        """Return the last line of the reader's standard error."""
        with suppress(BlockingIOError):
            text = self.errors.recv(MESSAGE_BYTES_MAX, socket.MSG_DONTWAIT)
            return text.decode(errors="replace").strip().rpartition("\n")[2][:300]
        return ""


async def _copy_output(source: socket.socket, output: IO[bytes], request: Request) -> None:
    """Copy the reader's output until its end. Runs of zeros become holes.

    Raises:
        BackupError: The output exceeds the request's limit.
    """
    source.setblocking(False)
    copied = 0
    while chunk := await asyncio.get_running_loop().sock_recv(source, _CHUNK_BYTES):
        copied += len(chunk)
        if copied > request.bytes_max:
            raise BackupError(
                f"cannot read {request.path or 'the backup'}: the output exceeds the limit of"
                f" {format_size(request.bytes_max)}. Choose a smaller part, or restore the VM."
            )
        if chunk == bytes(len(chunk)):
            output.seek(len(chunk), os.SEEK_CUR)
        else:
            output.write(chunk)
        # `sock_recv` does not suspend while data is available, and so could not be cancelled.
        await asyncio.sleep(0)
    output.truncate()


@asynccontextmanager
async def _running_reader(command: Sequence[str]) -> AsyncIterator[_Reader]:
    """Run file_reader.py with this command, yield its sockets, and stop it afterwards."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    errors, their_errors = socket.socketpair()
    with ours, errors:
        with theirs, their_errors:
            # When the buffer is full, further messages are dropped.
            their_errors.setblocking(False)
            reader = await asyncio.create_subprocess_exec(
                *command,
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=their_errors.fileno(),
                process_group=0,
            )
        try:
            yield _Reader(ours, errors)
        finally:
            ours.close()
            await exits_within(reader, SHUTDOWN_TIMEOUT_S)
            with suppress(ProcessLookupError):
                os.killpg(reader.pid, signal.SIGKILL)
            await reader.wait()


async def _is_readable(connection: socket.socket) -> bool:
    """Wait for up to POLL_INTERVAL_S, and return whether the socket has become readable."""
    return bool((await asyncio.to_thread(select.select, [connection], [], [], POLL_INTERVAL_S))[0])


def _image_versions(store: Store, backup: Backup) -> list[tuple[int, int, int]]:
    """Return the inode, size and ctime of each image of a backup, or [] after an error.

    The result changes when an image is modified or replaced.
    """
    images = (each for disk in backup.disks for each in chain_of(store.image(backup, disk)))
    try:
        return [(each.st_ino, each.st_size, each.st_ctime_ns) for each in map(os.stat, images)]
    except OSError, ClientError:
        return []


if __name__ == "__main__":
    main()
