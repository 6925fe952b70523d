"""A standby forwards the connections of clients that can use only its address."""

import asyncio
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from pool_master.core.state.pool import Pool
from pool_master.shell.api.leader import LeaderTracker
from pool_master.shell.http import forwarding
from pool_master.shell.http.calls import Health
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.forwarding import Forwarder
from pool_master.shell.http.peers import FORWARDED_CONNECTION, FORWARDED_FOR, Remote
from pool_master.shell.http.responses import error_response
from pool_master.shell.process.tls import server_context
from pool_master.shell.server import protocol
from pool_master.shell.server.app import make_app
from pool_master.shell.server.server import HttpServer, TcpListener, serve_http
from pool_master.shell.sessions import rate_limits
from pool_master.shell.sessions.sessions import Sessions
from shared.tls.client_proofs import ClientProofs
from shared.xenapi.errors import HostIsSlave, SessionInvalid, XenApiError
from shared.xenapi.paths import ONE_ADDRESS_HEADER
from tests.support.http import LIMITS, LOOPBACK, SESSION, FakeApi, eventually
from tests.support.keys import authority, client_tls
from tests.support.logins import LoginPool
from tests.support.public_certificates import issue
from vmpool.machine.config.machine_files import ETC
from vmpool.machine.joining import api_redirect

ASKING = {ONE_ADDRESS_HEADER: "true"}


class Masters:
    """A standby, a leader, and a client of the standby."""

    client: httpx.AsyncClient
    leader_server: HttpServer

    def __init__(self) -> None:
        self.standby, self.leader = FakeApi(), FakeApi()
        self.standby.is_leader = False
        self.address, self.trusted = "", client_tls()

    async def leader_address(self) -> str:
        return "" if self.leader.entered else self.address

    async def call(self, headers: dict[str, str] = ASKING, method: str = "VM.get_all") -> None:
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": [SESSION]}
        (await self.client.post("/jsonrpc", json=body, headers=headers)).raise_for_status()


@asynccontextmanager
async def two_masters(
    directory: Path, limits: protocol.HttpLimits = LIMITS
) -> AsyncIterator[Masters]:
    masters, files = Masters(), issue(authority(), directory / "api", LOOPBACK)
    (ca_file := directory / "ca.pem").write_text(authority().certificate)

    async def echo(request: Request) -> Response:
        return Response(await request.body(), headers={"Connection": "close"})

    def serve(api: FakeApi, *routes: Route) -> Any:
        forwarder = Forwarder(
            leader=masters.leader_address,
            tls_context=lambda: masters.trusted,
            is_leader=lambda: api.is_leader,
            is_public_name=lambda name: name == "pool.example.org",
            proofs=ClientProofs(files=files, ca_file=str(ca_file)),
        )
        listener = TcpListener(host=LOOPBACK, tls=server_context(files), forwarder=forwarder)
        return serve_http(make_app(api, LIMITS, extra_routes=routes), [listener], limits)

    async with (
        serve(masters.leader, Route("/echo", echo, methods=["PUT"])) as leader,
        serve(masters.standby) as standby,
        httpx.AsyncClient(
            base_url=f"https://{LOOPBACK}:{standby.port}",
            verify=ssl.create_default_context(cadata=authority().certificate),
            timeout=60,
            trust_env=False,
        ) as masters.client,
    ):
        masters.address = f"{LOOPBACK}:{leader.port}"
        masters.leader_server = leader
        yield masters


@pytest.mark.parametrize(
    "headers", [ASKING, {"User-Agent": "Mozilla/5.0"}, {"Host": "pool.example.org:8443"}]
)
async def test_only_clients_with_one_address_are_forwarded(
    tmp_path: Path, headers: dict[str, str]
) -> None:
    async with two_masters(tmp_path) as masters:
        await masters.call({})
        assert (await masters.client.get("/health", headers=headers)).status_code == 503
        await masters.call(headers)
        assert (len(masters.standby.calls), len(masters.leader.calls)) == (1, 1)
        content = os.urandom(4 << 20)
        for _ in range(2):  # The second request is the first of its connection.
            assert (
                await masters.client.put("/echo", content=content, headers=headers)
            ).content == content


async def test_a_forwarded_client_can_neither_hide_nor_pass_for_local(tmp_path: Path) -> None:
    async with two_masters(tmp_path) as masters:
        await masters.call()
        await masters.call(dict.fromkeys((FORWARDED_CONNECTION, FORWARDED_FOR), "192.0.2.9"))
        await masters.call({})
    assert len(masters.leader.calls) == 3
    for _, peer in masters.leader.calls:
        assert isinstance(peer, Remote)
        assert (peer.forwarded_for, peer.is_same_machine) == (LOOPBACK, False)
        with pytest.raises(XenApiError):
            await Sessions({}).authorize_metrics(HttpCredentials(), peer, Pool())


@pytest.mark.parametrize("header", [FORWARDED_CONNECTION, FORWARDED_FOR])
async def test_a_local_user_cannot_name_a_client(tmp_path: Path, header: str) -> None:
    async with two_masters(tmp_path) as masters:
        masters.client.base_url = httpx.URL(f"https://{masters.address}")
        await masters.call({header: "192.0.2.9"})
    ((_, peer),) = masters.leader.calls
    assert isinstance(peer, Remote)
    assert (peer.forwarded_for, peer.is_forwarded) == ("", header == FORWARDED_CONNECTION)


@pytest.mark.parametrize("is_member", [True, False])
async def test_only_a_machine_of_the_pool_gets_a_rate_limit_for_each_client(
    monkeypatch: pytest.MonkeyPatch, is_member: bool
) -> None:
    monkeypatch.setattr(
        rate_limits, "ADDRESS_LIMIT", rate_limits.RateLimit(burst=1, interval_s=3_600.0)
    )
    pool, standby = LoginPool(), "192.0.2.1"
    await pool.start_leader()
    pool.sessions.master_addresses = lambda: (standby,) * is_member

    async def logs_in(client: str, password: str = "secret") -> bool:
        peer = Remote(address=standby, forwarded_for=client, is_forwarded=bool(client))
        try:
            return bool(
                await pool.sessions.login("root", password, "", peer=peer, writer=cast("Any", pool))
            )
        except XenApiError:
            return False

    assert not await logs_in("203.0.113.1", "wrong")
    assert not await logs_in("203.0.113.1")
    assert await logs_in("203.0.113.2") == is_member
    assert await logs_in("")


async def test_neither_more_machines_nor_forged_addresses_lift_the_rate_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        rate_limits, "ADDRESS_LIMIT", rate_limits.RateLimit(burst=1, interval_s=3_600.0)
    )
    pool, first, second = LoginPool(), "192.0.2.1", "192.0.2.2"
    await pool.start_leader()
    pool.sessions.master_addresses = lambda: (first, second)

    async def log_in(machine: str, client: int, password: str = "secret") -> None:
        peer = Remote(address=machine, forwarded_for=f"203.0.113.{client}", is_forwarded=True)
        await pool.sessions.login("root", password, "", peer=peer, writer=cast("Any", pool))

    for client in range(2, 100):
        await log_in(first, client)
    for guesser, other in [((first, 2), (second, 2)), ((first, 100), (first, 101))]:
        with pytest.raises(XenApiError, match="wrong"):
            await log_in(*guesser, "guess")
        with pytest.raises(XenApiError, match="too many"):
            await log_in(*other)
    await log_in(first, 3)
    await log_in(second, 101)


async def test_a_forwarded_call_that_is_resent_is_executed_once(tmp_path: Path) -> None:
    async with two_masters(tmp_path) as masters:
        lost = asyncio.create_task(masters.call(method="VM.start"))
        await eventually(lambda: masters.leader.entered)
        lost.cancel()
        await eventually(lambda: not masters.leader_server.connections.connections)
        masters.leader.entered = 0
        masters.leader.release.set()
        await masters.call(method="VM.start")
    assert (len(masters.standby.calls), len(masters.leader.calls)) == (0, 1)


async def test_the_death_of_the_leader_during_a_call_is_reported(tmp_path: Path) -> None:
    async with two_masters(tmp_path) as masters:
        call = asyncio.create_task(masters.call(method="VM.start"))
        await eventually(lambda: masters.leader.entered)
        (connection,) = masters.leader_server.connections.connections
        connection.transport.abort()
        masters.leader.release.set()
        with pytest.raises(httpx.HTTPStatusError, match="502"):
            await call


async def test_idle_forwarded_connections_do_not_lock_out_their_address(tmp_path: Path) -> None:
    async with two_masters(tmp_path, protocol.HttpLimits(connections_per_network_max=1)) as masters:
        async with masters.client.stream("GET", "/ui/health", headers=ASKING):
            await masters.call()
        assert len(masters.leader.calls) == 1


@pytest.mark.parametrize("fault", ["unconfirmed", "untrusted", "dead", "unknown"])
async def test_the_standby_responds_itself_if_it_cannot_forward(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(forwarding, "LEADER_TIMEOUT_S", 0.0)
    async with two_masters(tmp_path) as masters:
        if fault == "unconfirmed":
            monkeypatch.setattr(protocol, "_FORWARDED_CONNECTION", b"")
        elif fault == "untrusted":
            masters.trusted = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        else:
            masters.address = f"{LOOPBACK}:1" if fault == "dead" else ""
        await masters.call()
        await masters.call()
    expected = LOOPBACK if fault == "unknown" else ""
    assert [peer.only_address for _, peer in masters.standby.calls] == [expected] * 2


@pytest.mark.parametrize("responds", [False, True])
async def test_a_call_waits_for_a_former_leader_only_if_that_responds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, responds: bool
) -> None:
    for name in ("LEADER_POLL_INTERVAL_S", "FORMER_LEADER_POLL_INTERVAL_S"):
        monkeypatch.setattr(forwarding, name, 0.01)
    async with two_masters(tmp_path) as masters:
        probes = iter([False, True])

        def health() -> Health:
            if next(probes, True):
                masters.leader.release.set()
            return Health(is_leader=False, details={})

        await masters.call()
        masters.standby.is_leader = True
        monkeypatch.setattr(masters.leader, "health", health)
        monkeypatch.setattr(forwarding, "CONNECT_TIMEOUT_S", 60.0 if responds else 0.0)
        with nullcontext() if responds else pytest.raises(httpx.HTTPStatusError, match="502"):
            await masters.call(method="event.from")
        masters.leader.is_leader = False
        if responds:
            with pytest.raises(httpx.RemoteProtocolError):
                await masters.call()
        await masters.call()
        assert len(masters.standby.calls) == 1


async def test_a_redirect_keeps_the_name() -> None:
    tracker = LeaderTracker()
    tracker.address = lambda: "192.0.2.1"
    with pytest.raises(HostIsSlave, match=r"pool\.example\.org"):
        await tracker.services_for_login(8443, "pool.example.org")


async def test_a_host_without_a_master_forwards_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = SimpleNamespace(
        authority=authority(), master_machines=[SimpleNamespace(address=LOOPBACK)]
    )
    store, address = cast("Any", SimpleNamespace(read=lambda: plan)), "127.0.0.2"
    monkeypatch.setattr(api_redirect, "ROOT", tmp_path)
    (tmp_path / ETC).mkdir(parents=True)
    tls = server_context(issue(authority(), tmp_path / ETC / "machine", address, LOOPBACK))
    async with two_masters(tmp_path) as masters:
        port = int(masters.address.partition(":")[2])
        monkeypatch.setattr(api_redirect, "API_PORT", port)
        listener = TcpListener(
            host=address, port=port, tls=tls, forwarder=api_redirect.make_forwarder(store)
        )
        async with serve_http(api_redirect.make_redirect_app(store, "uuid"), [listener], LIMITS):
            url = f"https://{address}:{port}/echo"
            assert (await masters.client.put(url, content=b"x")).status_code == 302
            assert (await masters.client.put(url, content=b"x", headers=ASKING)).content == b"x"
            masters.client.base_url = httpx.URL(f"https://{address}:{port}")
            await masters.call()
    assert [cast("Remote", peer).forwarded_for for _, peer in masters.leader.calls] == [LOOPBACK]


def test_the_session_of_a_former_leader_opens_no_password_dialog_in_a_browser() -> None:
    assert "WWW-Authenticate" not in error_response(SessionInvalid(SESSION)).headers
    assert "WWW-Authenticate" in error_response(SessionInvalid("")).headers
