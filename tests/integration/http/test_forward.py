"""Forwarding a request to another server on behalf of the client."""

import asyncio
from pathlib import Path

from starlette.applications import Starlette
from starlette.datastructures import URL
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from pool_master.shell.http.addresses import is_leader_at
from pool_master.shell.http.forward import proxy_request
from pool_master.shell.http.forwarding import Forwarder
from pool_master.shell.http.peers import CLIENT_PROOFS, Peer, Remote, peer_of
from pool_master.shell.process.tls import server_context
from pool_master.shell.server.server import TcpListener, serve_http
from shared.tls.certificates import CertificateFiles
from shared.tls.client_proofs import ClientProofs
from shared.tls.trust import api_client_context
from tests.support.http import LIMITS, LOOPBACK, SESSION, FakeApi, serving
from vmpool.machine.config.certificate_authority import Authority, new_key, public_key_of


def request(query: str, **headers: str) -> Request:
    lines = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope = {"type": "http", "headers": lines, "query_string": query.encode()}
    return Request({**scope, "client": ("203.0.113.5", 1)})


async def test_clients_with_a_session_get_the_leaders_response() -> None:
    asked = request(f"session_id={SESSION}")
    async with serving(FakeApi()) as server:
        url = URL(f"http://{LOOPBACK}:{server.port}/")
        answer = await proxy_request(url, asked, None)
        assert answer is not None
        assert (answer.status_code, answer.headers["content-type"]) == (200, "text/plain")
        assert b"XenAPI" in bytes(answer.body)
        missing = await proxy_request(url.replace(path="/nothing"), asked, None)
        assert missing is not None
        assert missing.status_code == 404
        assert await proxy_request(url, request("host=true"), None) is None
    assert await proxy_request(url, asked, None) is None, "the leader is gone"


async def test_a_master_leads_if_it_says_so_itself() -> None:
    api = FakeApi()
    async with serving(api) as server:
        for address, port in ((LOOPBACK, server.port), (f"{LOOPBACK}:{server.port}", 1)):
            assert await is_leader_at(address, port, uses_tls=False)
        api.is_leader = False
        assert not await is_leader_at(LOOPBACK, server.port, uses_tls=False)
    assert not await is_leader_at(LOOPBACK, server.port, uses_tls=False)


async def test_a_password_is_sent_only_to_a_verified_member_of_the_pool(tmp_path: Path) -> None:
    """Xen Orchestra names one for what helps with a host, at each host's address."""

    peers: list[Peer] = []

    async def echo(asked: Request) -> Response:
        peers.append(peer_of(asked.scope))
        return PlainTextResponse(asked.headers.get("authorization", ""))

    ours, key = Authority.create("lab"), new_key()
    files = CertificateFiles(certificate=tmp_path / "certificate", key=tmp_path / "key")
    files.certificate.write_text(ours.sign((LOOPBACK,), public_key_of(key)))
    files.key.write_bytes(key)
    asked = request("", authorization="Basic cm9vdDpzZWNyZXQ=")
    app = Starlette(routes=[Route("/system-status", echo)])
    (ca_file := tmp_path / "ca.pem").write_text(ours.certificate)
    proofs = ClientProofs(files=files, ca_file=str(ca_file))
    asked.scope["state"] = {CLIENT_PROOFS: proofs}
    forwarder = Forwarder(
        leader=lambda: asyncio.sleep(0, ""), tls_context=api_client_context, proofs=proofs
    )
    listener = TcpListener(host=LOOPBACK, tls=server_context(files), forwarder=forwarder)
    async with serve_http(app, [listener], LIMITS) as server:
        url = URL(f"https://{LOOPBACK}:{server.port}/system-status")
        answer = await proxy_request(url, asked, api_client_context(text=ours.certificate))
        assert answer is not None
        assert bytes(answer.body) == b"Basic cm9vdDpzZWNyZXQ="
        assert isinstance(peers[0], Remote)
        assert (peers[0].address, peers[0].forwarded_for) == (LOOPBACK, "203.0.113.5")
        forged = request("", **asked.headers, host="standby", origin="https://attacker.example")
        assert await proxy_request(url, forged, api_client_context(text=ours.certificate)) is None
        stranger = api_client_context(text=Authority.create("lab").certificate)
        for trusted in (stranger, None):
            assert await proxy_request(url, asked, trusted) is None
