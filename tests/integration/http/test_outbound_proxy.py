"""Requests that leave the pool use its HTTP proxy, and requests within the pool use no proxy."""

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from pool_master.shell.hosts.fencing import FenceAgent
from pool_master.shell.http import outbound
from pool_master.shell.http.join_tokens import JoinTokens
from pool_master.shell.http.post import post
from pool_master.shell.process.tls import server_context
from pool_master.shell.sessions.oidc import LoginAttempt, OidcProvider, ProviderUnavailable
from shared.network.http_proxy import HttpProxy, url_opener, without_proxy_variables
from shared.network.outbound import is_external_address
from shared.tls.certificates import ensure_certificate
from shared.xenapi.errors import ImportFailed, OperationNotAllowed
from tests.support.http_proxy import CONTENT, PASSWORD, USER, RecordingProxy, recording_proxy
from vmpool.machine.config.machine_files import Identity
from vmpool.machine.jobs.repository import apt_variables

NAMES = {"nas.lan": "127.0.0.2", "inside.example": "127.0.0.1"}


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RecordingProxy]:
    resolve = partial(socket.getaddrinfo, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    monkeypatch.setattr(socket, "getaddrinfo", lambda x, port, *_: resolve(NAMES.get(x, x), port))
    for name in os.environ.keys() - without_proxy_variables(os.environ).keys():
        monkeypatch.delenv(name)
    files = ensure_certificate(tmp_path, ["web.example"])
    monkeypatch.setenv("SSL_CERT_FILE", str(files.certificate))
    with recording_proxy() as running:
        running.tls = server_context(files)
        yield running


@pytest.fixture
def proxy(server: RecordingProxy) -> HttpProxy:
    return HttpProxy(url=server.url, user=USER, password=PASSWORD, exceptions=("lan", "10.0.0.0/8"))


def is_allowed(address: str) -> bool:
    return address == "127.0.0.2" or is_external_address(address, ("192.0.2.1",))


async def download(url: str, proxy: HttpProxy) -> bytes:
    async with outbound.open_download(url, is_allowed, proxy=proxy) as (_, chunks):
        return b"".join([chunk async for chunk in chunks])


async def fetch(url: str, proxy: HttpProxy) -> bytes:
    with await asyncio.to_thread(url_opener(proxy).open, url) as response:
        return bytes(response.read())


@pytest.mark.parametrize("get", [download, fetch])
async def test_each_redirect_is_routed_separately_and_only_the_proxy_gets_the_password(
    server: RecordingProxy, proxy: HttpProxy, get: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "*")
    direct = server.url.replace("127.0.0.2", "nas.lan")
    assert (
        await get(url := f"http://web.example/?https://web.example/?{direct}/a", proxy) == CONTENT
    )
    assert server.requests == [
        (f"GET {url}", True),
        ("CONNECT web.example:443", True),
        (f"GET /?{direct}/a", False),
        ("GET /a", False),
    ]


@pytest.mark.parametrize(
    "host",
    [
        *("192.0.2.1", "192.0.2.1.", "169.254.169.254", "[::ffff:127.0.0.1]", "0x7f000001"),
        *("%31%32%37.0.0.1", "inside.example", "inside.example.", "LOCALHOST.", "a.localhost"),
    ],
)
async def test_a_forbidden_host_is_not_sent_to_the_proxy(
    server: RecordingProxy, proxy: HttpProxy, host: str
) -> None:
    with pytest.raises(ImportFailed, match=r"do not connect|cannot resolve"):
        await download(url := f"http://web.example/?http://{host}/", proxy)
    assert server.requests == [(f"GET {url}", True)]


async def test_a_name_goes_to_the_proxy_if_the_local_resolver_hangs(
    proxy: HttpProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbound, "resolve", lambda _: asyncio.Event().wait())
    monkeypatch.setattr(outbound, "_PROXIED_RESOLVE_TIMEOUT_S", 0)
    assert await download("http://web.example/", proxy) == CONTENT


async def test_a_proxy_cannot_impersonate_a_server(
    server: RecordingProxy, proxy: HttpProxy
) -> None:
    with pytest.raises(ImportFailed, match="CERTIFICATE_VERIFY_FAILED"):
        await download("https://other.example/", proxy)
    server.injected = b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nevil"
    with pytest.raises(ImportFailed, match="before the TLS handshake"):
        await download("https://web.example/", proxy)


@pytest.mark.parametrize("url", ["http://web.example/", "https://web.example/"])
async def test_an_error_names_a_rejecting_or_hanging_proxy(
    proxy: HttpProxy, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ImportFailed, match="vmpool pool proxy --as"):
        await download(url, replace(proxy, password="wrong"))
    monkeypatch.setattr(outbound, "_RESPONSE_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hanging = replace(proxy, url=f"http://127.0.0.1:{silent.getsockname()[1]}")
        with pytest.raises(ImportFailed, match=f"through the proxy {hanging.url}"):
            await outbound.post_external(url, b"x", {}, is_allowed, proxy=hanging)


async def test_the_urls_in_the_masters_configuration_use_the_proxy(
    server: RecordingProxy, proxy: HttpProxy
) -> None:
    provider = OidcProvider("https://web.example", "pool", proxy=partial(asyncio.sleep, 0, proxy))
    with pytest.raises(ProviderUnavailable, match="the provider calls itself"):
        await provider.authorization_url(LoginAttempt.generate(), "")
    await asyncio.to_thread(post, "http://web.example/", b"x", proxy=proxy)
    assert server.requests[-1] == ("POST http://web.example/", True)


async def test_join_tokens_and_fence_agents_ignore_proxy_variables(
    server: RecordingProxy, proxy: HttpProxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in proxy.variables.items():
        monkeypatch.setenv(name, value)
    (seed := tmp_path / "seed").write_text(Identity.new().master.seed)
    with suppress(OperationNotAllowed):
        await JoinTokens(seed_file=str(seed)).create(["master.example"], "")
    _, environment = await FenceAgent(path="/usr/bin/env", parameters={}).run("off")
    assert (server.requests, "127.0.0.2" in environment) == ([], False)


def test_an_exception_is_a_whole_domain_or_a_network(proxy: HttpProxy, tmp_path: Path) -> None:
    assert not any(map(proxy.applies_to, ("lan", "A.b.LAN.", "10.1.2.3", "::1")))
    assert all(map(proxy.applies_to, ("wlan", "lan.example", "110.1.2.3")))
    (sources := tmp_path / "sources").write_text("URIs: http://a:b@10.1.2.3:80/ http://web.example")
    assert apt_variables(proxy, [sources])["no_proxy"].endswith("/8,10.1.2.3")
