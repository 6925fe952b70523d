"""Local programs read the metrics without logging in. Web pages in a local browser do not."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest
from prometheus_client import CollectorRegistry, Counter

from host_agent.shell.metrics.endpoint import serving_metrics
from pool_master.core.state.pool import Pool
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.peers import Peer
from pool_master.shell.server.app import make_app
from pool_master.shell.server.protocol import HttpLimits
from pool_master.shell.server.server import TcpListener, serve_http
from pool_master.shell.sessions.sessions import Sessions
from shared.network import local_requests
from shared.network.local_requests import may_come_from_web_page
from tests.support.http import FakeApi

PROGRAMS: tuple[dict[str, str], ...] = (
    {},
    {"Host": "localhost:8080"},
    {"Host": "[::1]:8080"},
    {"Host": socket.gethostname()},
    {"Host": "Master1.example.org:8080"},
    {"Sec-Fetch-Site": "none"},
)
PAGES = (
    {"Origin": "https://evil.example"},
    {"Origin": "null"},
    {"Sec-Fetch-Site": "cross-site"},
    {"Sec-Fetch-Site": "same-site"},
    {"Host": "evil.example:8080"},
    {"Host": "evil.example:8080", "Origin": "http://evil.example:8080"},
    {"Host": "localhost.evil.example"},
    {"Host": "127.0.0.1.evil.example"},
    {"Host": "[evil"},
)


class ApiWithSessions(FakeApi):
    async def authorize_metrics(self, credentials: HttpCredentials, peer: Peer) -> None:
        await Sessions({}).authorize_metrics(credentials, peer, Pool())


@asynccontextmanager
async def metrics_url(program: str) -> AsyncIterator[str]:
    registry = CollectorRegistry()
    Counter("secret", "a value", registry=registry)
    if program == "agent":
        async with serving_metrics(registry, 0) as port:
            yield f"http://127.0.0.1:{port}/metrics"
        return
    app = make_app(ApiWithSessions(), HttpLimits(), registry=registry)
    async with serve_http(app, [TcpListener(host="127.0.0.1")], HttpLimits()) as server:
        yield f"http://127.0.0.1:{server.port}/metrics"


@pytest.mark.parametrize("program", ["master", "agent"])
async def test_only_local_programs_read_the_metrics_without_credentials(
    program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "hosts").write_text("127.0.1.1 master1.example.org # evil.example\n")
    monkeypatch.setattr(local_requests, "HOSTS_FILE", tmp_path / "hosts")
    async with metrics_url(program) as url, httpx.AsyncClient(timeout=30) as client:
        for headers in PAGES:
            reply = await client.get(url, headers=headers)
            assert reply.status_code in {401, 403}, headers
            assert "secret" not in reply.text
        for headers in PROGRAMS:
            reply = await client.get(url, headers=headers)
            assert "secret_total" in reply.text, headers
            assert "access-control-allow-origin" not in reply.headers


def test_over_https_a_program_may_use_any_name_of_the_master() -> None:
    named = {"host": "pool.example.org"}
    assert not may_come_from_web_page(named, is_encrypted=True)
    assert may_come_from_web_page({**named, "sec-fetch-site": "same-origin"}, is_encrypted=True)
