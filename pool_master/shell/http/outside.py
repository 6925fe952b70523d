"""Gets files from addresses that users name, and sends them what they want sent there.

A master reaches more than its users do. So nothing is asked of addresses that mean the master itself or its own link, where
clouds keep secrets, nor of the pool's machines. A name is looked up once: what was checked is connected to, whatever a name
server answers next. A redirection is an address like the first.
"""

import asyncio
import http.client
import io
import ssl
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Final
from urllib.parse import SplitResult, urljoin, urlsplit

from pool_master.config import is_loopback
from pool_master.core.state.pool import Pool
from pool_master.shell.http.addresses import netloc_of
from shared.process.event_loop import loop_time
from shared.process.outbound import is_permitted, resolve
from shared.process.progress import BYTES_PER_S_MIN, ProgressBudget
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.names import is_url
from shared.xenapi.enums import Role
from shared.xenapi.errors import ImportFailed

REDIRECTIONS_MAX: Final = 5
_ANSWER_S_MAX: Final = 30.0
_CONNECT_S_MAX: Final = 10.0
_STALLED_S_MAX: Final = 60.0
_READ_BYTES: Final = 1 << 20
_PORTS: Final = {"http": 80, "https": 443}
_MOVED: Final = (301, 302, 303, 307, 308)
_ACCEPTED: Final = range(200, 300)

# Whether users may have a master connect to an address.
Reach = Callable[[str], bool]


def anywhere(_address: str) -> bool:
    """Return that a master connects to any address: for pools that are reached from their own machine alone."""
    return True


Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def reach_beyond(machines: Iterable[str]) -> Reach:
    """Return what users may reach: nothing of the master's own, nor of these machines, which are the pool's."""
    return partial(is_permitted, pool_addresses=await _resolve_all(machines))


def machines_of(pool: Pool, masters: Iterable[str]) -> list[str]:
    """Return the addresses or names of the pool's hosts and masters, some with a port."""
    hosts = [each for host in pool.hosts.values() for each in (host.address, host.peer_address)]
    return [*hosts, *masters]


def is_local_pool(pool: Pool) -> bool:
    """Return whether the pool can be reached only from its own machine, as after `vmpool up`."""
    return is_loopback(urlsplit(pool.master_url).hostname or "")


async def address_policy(pool: Pool, masters: Iterable[str], role: Role) -> AddressPolicy:
    """Return the policy for a migration between pools that a user with this role has authorized.

    Two local pools can reach each other only by the loopback interface, which an operator may use.
    """
    if is_local_pool(pool) and role.includes(Role.POOL_OPERATOR):
        return AddressPolicy(is_unrestricted=True)
    return AddressPolicy(pool_addresses=await _resolve_all(machines_of(pool, masters)))


async def _resolve_all(machines: Iterable[str]) -> tuple[str, ...]:
    names = {urlsplit(f"//{netloc_of(each, None)}").hostname or "" for each in machines if each}
    return tuple(sorted({each for name in names for each in await resolve(name)}))


@asynccontextmanager
async def opened(url: str, reach: Reach) -> AsyncIterator[tuple[int, AsyncIterator[bytes]]]:
    """Yield how long the file at this address is, and its content.

    Raises:
        ImportFailed: it is not there, or may not be asked for.
    """
    try:
        async with asyncio.timeout(_ANSWER_S_MAX):
            length, (reader, writer) = await _found(url, reach)
    except TimeoutError as error:
        raise ImportFailed(f"{urlsplit(url).hostname} does not answer") from error
    try:
        yield length, _content(reader, length, urlsplit(url).hostname or "")
    finally:
        writer.transport.abort()


async def post_beyond(
    url: str,
    body: bytes,
    headers: Mapping[str, str],
    reach: Reach,
    *,
    secure: ssl.SSLContext | None = None,
    answer_bytes_max: int = 0,
) -> bytes:
    """Send a body to this address, and return the answer once it is accepted. A redirection is a refusal.

    `secure` says which certificates are trusted; without it, the system's authorities are.

    Raises:
        ImportFailed: nobody takes it there, or it may not be sent there; the text has nothing of the URL but its host.
    """
    place = urlsplit(url)
    if not is_url(url):
        raise ImportFailed(f"this is no address at {place.hostname}")
    try:
        async with asyncio.timeout(_ANSWER_S_MAX):
            reader, writer = await _connected(place, reach, secure)
            try:
                status, answered = await _answer(place, reader, writer, headers, body)
                length = min(int(answered.get("Content-Length", "0")), answer_bytes_max)
                answer = await reader.readexactly(length)
            finally:
                writer.transport.abort()
    except (OSError, EOFError, ValueError, http.client.HTTPException) as error:
        raise ImportFailed(f"{place.hostname} does not answer: {error!r}") from error
    if status not in _ACCEPTED:
        raise ImportFailed(f"{place.hostname} answers {status}")
    return answer


async def _found(url: str, reach: Reach) -> tuple[int, Connection]:
    for _ in range(REDIRECTIONS_MAX + 1):
        if not is_url(url) or not (place := urlsplit(url)).hostname:
            raise ImportFailed(f"this is no address of a file: {url}")
        reader, writer = await _connected(place, reach)
        try:
            status, headers = await _answer(place, reader, writer, {})
        except (OSError, EOFError, ValueError, http.client.HTTPException) as error:
            writer.transport.abort()
            raise ImportFailed(f"{place.hostname} does not answer: {error}") from error
        length = headers.get("Content-Length", "")
        if status == http.client.OK and length.isdecimal() and int(length):
            return int(length), (reader, writer)
        writer.transport.abort()
        if status not in _MOVED:
            why = f"answers {status}" if status != http.client.OK else "does not say how long it is"
            raise ImportFailed(f"{place.hostname} {why}: {url}")
        url = urljoin(url, headers.get("Location", ""))
    raise ImportFailed(f"{url} redirects too often")


async def addresses_beyond(name: str, reach: Reach) -> list[str]:
    """Return the addresses of a host, to which users may have a master connect.

    Raises:
        ImportFailed: there is none, or one that they may not.
    """
    addresses = await resolve(name)
    if not addresses:
        raise ImportFailed(f"nobody knows the address of {name}")
    if not all(map(reach, addresses)):
        raise ImportFailed(
            f"{name} is this pool, or on no network: masters ask nothing there for users"
        )
    return addresses


async def _connected(
    place: SplitResult, reach: Reach, secure: ssl.SSLContext | None = None
) -> Connection:
    name = place.hostname or ""
    addresses = await addresses_beyond(name, reach)
    is_secure = place.scheme == "https"
    problem: Exception = OSError()
    for address in addresses:
        try:
            async with asyncio.timeout(_CONNECT_S_MAX):
                connection = await asyncio.open_connection(
                    address,
                    place.port or _PORTS[place.scheme],
                    ssl=secure or ssl.create_default_context() if is_secure else None,
                    server_hostname=name if is_secure else None,
                    limit=_READ_BYTES,
                )
        except (OSError, ValueError) as error:  # the latter for a port that is none
            problem = error
            continue
        here, there = (connection[1].get_extra_info(x)[0] for x in ("sockname", "peername"))
        if here != there or reach is anywhere:
            return connection
        connection[1].transport.abort()
        raise ImportFailed(f"{name} is this pool: masters ask nothing there for users")
    raise ImportFailed(f"{name} cannot be reached: {problem}")


async def _answer(
    place: SplitResult,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    headers: Mapping[str, str],
    body: bytes = b"",
) -> tuple[int, http.client.HTTPMessage]:
    target = f"{place.path or '/'}?{place.query}" if place.query else place.path or "/"
    given = {"Host": place.netloc.rpartition("@")[2], "User-Agent": "vmpool", "Accept": "*/*"}
    given |= {"Accept-Encoding": "identity", "Connection": "close", **headers}
    if body:
        given["Content-Length"] = str(len(body))
    lines = [f"{'POST' if body else 'GET'} {target} HTTP/1.1"]
    lines += [f"{name}: {value}" for name, value in given.items()]
    writer.write("\r\n".join((*lines, "", "")).encode() + body)
    try:
        line, _, rest = (await reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")
    except asyncio.LimitOverrunError as error:
        raise ValueError("its answer has no end") from error
    status = line.partition(b" ")[2].partition(b" ")[0]
    return int(status), http.client.parse_headers(io.BytesIO(rest))


async def _content(reader: asyncio.StreamReader, length: int, host: str) -> AsyncIterator[bytes]:
    budget = ProgressBudget(_STALLED_S_MAX)
    while length:
        began = loop_time()
        try:
            async with asyncio.timeout(budget.remaining_s):
                piece = await reader.read(min(length, _READ_BYTES))
        except OSError as error:  # TimeoutError is one.
            why = str(error) or f"it sent less than {BYTES_PER_S_MIN} bytes per second"
            raise ImportFailed(f"{host} has stopped sending: {why}") from error
        budget.record(len(piece), waited_s=loop_time() - began)
        if not piece:
            raise ImportFailed(f"{host} has ended the connection too early")
        length -= len(piece)
        yield piece
