"""Redirecting clients to hosts, and the limits on the upload headers that hosts report."""

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest
from starlette.requests import Request

from pool_master.core.log import events as ev
from pool_master.shell.transfers.redirects import DirectUpload, can_redirect
from shared.messaging.topics import Topics
from shared.protocol.codec import encode
from shared.protocol.requests.transfer import USER_AGENT, TransferEnded, UploadHeader
from shared.xenapi.errors import VdiIoError
from tests.support.facts import HOST, HOST_2, a_pool, host_uuid
from tests.support.spec import given
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus


async def visit_of(*answers: Any) -> DirectUpload:
    """An import at a host that answers so, and then again as at last."""
    left, topics, broker = list(answers), Topics("pool"), MemoryBroker(random.Random(0))

    def answer(*_: Any) -> bytes:
        return encode(left.pop(0) if len(left) > 1 else left[0])

    await MemoryBus(broker, "host").serve(topics.requests(host_uuid(1)), answer)
    access = SimpleNamespace(bus=MemoryBus(broker, "master"), topics=topics)
    caller = SimpleNamespace(access=access, pool=given(*a_pool(1)).pool)
    return DirectUpload(cast("Any", caller), HOST, "visit")


async def test_an_index_is_assembled_from_its_parts() -> None:
    visit = await visit_of(UploadHeader(size=3, index=b"ab"), UploadHeader(size=3, index=b"c"))
    said = await visit.read_header()
    assert said is not None
    assert said.index == b"abc"


async def test_there_is_no_header_if_the_client_does_not_connect() -> None:
    assert await (await visit_of(TransferEnded())).read_header() is None


@pytest.mark.parametrize(
    "said",
    [
        UploadHeader(size=1 << 40, index=b"x"),
        UploadHeader(size=5),
    ],
)
async def test_an_oversized_index_is_rejected(said: UploadHeader) -> None:
    visit = await visit_of(UploadHeader(size=1_000, index=b"x"), said)
    with pytest.raises(VdiIoError):
        await visit.read_header()


def test_no_redirect_to_an_address_that_is_mistaken_for_the_leader() -> None:
    """Xen Orchestra takes the leader for the pool's master, which is another machine if the leader has no host."""
    example = given(*a_pool(2))
    scope = {"type": "http", "scheme": "https", "client": ("192.0.2.99", 1), "headers": []}
    request = Request({**scope, "server": ("192.0.2.1", 443), "path": "/", "query_string": b""})

    def reachable() -> list[bool]:
        urls = [f"https://{example.host(host).address}:7465/x" for host in (HOST, HOST_2)]
        return [can_redirect(example.pool, request, url) for url in urls]

    for number, address, expected in (
        (2, example.host(HOST).address, [True, True]),
        (3, "198.51.100.1", [False, True]),
    ):
        example.and_given(ev.MasterElected(term=number, master="m", address=address))
        assert reachable() == expected
    own = Request({**request.scope, "headers": [(b"user-agent", USER_AGENT.encode())]})
    assert can_redirect(example.pool, own, f"https://{example.host(HOST).address}:7465/x")
    assert not can_redirect(
        example.pool, request, "https://192.0.2.7/x\r\nSet-Cookie: session_id=a"
    )
