"""A real nats-server for a test, and a connection to it."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from nats.aio.client import Client
from nats.aio.transport import TcpTransport

from pool_master.shell.process.nats_server import find_binary
from shared.messaging.bus import MESSAGE_BYTES_MAX
from shared.messaging.nats_bus import Credentials, NatsBus, connect
from shared.process.supervision import Child
from tests.support.parallel import free_port

RESPONSE_TIMEOUT_S: Final = 60.0


@asynccontextmanager
async def plain_client() -> AsyncIterator[Client]:
    """Yield an unconnected nats-py client, whose socket is closed after the block.

    If the server refuses or ends the connection, `Client.close` alone may leave the socket open.
    """
    client = Client()
    try:
        yield client
    finally:
        if client.is_connected or client.is_reconnecting:
            await client.close()
        if isinstance(client._transport, TcpTransport) and client._transport._bare_io_writer:
            client._transport._bare_io_writer.transport.abort()
            await asyncio.sleep(0)  # The socket is closed in a callback.


class RunningNats:
    """A nats-server that is restarted when it exits.

    `accounts` is appended to its configuration file. If it is empty, no login is required.
    """

    def __init__(self, directory: Path, accounts: str) -> None:
        self.port = free_port()
        self.url = f"nats://127.0.0.1:{self.port}"
        directory /= "nats"
        directory.mkdir(parents=True, exist_ok=True)
        config = directory / "nats.conf"
        config.write_text(
            f'listen: "127.0.0.1:{self.port}"\nmax_payload: {MESSAGE_BYTES_MAX}\n'
            f'pid_file: "{directory}/nats.pid"\n'
            # Do not disconnect clients that read slowly on a busy machine.
            'write_deadline: "5m"\n'
            f'jetstream {{ store_dir: "{directory}", sync_interval: always }}\n{accounts}'
        )
        argv = [str(find_binary()), "--config", str(config)]
        self.child = Child("nats", argv, log_file=directory / "nats.log")

    @property
    def pid(self) -> int:
        """The process ID; 0 while the server is not running."""
        return self.child.pid

    @property
    def restarts(self) -> int:
        """The number of restarts so far."""
        return self.child.restarts


@asynccontextmanager
async def running_nats(directory: Path, accounts: str = "") -> AsyncIterator[RunningNats]:
    """Run a nats-server with its files below `directory` during the block."""
    server = RunningNats(directory, accounts)
    running = asyncio.create_task(server.child.run())
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while not await _accepts_connections(server.port):  # noqa: ASYNC110 - another process sets no event
                await asyncio.sleep(0.01)
        yield server
    finally:
        running.cancel()
        await asyncio.wait([running])


async def _accepts_connections(port: int) -> bool:
    """Return whether the server accepts clients, which it does only after loading its streams."""
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()
    return True


@asynccontextmanager
async def connected(server: RunningNats, name: str = "test") -> AsyncIterator[NatsBus]:
    """Yield a connection to `server` with long timeouts."""
    bus = await connect_with_long_timeouts([server.url], name)
    try:
        yield bus
    finally:
        await bus.close()


async def connect_with_long_timeouts(
    urls: Sequence[str], name: str, credentials: Credentials | None = None
) -> NatsBus:
    """Connect to NATS, with timeouts that are long enough for a busy machine."""
    bus = await connect(urls, name=name, credentials=credentials, timeout_s=RESPONSE_TIMEOUT_S)
    # Never drop the connection because of unanswered pings.
    bus._client.options["max_outstanding_pings"] = sys.maxsize
    flush = bus._client.flush
    vars(bus._client)["flush"] = lambda *_: flush(int(RESPONSE_TIMEOUT_S))
    for call in ("publish", "publish_all", "publish_expecting", "read", "last", "ensure_streams"):
        setattr(bus, call, partial(getattr(bus, call), timeout_s=RESPONSE_TIMEOUT_S))
    return bus


@asynccontextmanager
async def frozen(pid: int) -> AsyncIterator[None]:
    """Freeze a process during the block, which begins once all its threads have stopped."""
    os.kill(pid, signal.SIGSTOP)
    try:
        async with asyncio.timeout(60.0):
            while not _is_stopped(pid):  # noqa: ASYNC110 - another process's state sets no event
                await asyncio.sleep(0.001)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def state_of(pid: int) -> str:
    """Return a process's state letter from /proc, or "" if the process does not exist."""
    return _state(Path(f"/proc/{pid}/stat"))


def _is_stopped(pid: int) -> bool:
    return all(_state(stat) == "T" for stat in Path(f"/proc/{pid}/task").glob("*/stat"))


def _state(stat: Path) -> str:
    try:
        return stat.read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return ""


async def confirm_subscriptions(client: Client) -> None:
    """Wait until the server has processed the client's subscriptions.

    nats-py sends the PING of a flush ahead of its buffered commands, so one flush is not enough.
    """
    await client.flush()
    await client.flush()
