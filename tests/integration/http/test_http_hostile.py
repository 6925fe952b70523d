"""The HTTP server with clients that are malformed, greedy, slow or idle."""

import asyncio
import contextlib
from contextlib import AsyncExitStack

import httpx
import pytest

from pool_master.shell.http.bodies import (
    BUFFERED_BYTES_MAX,
    SMALL_BODY_BYTES,
    BufferAccount,
    BufferTotals,
    RequestRejected,
)
from pool_master.shell.http.calls import Success
from pool_master.shell.http.parse_cost import VALUES_MAX
from pool_master.shell.server.protocol import HttpLimits
from shared.limits.quotas import POOL
from shared.xenapi.wording import format_size
from tests.support.http import (
    LIMITS,
    LOOPBACK,
    SESSION,
    SHORT_TIMEOUT_S,
    TIMEOUT_S,
    FakeApi,
    eventually,
    post,
    raw,
    serving,
)


async def test_invalid_xml_is_a_bad_request_with_a_plain_text_error() -> None:
    async with serving(FakeApi()) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        reply = await client.post(f"http://{LOOPBACK}:{server.port}/", content=b"{}")
    assert (reply.status_code, reply.headers["content-type"]) == (400, "text/plain")
    assert "Not a valid XML-RPC request" in reply.text


async def test_invalid_http_is_refused_and_closed() -> None:
    async with serving(FakeApi()) as server, raw(server.port) as client:
        await client.send(b"\x16\x03\x01 hello\r\n\r\n")
        status, _headers, _body = await client.read_response()
        assert status == 400
        assert await client.is_closed()


async def test_a_proxy_request_is_refused_with_an_explanation() -> None:
    async with serving(FakeApi()) as server, raw(server.port) as client:
        await client.send(b"CONNECT example.org:443 HTTP/1.1\r\nHost: example.org\r\n\r\n")
        assert (await client.read_response())[0] == 405
        assert await client.is_closed()


@pytest.mark.parametrize("split", [10, 60, 150, 1000])
async def test_a_client_that_offers_http_2_keeps_its_call(split: int) -> None:
    offer = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
    api = FakeApi()
    request = post("pool.get_all", headers=offer)
    async with serving(api) as server, raw(server.port) as client:
        for part in (
            request[:split],
            request[split:],
            post("second", headers=offer),
            post("third"),
        ):
            await client.send(part)
            await asyncio.sleep(0)
        assert [(await client.read_response())[0] for _ in range(3)] == [200, 200, 200]
    assert [call.method for call, _peer in api.calls] == ["pool.get_all", "second", "third"]


@pytest.mark.parametrize("path", ["/", "/jsonrpc"])
async def test_an_oversized_body_is_refused_for_a_client_that_writes_before_reading(
    path: str,
) -> None:
    api = FakeApi()
    async with serving(api) as server, raw(server.port) as client:
        body = b"x" * (LIMITS.body_bytes_max * 4)
        await client.send(b"POST %s HTTP/1.1\r\nHost: x\r\n" % path.encode())
        await client.send(b"Content-Length: %d\r\n\r\n" % len(body) + body)
        status, headers, text = await client.read_response()
        assert (status, headers["connection"]) == (413, "close")
        assert format_size(LIMITS.body_bytes_max).encode() in text
        assert await client.is_closed()
    assert api.calls == []


async def test_a_body_at_the_limit_is_taken_and_one_byte_more_is_not() -> None:
    call = b"<methodCall><methodName>a</methodName></methodCall>"
    limits = HttpLimits(body_bytes_max=len(call))
    async with serving(FakeApi(), limits) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        url = f"http://{LOOPBACK}:{server.port}/"
        assert (await client.post(url, content=call)).status_code == 200
        assert (await client.post(url, content=call + b" ")).status_code == 413


@pytest.mark.parametrize(
    ("length", "expect"),
    [(LIMITS.body_bytes_max + 1, "Expect: 100-continue\r\n"), (LIMITS.discard_bytes_max + 1, "")],
)
async def test_a_body_announced_too_large_is_refused_unsent(length: int, expect: str) -> None:
    async with serving(FakeApi()) as server, raw(server.port) as client:
        head = f"POST / HTTP/1.1\r\nHost: x\r\n{expect}Content-Length: {length}\r\n\r\n"
        await client.send(head.encode())
        assert (await client.read_response())[0] == 413


XML_OF_MANY = (
    b"<methodCall><methodName>VM.create</methodName><params><param><value>%s</value></param><param><value><array><data>"
    + b"<value/>" * VALUES_MAX
    + b"</data></array></value></param></params></methodCall>"
)
JSON_OF_MANY = (
    b'{"jsonrpc":"2.0","id":1,"method":"VM.create","params":["%s"' + b",[]" * VALUES_MAX + b"]}"
)


@pytest.mark.parametrize(("path", "call"), [("/", XML_OF_MANY), ("/jsonrpc", JSON_OF_MANY)])
async def test_an_unauthenticated_client_cannot_occupy_the_server_with_a_long_call(
    path: str, call: bytes
) -> None:
    api = FakeApi()
    async with serving(api) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        url = f"http://{LOOPBACK}:{server.port}{path}"
        for session in (b"OpaqueRef:guessed", b"nobody"):
            refused = await client.post(url, content=call % session)
            assert (refused.status_code, "SESSION_INVALID" in refused.text) == (200, True)
        assert api.calls == []
        answered = await client.post(url, content=call % SESSION.encode())
        assert "OpaqueRef:answer" in answered.text
    assert [call.method for call, _peer in api.calls] == ["VM.create"]


async def test_an_endless_chunked_body_is_cut_off() -> None:
    limits = HttpLimits(body_bytes_max=1000, discard_bytes_max=100_000)
    async with serving(FakeApi(), limits) as server, raw(server.port) as client:
        await client.send(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        with contextlib.suppress(ConnectionError):
            for _ in range(1000):
                await client.send(b"2710\r\n" + b"x" * 10_000 + b"\r\n")
        await eventually(lambda: not server.connections.connections)


@pytest.mark.parametrize(
    "head",
    [
        b"POST / HTTP/1.1\r\nHost: x\r\nA: " + b"x" * 40_000 + b"\r\nContent-Length: 0\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\n" + b"A: xxxxxx\r\n" * 5_000 + b"\r\n",
        b"POST /" + b"x" * 40_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nA: " + b"x" * 40_000,
        b"P" * 40_000,
    ],
    ids=["long line", "many lines", "long path", "unfinished line", "endless method"],
)
async def test_a_header_over_the_limit_is_refused(head: bytes) -> None:
    async with serving(FakeApi()) as server, raw(server.port) as client:
        await client.send(head)
        status, _headers, _body = await client.read_response()
        assert status in {400, 431}
        assert status == 431 or head.startswith(b"PP")
        assert await client.is_closed()


async def test_a_header_that_dribbles_is_closed() -> None:
    limits = HttpLimits(request_read_timeout_s=0.05)
    async with serving(FakeApi(), limits) as server, raw(server.port) as client:
        await client.send(b"POST / HTTP/1.1\r\nHos")
        assert (await client.read_response())[0] == 408
        assert await client.is_closed()


async def test_a_body_that_dribbles_is_closed() -> None:
    limits = HttpLimits(request_read_timeout_s=0.05)
    async with serving(FakeApi(), limits) as server, raw(server.port) as client:
        await client.send(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n<meth")
        assert (await client.read_response())[0] == 408
        assert await client.is_closed()


@pytest.mark.parametrize(
    "sent", [b"", b"\r\n", post("a")], ids=["nothing", "a blank line", "a call"]
)
async def test_a_connection_without_request_is_closed_after_its_time(sent: bytes) -> None:
    async with (
        serving(FakeApi(), HttpLimits(idle_timeout_s=SHORT_TIMEOUT_S)) as server,
        raw(server.port) as client,
    ):
        await client.send(sent)
        if sent.startswith(b"POST"):
            assert (await client.read_response())[0] == 200
        assert await client.is_closed()


async def test_a_client_that_never_reads_its_answer_is_dropped() -> None:
    api = FakeApi({"huge": Success("x" * 50_000_000)})
    async with (
        serving(api, HttpLimits(idle_timeout_s=SHORT_TIMEOUT_S)) as server,
        raw(server.port) as client,
    ):
        await client.send(post("huge"))
        await eventually(lambda: api.finished == ["huge"])
        await eventually(lambda: not server.connections.connections)


async def test_unread_responses_do_not_pile_up() -> None:
    api = FakeApi({"huge": Success("x" * 50_000_000)})
    async with serving(api) as server, AsyncExitStack() as stack:
        bodies = server.connections.bodies
        idle, other = [await stack.enter_async_context(raw(server.port)) for _ in range(2)]
        await idle.send(post("huge"))
        await eventually(lambda: bodies.total >= 50_000_000)
        bodies.total += BUFFERED_BYTES_MAX
        await other.send(post("huge"))
        assert (await other.read_response())[0] == 503
        bodies.total -= BUFFERED_BYTES_MAX
        assert len((await idle.read_response())[2]) > 50_000_000
        await eventually(lambda: bodies.total == 0)


@pytest.mark.parametrize(
    "limits", [HttpLimits(connections_per_network_max=1), HttpLimits(connections_max=1)]
)
async def test_idle_connections_are_evicted_and_waiting_ones_are_not(
    limits: HttpLimits,
) -> None:
    """Idle connections therefore lock out no client, and new connections abort no call."""
    api = FakeApi()
    async with serving(api, limits) as server, raw(server.port) as idle, raw(server.port) as busy:
        assert await idle.is_closed()
        await busy.send(post("VM.start"))
        await eventually(lambda: api.entered)
        async with raw(server.port) as late:
            assert await late.is_closed()
        api.release.set()
        assert (await busy.read_response())[0] == 200


async def test_data_from_unauthenticated_clients_is_not_buffered() -> None:
    """Nor is a large body of those who are signed in, if the server holds as much as it can already."""
    size = LIMITS.body_bytes_max
    head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size
    call = b"<methodCall><methodName>VM.start</methodName><params><param><value>%s</value>"
    stranger, known = ((call % x).ljust(size - 1) for x in (b"OpaqueRef:a", SESSION.encode()))
    async with serving(FakeApi()) as server, AsyncExitStack() as stack:
        bodies = server.connections.bodies
        clients = [await stack.enter_async_context(raw(server.port)) for _ in range(3)]
        await clients[0].send(head + stranger)
        await clients[1].send(head + known)
        await eventually(lambda: size - 2 * SMALL_BODY_BYTES <= bodies.total <= size)
        bodies.total += BUFFERED_BYTES_MAX
        await clients[2].send(head + known + b" ")
        assert (await clients[2].read_response())[0] == 503
        bodies.total -= BUFFERED_BYTES_MAX
        await clients[0].send(b" ")
        assert b"SESSION_INVALID" in (await clients[0].read_response())[2]
    assert (bodies.total, bodies.by_owner) == (0, {})


def test_unread_responses_count_per_user_and_do_not_block_the_pools_jobs() -> None:
    bodies = BufferTotals()

    def hold(owner: str, address: str, size: int) -> None:
        body = BufferAccount(bodies)
        body.address = address
        body.charge_to(owner)
        body.grow(size)

    hold("eve", "192.0.2.1", BUFFERED_BYTES_MAX // 2)
    with pytest.raises(RequestRejected, match="128 MiB per user"):
        hold("eve", "192.0.2.2", 1)
    hold("bob", "192.0.2.1", BUFFERED_BYTES_MAX // 2)
    hold(POOL, "192.0.2.3", 1)
