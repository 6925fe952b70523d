"""A master downloads files for users, but not from addresses that only it can reach."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from pool_master.shell.http import outbound
from pool_master.shell.http.outbound import open_download, post_external
from shared.network.outbound import is_external_address
from shared.xenapi.errors import ImportFailed

# On a loopback address of its own, as a server elsewhere.
PLACE = "127.0.0.2"
CONTENT = b"a file" * 50_000


@asynccontextmanager
async def serving(head: str, content: bytes = b"") -> AsyncIterator[int]:
    """A server that always answers so."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 {head}\r\n\r\n".encode() + content)
        writer.close()

    async with await asyncio.start_server(answer, PLACE, 0) as server:
        yield server.sockets[0].getsockname()[1]


def is_place(address: str) -> bool:
    return address == PLACE


async def got(url: str) -> bytes:
    async with open_download(url, is_place) as (length, content):
        data = b"".join([piece async for piece in content])
        assert len(data) == length
    return data


@pytest.mark.parametrize(
    "address",
    [
        *("127.0.0.1", "127.8.9.1", "0.0.0.0", "169.254.169.254", "224.0.0.1", "255.255.255.255"),
        *("::1", "::", "fe80::1%eth0", "::ffff:127.0.0.1", "::ffff:169.254.169.254", "ff02::1"),
        *("10.0.0.5", "::ffff:10.0.0.5", "fd00::5"),
    ],
)
def test_addresses_of_the_master_and_the_pool_are_not_permitted(address: str) -> None:
    assert not is_external_address(address, excluded=("10.0.0.5", "fd00::5"))
    assert is_external_address("10.0.0.6", excluded=("10.0.0.5",))


async def test_dns_rebinding_does_not_bypass_the_address_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers = [PLACE, "127.0.0.1"]

    def changing(*_asked: Any, **_options: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (answers.pop(0), 0))]

    async with serving(f"200 OK\r\nContent-Length: {len(CONTENT)}", CONTENT) as port:
        monkeypatch.setattr(socket, "getaddrinfo", changing)
        assert await got(f"http://images.example.org:{port}/debian.iso?x=1") == CONTENT
        with pytest.raises(ImportFailed, match="masters do not connect to it"):
            await got(f"http://images.example.org:{port}/debian.iso")


async def test_a_post_delivers_its_body_and_follows_no_redirect() -> None:
    got: list[bytes] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        got.append(head := await reader.readuntil(b"\r\n\r\n"))
        got.append(await reader.readexactly(len(CONTENT)))
        status = "204 Taken" if head.startswith(b"POST /hook?x=1 ") else "302 Found"
        writer.write(f"HTTP/1.1 {status}\r\nLocation: /\r\n\r\n".encode())
        writer.close()

    async with await asyncio.start_server(answer, PLACE, 0) as server:
        url = f"http://{PLACE}:{server.sockets[0].getsockname()[1]}"
        await post_external(f"{url}/hook?x=1", CONTENT, {"webhook-id": "42"}, is_place)
        with pytest.raises(ImportFailed, match="HTTP status 302"):
            await post_external(f"{url}/hidden", CONTENT, {}, is_place)
        with pytest.raises(ImportFailed, match="is invalid"):
            await post_external(f"{url}/a b", CONTENT, {}, is_place)
    assert (b"webhook-id: 42" in got[0], got[1]) == (True, CONTENT)


async def test_a_redirection_is_checked_like_the_first_address() -> None:
    async with serving("302 Found\r\nLocation: http://127.0.0.1:8222/varz") as port:
        with pytest.raises(ImportFailed, match=r"127\.0\.0\.1 .* masters do not connect to it"):
            await got(f"http://{PLACE}:{port}/")
    async with serving("307 Again\r\nLocation: /again") as port:
        with pytest.raises(ImportFailed, match="redirects too often"):
            await got(f"http://{PLACE}:{port}/")


@pytest.mark.parametrize(
    ("head", "why"),
    [
        ("404 Not Found\r\nContent-Length: 5", "HTTP status 404"),
        ("200 OK\r\nTransfer-Encoding: chunked", "did not report the file's size"),
        ("nonsense", "does not respond"),
        ("", "does not respond"),
        ("302 Found\r\nLocation: file:///etc/shadow", "not a valid HTTP or HTTPS URL"),
        ("302 Found\r\nLocation: http://[", "not a valid HTTP or HTTPS URL"),
        ("302 Found\r\nLocation: /\x1b[2J\x01", "not a valid HTTP or HTTPS URL$"),
        ("302 Found\r\nLocation: http://a..b/", "cannot resolve"),
        (f"200 OK\r\nContent-Length: {'9' * 5_000}", "did not report the file's size"),
        (f"200 OK\r\nContent-Length: {len(CONTENT)}", "before the end of the file"),
    ],
    ids=lambda text: ascii(text[:40]),
)
async def test_an_incomplete_or_invalid_download_fails(head: str, why: str) -> None:
    async with serving(head, CONTENT[:-1]) as port:
        with pytest.raises(ImportFailed, match=why):
            await got(f"http://{PLACE}:{port}/")


async def test_a_redirect_from_https_to_http_can_be_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        outbound, "_connect", lambda url, *_: asyncio.open_connection(PLACE, url.port)
    )
    async with (
        serving("200 OK\r\nContent-Length: 1", b"x") as plain,
        serving(f"302 Found\r\nLocation: http://{PLACE}:{plain}/") as port,
    ):
        assert await got(f"https://{PLACE}:{port}/") == b"x"
        async with open_download(f"http://{PLACE}:{port}/", is_place, keeps_https=True):
            pass
        with pytest.raises(ImportFailed, match="redirects from HTTPS to HTTP"):
            async with open_download(f"HTTPS://{PLACE}:{port}/", is_place, keeps_https=True):
                pass
