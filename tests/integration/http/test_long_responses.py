"""A long response equals a short one, and is computed only as fast as its client reads it."""

import asyncio
import json
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, Final

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st
from starlette.requests import Request

from pool_master.core.schema.streaming import Part, Streamed
from pool_master.shell.http import jsonrpc, streaming, xmlrpc
from pool_master.shell.http.calls import Call, Success
from pool_master.shell.http.peers import Peer
from pool_master.shell.http.streaming import PLACEHOLDER, divide
from tests.support.http import LOOPBACK, TIMEOUT_S, FakeApi, sdk, serving

REQUEST: Final = {"jsonrpc": "2.0", "id": 1, "method": "VM.get_all", "params": []}
TEXT: Final = 50_000 * "x"
TEXTS: Final = st.text('a<",', max_size=5) | st.just(PLACEHOLDER)
VALUES: Final = st.recursive(
    TEXTS | st.integers(0, 9), lambda x: st.lists(x) | st.dictionaries(TEXTS, x), max_leaves=20
)


class LongApi(FakeApi):
    """Responds with a list of `count` texts, and fails instead of producing number `fails_at`."""

    def __init__(self, count: int, fails_at: int = -1) -> None:
        super().__init__()
        self.count, self.fails_at, self.produced = count, fails_at, 0
        self.released = asyncio.Event()

    async def call(self, call: Call, peer: Peer) -> Any:
        assert call.resources is not None
        self.released.clear()
        call.resources.callback(self.released.set)
        value: Any = Streamed(False, self._parts())
        return Success(value)

    def _parts(self) -> Iterator[Part]:
        for number in range(self.count):
            assert number != self.fails_at
            assert not self.released.is_set()
            self.produced += 1
            yield [TEXT]


@pytest.fixture(autouse=True)
def _small_buffer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streaming, "BUFFERED_RESPONSE_BYTES_MAX", 20 * len(TEXT))


async def post(api: FakeApi, encoding: str = "identity") -> httpx.Response:
    async with serving(api) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        url = f"http://{LOOPBACK}:{server.port}/jsonrpc"
        return await client.post(url, json=REQUEST, headers={"Accept-Encoding": encoding})


def raw_request(version: str) -> bytes:
    body = json.dumps(REQUEST)
    return f"POST /jsonrpc HTTP/{version}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


@given(VALUES)
def test_a_value_has_the_same_encoding_however_it_is_divided(value: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(streaming, "PART_BYTES_MAX", 8)
        for syntax in (jsonrpc.SYNTAX, xmlrpc.SYNTAX):
            if isinstance(divided := divide(value), Streamed):
                pieces = syntax.encode_within(syntax.encode([PLACEHOLDER]), divided)
                assert b"".join(pieces) == syntax.encode([value])


@pytest.mark.parametrize(
    ("count", "encoding", "has_length"),
    [(10, "identity", True), (100, "identity", False), (100, "gzip", True)],
)
async def test_only_a_response_beyond_the_buffer_is_chunked(
    count: int, encoding: str, *, has_length: bool
) -> None:
    response = await post(LongApi(count), encoding)
    assert response.json()["result"] == count * [TEXT]
    assert ("content-length" in response.headers) == has_length


async def test_the_official_sdk_reads_chunks_and_reuses_its_connection() -> None:
    async with serving(LongApi(100)) as server:
        with sdk(f"http://{LOOPBACK}:{server.port}") as session:
            for _ in range(2):
                response = await asyncio.to_thread(getattr(session, "VM.get_all"))
                assert response["Value"] == 100 * [TEXT]
            assert len(server.connections.connections) == 1


async def test_the_rest_of_a_long_response_takes_no_turn_from_short_ones() -> None:
    pacers, sent = streaming.Pacers(), list[Any]()
    state = {"body": SimpleNamespace(grow=lambda _size: None)}
    request = Request({"type": "http", "http_version": "1.1", "state": state})
    pieces = (TEXT.encode() for _ in range(100))
    response = await streaming.sliced_response(request, pieces, "text/xml", pacers=pacers)
    pacers.beginning.wait = pytest.fail  # type: ignore[method-assign]

    async def send(message: Any) -> None:
        sent.append(message.get("body", b""))

    await response(request.scope, asyncio.Queue[Any]().get, send)
    assert b"".join(sent) == 100 * TEXT.encode()


async def test_an_http_1_0_client_gets_no_chunks() -> None:
    async with serving(LongApi(100)) as server:
        reader, writer = await asyncio.open_connection(LOOPBACK, server.port)
        writer.write(raw_request("1.0"))
        response = await reader.read()
        writer.close()
    assert json.loads(response.partition(b"\r\n\r\n")[2])["result"] == 100 * [TEXT]


async def test_a_response_that_fails_does_not_look_complete() -> None:
    assert (await post(LongApi(100, fails_at=10))).json()["error"]["message"] == "INTERNAL_ERROR"
    with pytest.raises(httpx.TransportError):
        await post(LongApi(100, fails_at=90))


@pytest.mark.parametrize("disconnects", [False, True], ids=["stalls", "disconnects"])
async def test_a_client_that_stops_reading_stops_the_work(
    monkeypatch: pytest.MonkeyPatch, *, disconnects: bool
) -> None:
    monkeypatch.setattr(streaming, "GRACE_PERIOD_S", TIMEOUT_S if disconnects else 0.2)
    api = LongApi(100_000)
    async with serving(api) as server, asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(LOOPBACK, server.port)
        writer.write(raw_request("1.1"))
        await reader.readline()
        if disconnects:
            writer.close()
        await api.released.wait()
        writer.close()
    assert api.produced < 2_000
