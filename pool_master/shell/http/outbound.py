"""HTTP requests to user-supplied URLs, with protection against SSRF.

A master can reach addresses that its users cannot, which invites server-side request forgery
(SSRF). It therefore refuses to connect to itself, to the pool's machines, and to link-local
addresses, where clouds serve secrets.

A name is resolved once, and the connection goes to an address that was checked. This defeats DNS
rebinding. The target of a redirect is checked like the original URL.

With an HTTP proxy, addresses and locally resolvable names are checked in the same way. The proxy
then resolves the name again, and also receives the names that this machine cannot resolve.
"""

import asyncio
import http.client
import io
import ssl
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Final, cast
from urllib.parse import SplitResult, urljoin, urlsplit

from pool_master.config import is_loopback
from pool_master.core.state.pool import Pool
from pool_master.shell.http.addresses import netloc_of
from shared.limits.names import is_dns_name, is_url
from shared.network.http_proxy import HttpProxy
from shared.network.outbound import is_permitted, resolve
from shared.network.outside_servers import outside_context
from shared.network.progress import BYTES_PER_S_MIN, ProgressBudget
from shared.process.event_loop import loop_time
from shared.protocol.address_policy import AddressPolicy
from shared.xenapi.enums import Role
from shared.xenapi.errors import ImportFailed
from shared.xenapi.wording import format_size

REDIRECTS_MAX: Final = 5
_RESPONSE_TIMEOUT_S: Final = 30.0
_CONNECT_TIMEOUT_S: Final = 10.0
# Behind a proxy, DNS queries for external names may get no response. This allows for one retry.
_PROXIED_RESOLVE_TIMEOUT_S: Final = 6.0
_STALL_TIMEOUT_S: Final = 60.0
_READ_BYTES: Final = 1 << 20
_LENGTH_DIGITS_MAX: Final = 18
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_REDIRECT_STATUSES: Final = (301, 302, 303, 307, 308)
_SUCCESS_STATUSES: Final = range(200, 300)

# Returns whether a master may connect to an IP address on behalf of a user.
AddressFilter = Callable[[str], bool]


def allow_any_address(_address: str) -> bool:
    """Return True for every address: the `AddressFilter` for a pool that `is_local_pool`."""
    return True


Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def external_address_filter(machines: Iterable[str]) -> AddressFilter:
    """Return a filter that rejects local and special-purpose addresses, and `machines`.

    `machines` are the names or addresses of the pool's machines, which are resolved here.
    """
    return partial(is_permitted, pool_addresses=await _resolve_all(machines))


def machines_of(pool: Pool, masters: Iterable[str]) -> list[str]:
    """Return the addresses or names of the pool's hosts and masters, some with a port."""
    hosts = [each for host in pool.hosts.values() for each in (host.address, host.peer_address)]
    return [*hosts, *masters]


def is_local_pool(pool: Pool) -> bool:
    """Return whether the pool can be reached only from its own machine, as after `vmpool up`."""
    return is_loopback(urlsplit(pool.master_url).hostname or "")


async def address_policy(pool: Pool, masters: Iterable[str], role: Role) -> AddressPolicy:
    """Return the addresses that a migration to another pool must not connect to.

    These are the addresses of this pool's hosts and `masters`. `role` is that of the user who has
    authorized the migration. For a pool-operator or higher in a local pool, the policy is
    unrestricted, because two local pools can reach each other only through the loopback interface.
    """
    if is_local_pool(pool) and role.includes(Role.POOL_OPERATOR):
        return AddressPolicy(is_unrestricted=True)
    return AddressPolicy(pool_addresses=await _resolve_all(machines_of(pool, masters)))


async def _resolve_all(machines: Iterable[str]) -> tuple[str, ...]:
    """Return the sorted IP addresses of the machines, ignoring names that do not resolve."""
    return tuple(sorted({each for name in host_names(machines) for each in await resolve(name)}))


def host_names(machines: Iterable[str]) -> list[str]:
    """Return the distinct names or addresses of machines, without ports and brackets."""
    names = set[str]()
    for machine in filter(None, machines):
        with suppress(ValueError):  # A host can report any address.
            names.add(urlsplit(f"//{netloc_of(machine, None)}").hostname or "")
    return sorted(names)


@asynccontextmanager
async def open_download(
    url: str,
    is_allowed: AddressFilter,
    *,
    proxy: HttpProxy | None = None,
    keeps_https: bool = False,
) -> AsyncIterator[tuple[int, AsyncIterator[bytes]]]:
    """Start a download, following redirects, and yield its size in bytes and its chunks.

    With `keeps_https`, a redirect from HTTPS to HTTP is refused.

    Raises:
        ImportFailed: the address is not permitted, the file is unavailable or empty, or its size is
            unknown. Reading the chunks raises it too, if the server stalls or disconnects.
    """
    lookups_s = REDIRECTS_MAX * _PROXIED_RESOLVE_TIMEOUT_S if proxy else 0
    try:
        async with asyncio.timeout(_RESPONSE_TIMEOUT_S + lookups_s):
            length, (reader, writer) = await _follow_redirects(
                url, is_allowed, proxy, keeps_https=keeps_https
            )
    except TimeoutError as error:
        raise ImportFailed(f"{_describe(urlsplit(url), proxy)} does not respond") from error
    try:
        yield length, _read_content(reader, length, urlsplit(url).hostname or "")
    finally:
        writer.transport.abort()


async def post_external(
    url: str,
    body: bytes,
    headers: Mapping[str, str],
    is_allowed: AddressFilter,
    *,
    tls_context: ssl.SSLContext | None = None,
    response_bytes_max: int = 0,
    proxy: HttpProxy | None = None,
) -> bytes:
    """POST a body to a user-supplied URL, and return the body of the successful response.

    If `body` is empty, the request is a GET. A response without Content-Length counts as empty.

    Args:
        tls_context: determines the trusted certificates; by default those of the system.
        response_bytes_max: the response is truncated to this size, so by default it is empty.

    Raises:
        ImportFailed: the address is not permitted, the server is unreachable, or the status is not
            2xx (redirects are not followed). The message contains only the URL's host.
    """
    url_parts = urlsplit(url)
    if not is_url(url):
        raise ImportFailed(f"the URL for {url_parts.hostname} is invalid")
    try:
        async with asyncio.timeout(_RESPONSE_TIMEOUT_S):
            reader, writer = await _connect(url_parts, is_allowed, proxy, tls_context)
            try:
                status, response_headers = await _send_request(
                    url_parts, (reader, writer), proxy, headers, body
                )
                length = min(int(response_headers.get("Content-Length", "0")), response_bytes_max)
                response = await reader.readexactly(length)
            finally:
                writer.transport.abort()
    except (OSError, EOFError, ValueError, http.client.HTTPException) as error:
        raise ImportFailed(f"{_describe(url_parts, proxy)} does not respond: {error!r}") from error
    if status not in _SUCCESS_STATUSES:
        raise ImportFailed(f"{_describe(url_parts, proxy)} responded with HTTP status {status}")
    return response


async def _follow_redirects(
    url: str, is_allowed: AddressFilter, proxy: HttpProxy | None, *, keeps_https: bool
) -> tuple[int, Connection]:
    """Request a file, and return its size and the connection, positioned at the body.

    Raises:
        ImportFailed: a URL is invalid, not permitted or unreachable, there are more than
            REDIRECTS_MAX redirects, or the response lacks status 200 or a positive Content-Length.
    """
    for _ in range(REDIRECTS_MAX + 1):
        if not is_url(url) or not (url_parts := urlsplit(url)).hostname:
            raise ImportFailed(f"not a valid HTTP or HTTPS URL: {url}")
        reader, writer = await _connect(url_parts, is_allowed, proxy)
        server = _describe(url_parts, proxy)
        try:
            status, headers = await _send_request(url_parts, (reader, writer), proxy, {})
        except (OSError, EOFError, ValueError, http.client.HTTPException) as error:
            writer.transport.abort()
            raise ImportFailed(f"{server} does not respond: {error}") from error
        except BaseException:
            writer.transport.abort()
            raise
        length = headers.get("Content-Length", "")
        is_number = length.isdecimal() and len(length) <= _LENGTH_DIGITS_MAX
        if status == http.client.OK and is_number and int(length):
            return int(length), (reader, writer)
        writer.transport.abort()
        if status not in _REDIRECT_STATUSES:
            reason = (
                f"responded with HTTP status {status}"
                if status != http.client.OK
                else "did not report the file's size"
            )
            raise ImportFailed(f"{server} {reason}: {url}")
        url = _redirect_target(url, headers.get("Location", ""), server)
        if keeps_https and (url_parts.scheme, urlsplit(url).scheme) == ("https", "http"):
            raise ImportFailed(f"{server} redirects from HTTPS to HTTP, which is not secure")
    raise ImportFailed(f"{url} redirects too often")


def _redirect_target(url: str, location: str, server: str) -> str:
    """Return the URL to which a server redirects, or raise ImportFailed without quoting it."""
    with suppress(ValueError):
        if is_url(target := urljoin(url, location)) and urlsplit(target).hostname:
            return target
    raise ImportFailed(f"the redirect of {server} is not a valid HTTP or HTTPS URL")


async def resolve_permitted(name: str, is_allowed: AddressFilter) -> list[str]:
    """Resolve a host name, and return its IP addresses if the filter permits all of them.

    Raises:
        ImportFailed: the name does not resolve, or one of its addresses is not permitted.
    """
    return _assert_permitted(name, await resolve(name), is_allowed)


def _assert_permitted(name: str, addresses: list[str], is_allowed: AddressFilter) -> list[str]:
    if not addresses:
        raise ImportFailed(f"cannot resolve the host name {name}")
    if not all(map(is_allowed, addresses)):
        raise ImportFailed(
            f"{name} belongs to this pool or is a special-purpose address: masters do not connect "
            "to it for users"
        )
    return addresses


async def _connect(
    url_parts: SplitResult,
    is_allowed: AddressFilter,
    proxy: HttpProxy | None,
    tls_context: ssl.SSLContext | None = None,
) -> Connection:
    """Connect to a URL's host at its first reachable address or by proxy, if that is permitted.

    HTTPS is verified with `tls_context`, by default with the system's certificates.

    Raises:
        ImportFailed: the host is unreachable or not permitted. Unless the filter is
            `allow_any_address`, this machine itself is never permitted.
    """
    name = url_parts.hostname or ""
    if proxy and proxy.applies_to(name):
        await _check_proxied_host(name.rstrip("."), is_allowed)
        return await _connect_to_proxy(url_parts, proxy, tls_context)
    addresses = await resolve_permitted(name, is_allowed)
    is_secure = url_parts.scheme == "https"
    last_error: Exception = OSError()
    for address in addresses:
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                connection = await asyncio.open_connection(
                    address,
                    url_parts.port or _DEFAULT_PORTS[url_parts.scheme],
                    ssl=tls_context or outside_context() if is_secure else None,
                    server_hostname=name if is_secure else None,
                    limit=_READ_BYTES,
                )
        except (OSError, ValueError) as error:  # ValueError: the port is invalid.
            last_error = error
            continue
        local_address, remote_address = (
            connection[1].get_extra_info(x)[0] for x in ("sockname", "peername")
        )
        if local_address != remote_address or is_allowed is allow_any_address:
            return connection
        connection[1].transport.abort()
        raise ImportFailed(f"{name} belongs to this pool: masters do not connect to it for users")
    raise ImportFailed(f"{name} cannot be reached: {last_error}") from last_error


async def _check_proxied_host(name: str, is_allowed: AddressFilter) -> None:
    """Raise ImportFailed unless a host is permitted, or is a name that does not resolve here."""
    addresses: list[str] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(_PROXIED_RESOLVE_TIMEOUT_S):
            addresses = await resolve(name)
    # A proxy might decode anything else, such as %31%32%37.0.0.1, to a forbidden address.
    if addresses or not is_dns_name(name):
        _assert_permitted(name, addresses, is_allowed)


async def _connect_to_proxy(
    url_parts: SplitResult, proxy: HttpProxy, tls_context: ssl.SSLContext | None
) -> Connection:
    """Connect to the proxy. For HTTPS, also open a tunnel, and verify the server at its end."""
    address, server = urlsplit(proxy.url), _describe(url_parts, proxy)
    try:
        authority = _authority(url_parts, _DEFAULT_PORTS[url_parts.scheme])
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            connection = await asyncio.open_connection(
                address.hostname, address.port, limit=_READ_BYTES
            )
        with ExitStack() as on_failure:
            on_failure.callback(connection[1].transport.abort)
            if url_parts.scheme == "https":
                await _open_tunnel(connection, authority, proxy)
                context = tls_context or outside_context()
                await connection[1].start_tls(context, server_hostname=url_parts.hostname)
            on_failure.pop_all()
    except (OSError, EOFError, ValueError, http.client.HTTPException) as error:
        raise ImportFailed(f"{server} cannot be reached: {str(error) or 'timeout'}") from error
    return connection


async def _open_tunnel(connection: Connection, authority: str, proxy: HttpProxy) -> None:
    headers = {"Host": authority, **proxy.headers}
    status, _ = await _exchange(connection, f"CONNECT {authority}", headers)
    if status not in _SUCCESS_STATUSES:
        raise ConnectionError(f"the proxy responded with HTTP status {status}")
    # Bytes that arrive before the TLS handshake would be read as if the server had sent them.
    cast("asyncio.Transport", connection[1].transport).pause_reading()
    if connection[0]._buffer:  # type: ignore[attr-defined]
        raise ConnectionError("the proxy sent data before the TLS handshake")


def _authority(url_parts: SplitResult, default_port: int | None = None) -> str:
    """Return HOST:PORT with exactly the host that was checked. A bad port raises ValueError."""
    host, port = url_parts.hostname or "", url_parts.port or default_port
    return (f"[{host}]" if ":" in host else host) + (f":{port}" if port else "")


def _describe(url_parts: SplitResult, proxy: HttpProxy | None) -> str:
    """Return a URL's host for an error message, with the proxy that may have caused the error."""
    name = url_parts.hostname or ""
    return f"{name} (through the proxy {proxy.url})" if proxy and proxy.applies_to(name) else name


async def _send_request(
    url_parts: SplitResult,
    connection: Connection,
    proxy: HttpProxy | None,
    headers: Mapping[str, str],
    body: bytes = b"",
) -> tuple[int, http.client.HTTPMessage]:
    """Send a POST if there is a body, otherwise a GET; return the status and the headers."""
    target = (
        f"{url_parts.path or '/'}?{url_parts.query}" if url_parts.query else url_parts.path or "/"
    )
    all_headers = {"Host": _authority(url_parts), "User-Agent": "vmpool", "Accept": "*/*"}
    all_headers |= {"Accept-Encoding": "identity", "Connection": "close", **headers}
    if body:
        all_headers["Content-Length"] = str(len(body))
    if proxy and url_parts.scheme == "http" and proxy.applies_to(url_parts.hostname or ""):
        target = f"http://{_authority(url_parts)}{target}"
        all_headers |= proxy.headers
    return await _exchange(connection, f"{'POST' if body else 'GET'} {target}", all_headers, body)


async def _exchange(
    connection: Connection, request: str, headers: Mapping[str, str], body: bytes = b""
) -> tuple[int, http.client.HTTPMessage]:
    """Send `request`, which is a method and a target; return the response's status and headers."""
    reader, writer = connection
    lines = [f"{request} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    writer.write("\r\n".join((*lines, "", "")).encode() + body)
    try:
        line, _, rest = (await reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")
    except asyncio.LimitOverrunError as error:
        raise ValueError("the response header is too large") from error
    status = int(line.partition(b" ")[2].partition(b" ")[0])
    if status == http.client.PROXY_AUTHENTICATION_REQUIRED:
        raise ImportFailed(
            "the HTTP proxy requires a valid user name and password (HTTP status 407): set them "
            "with `vmpool pool proxy --as NAME`"
        )
    return status, http.client.parse_headers(io.BytesIO(rest))


async def _read_content(
    reader: asyncio.StreamReader, length: int, host: str
) -> AsyncIterator[bytes]:
    """Yield `length` bytes in chunks. Raise ImportFailed if the server stalls or closes."""
    budget = ProgressBudget(_STALL_TIMEOUT_S)
    while length:
        started_at = loop_time()
        try:
            async with asyncio.timeout(budget.remaining_s):
                chunk = await reader.read(min(length, _READ_BYTES))
        except OSError as error:  # OSError includes TimeoutError.
            reason = str(error) or f"it sent less than {format_size(BYTES_PER_S_MIN)} per second"
            raise ImportFailed(f"{host} has stopped sending: {reason}") from error
        budget.record(len(chunk), waited_s=loop_time() - started_at)
        if not chunk:
            raise ImportFailed(f"{host} closed the connection before the end of the file")
        length -= len(chunk)
        yield chunk
