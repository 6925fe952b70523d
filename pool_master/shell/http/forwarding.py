"""Forwards the connections of clients that can use only one address of the pool.

Problem: a standby master redirects clients to the leader, and the leader redirects transfers to
hosts. A client behind a firewall or a port forward cannot follow. Neither can a client that trusts
only the certificate for a DNS name.

Mechanism: the server copies the bytes of such a client's connection to and from the leader, so no
route needs code of its own. The leader does the same for a transfer whose client presents a host's
single-use URL to the API.

Safety: the first request to the leader marks the whole connection as forwarded, and names the
client. The client can neither undo this, nor inherit the trust in a master's address (peers.py). A
request is sent at most once, and a connection is never forwarded to a second master.

If the leader fails during a call, the client gets HTTP 502, and so does not repeat it blindly. For
a transfer, the CLI first tries the host, which can cost five seconds. If that fails, it sends the
host's single-use path to the leader's `/host_transfer`.

See docs/design/access-control.md#certificates-and-forwarding.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Final
from urllib.parse import urlsplit

import structlog
from starlette.datastructures import Headers
from starlette.types import Message, Scope, Send

from pool_master.shell.http.addresses import netloc_of
from pool_master.shell.http.peers import FORWARDED_CONNECTION, FORWARDED_PROOF, host_name_of
from pool_master.shell.http.tunnel import Tunnel
from pool_master.shell.http.upstream import Upstream
from shared.process.cache import store_newest
from shared.process.event_loop import loop_time
from shared.tls.client_proofs import ClientProofs
from shared.xenapi.paths import AUTHORITY_PATH, HOST_TRANSFER_PATH, ONE_ADDRESS_HEADER, handler_path

CONNECT_TIMEOUT_S: Final = 5.0
# How long a connection waits for an unresponsive leader to be replaced.
LEADER_TIMEOUT_S: Final = 15.0
RETRY_DELAY_S: Final = 0.2
LEADER_POLL_INTERVAL_S: Final = 1.0
FORMER_LEADER_POLL_INTERVAL_S: Final = 15.0
STALL_TIMEOUT_S: Final = 900.0
HEALTH_BYTES_MAX: Final = 16 * 1024
HOST_URLS_MAX: Final = 1_000
# These paths describe the machine that receives the request.
LOCAL_PATHS: Final = ("/health", "/metrics", AUTHORITY_PATH)
# After a mere close, clients would repeat the call, and the next leader would execute it again.
_CALL_LOST: Final = (
    b"HTTP/1.1 502 The leader has failed\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
)

log = structlog.get_logger(__name__)


class Outcome(Enum):
    """The result of an attempt to forward a connection."""

    CLOSE = auto()
    # This server handles the request, because it is the leader or knows none.
    SERVE = auto()
    # This server redirects the client, because it cannot forward to the leader.
    REDIRECT = auto()


Forward = Callable[[Tunnel], Awaitable[Outcome]]


class HostUrls:
    """The single-use URLs of hosts to which this master has recently redirected clients."""

    def __init__(self) -> None:
        self._by_path: dict[str, str] = {}

    def recording(self, send: Send) -> Send:
        """Wrap the `send` of an authorized transfer, so that its redirect is recorded."""

        async def record(message: Message) -> None:
            if url := dict(message.get("headers", ())).get(b"location", b"").decode():
                path = HOST_TRANSFER_PATH + urlsplit(url).path
                store_newest(self._by_path, path, url, size_max=HOST_URLS_MAX)
            await send(message)

        return record

    def take(self, path: str) -> str:
        """Remove and return the URL for a path below HOST_TRANSFER_PATH, or return ""."""
        return self._by_path.pop(path, "")


@dataclass(frozen=True, slots=True, kw_only=True)
class Forwarder:
    """Decides which requests of one server are forwarded, and forwards them.

    Attributes:
        leader: returns the address of the other master that leads, or "".
        is_leader: returns whether this server is the leader.
        tls_context: returns the context that verifies the pool's servers.
        is_public_name: returns whether the administrator's certificate is served for a DNS name.
        proofs: signs the addresses of this server's clients, and verifies those of other servers.
    """

    leader: Callable[[], Awaitable[str]]
    tls_context: Callable[[], ssl.SSLContext]
    is_leader: Callable[[], bool] = bool
    is_public_name: Callable[[str], bool] = lambda _name: False
    host_urls: HostUrls = field(default_factory=HostUrls)
    proofs: ClientProofs = field(default_factory=ClientProofs)

    def has_one_address(self, headers: Headers) -> bool:
        """Return whether a request's client must not be referred to another address."""
        return (
            ONE_ADDRESS_HEADER in headers
            or headers.get("user-agent", "").startswith("Mozilla/")
            or self.is_public_name(host_name_of(headers))
        )

    def route(self, scope: Scope, path: str) -> Forward | None:
        """Return the function that forwards such a client's request; None to serve it here."""
        if url := self.host_urls.take(path):
            return partial(self._forward_to_host, url, scope["client"][0])
        if self.is_leader() or path in LOCAL_PATHS:
            return None
        if FORWARDED_CONNECTION in scope["state"]:
            return _close  # The client repeats its request on a new connection.
        # The web UI must load even without a leader.
        timeout_s = 0.0 if handler_path(path) == "/ui" else LEADER_TIMEOUT_S
        return partial(self._forward_to_leader, scope, timeout_s)

    async def _forward_to_host(self, url: str, address: str, client: Tunnel) -> Outcome:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                host = await Upstream.connect(url, self.tls_context())
        except (OSError, ValueError) as error:
            log.warning("forward.no_response", at=urlsplit(url).netloc, why=repr(error))
            return Outcome.CLOSE
        # The mark matters if a compromised host has named a master's API as its URL.
        line, _, rest = client.take_unread().lstrip().partition(b"\n")
        line = line.replace(HOST_TRANSFER_PATH.encode(), b"", 1)
        client.feed(line + f"\n{FORWARDED_CONNECTION}: {address}\r\n".encode() + rest)
        await _Splice(client, host).run()
        return Outcome.CLOSE

    async def _forward_to_leader(self, scope: Scope, timeout_s: float, client: Tunnel) -> Outcome:
        deadline = loop_time() + timeout_s
        while not (self.is_leader() or client.has_ended) and (address := await self.leader()):
            try:
                leader = await self._connect_to_leader(scope, address)
            except OSError as error:
                log.debug("forward.no_response", at=address, why=repr(error))
                is_permanent = isinstance(error, ssl.SSLCertVerificationError)
                if is_permanent or loop_time() >= deadline:
                    return Outcome.SERVE if isinstance(error, _NotLeader) else Outcome.REDIRECT
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                splice = _Splice(client, leader)
                await splice.run(self._wait_until_lost(scope, address, splice))
                return Outcome.CLOSE
        return Outcome.SERVE

    async def _connect_to_leader(self, scope: Scope, address: str) -> Upstream:
        """Return a connection that the leader has confirmed as forwarded for the scope's client."""
        url = f"{scope['scheme']}://{netloc_of(address, scope['server'][1])}"
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            leader = await Upstream.connect(url, self.tls_context())
            try:
                await _announce(leader, scope["client"][0], self.proofs)
            except BaseException:
                leader.close()
                raise
        return leader

    async def _wait_until_lost(self, scope: Scope, address: str, splice: _Splice) -> None:
        """Return once the master at `address` neither leads nor responds.

        A former leader that responds still completes its requests, such as its own step-down.
        """
        while True:
            await asyncio.sleep(LEADER_POLL_INTERVAL_S)
            is_silent = loop_time() - splice.active_at > LEADER_POLL_INTERVAL_S
            if is_silent and await self.leader() != address:
                try:
                    with suppress(_NotLeader):
                        (await self._connect_to_leader(scope, address)).close()
                except OSError:
                    return
                await asyncio.sleep(FORMER_LEADER_POLL_INTERVAL_S)


class _NotLeader(ConnectionError):
    """The master responds, but does not lead."""


async def _announce(leader: Upstream, client: str, proofs: ClientProofs) -> None:
    request = (
        f"HEAD /health HTTP/1.1\r\nHost: leader\r\n{FORWARDED_CONNECTION}: {client}\r\n"
        f"{FORWARDED_PROOF}: {proofs.sign(client)}\r\n\r\n"
    )
    await leader.write(request.encode())
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (data := await leader.read()) or len(head) > HEALTH_BYTES_MAX:
            raise ConnectionError("the response is invalid")
        head += data
    if not head.startswith(b"HTTP/1.1 200 "):
        raise _NotLeader
    if FORWARDED_CONNECTION.encode() not in head:
        raise ConnectionError("the leader has not confirmed the forwarding")


async def _close(_client: Tunnel) -> Outcome:
    return Outcome.CLOSE


@dataclass(slots=True)
class _Splice:
    """Copies bytes between a client and a server. `active_at` is the time of the last activity."""

    client: Tunnel
    server: Upstream
    active_at: float = field(default_factory=loop_time)
    _is_call_pending: bool = False

    async def run(self, *conditions: Coroutine[None, None, None]) -> None:
        """Copy until a side closes or one of `conditions` returns, and close the server's side."""
        self.client.begin(b"")
        with closing(self.server):
            async with asyncio.TaskGroup() as group:
                steps = (self._copy_requests(), self._copy_responses(), *conditions)
                tasks = [group.create_task(step) for step in steps]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()
        if self._is_call_pending:
            with suppress(OSError):
                self.client.write_nowait(_CALL_LOST)

    async def _copy_requests(self) -> None:
        with suppress(TimeoutError):
            while data := await self.client.read():
                self._is_call_pending |= data.startswith(b"POST /")
                # A server that has stopped reading may have sent an error, which the client needs.
                async with asyncio.timeout(STALL_TIMEOUT_S):
                    with suppress(OSError):
                        await self.server.write(data)
                        self.active_at = loop_time()

    async def _copy_responses(self) -> None:
        with suppress(OSError):
            while data := await self.server.read():
                self._is_call_pending = False
                async with asyncio.timeout(STALL_TIMEOUT_S):
                    await self.client.write(data)
                self.active_at = loop_time()
            # A master does not close a connection in an orderly way while it executes a call.
            self._is_call_pending = False
