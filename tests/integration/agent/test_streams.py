"""A host serves disk contents over TLS, once, and only to redirected clients."""

import asyncio
import ssl
import urllib.error
import urllib.request
from concurrent.futures import Future
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from http.client import HTTPException, IncompleteRead
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from host_agent.shell.streams import server as streams
from host_agent.shell.streams.server import StreamServer
from host_agent.shell.streams.stream import ExportStream, Stream, TransferError
from host_agent.shell.streams.vm_export import VmExportStream
from host_agent.shell.transfers import pending_upload
from host_agent.shell.transfers.upload_registry import UploadRegistry
from shared.images.formats.blocks import Blocks
from shared.images.formats.raw import RawLayout
from shared.images.formats.stored import StoredData
from shared.protocol.messages import CommandFailed
from shared.protocol.requests.transfer import ExpectUpload, TransferOpened
from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings
from tests.support.http import download


class Greeting(Stream):
    """Content that needs no disk."""

    def transfer(self, request: BaseHTTPRequestHandler) -> None:
        request.send_response(200)
        request.send_header("Content-Length", "5")
        request.end_headers()
        request.wfile.write(b"hello")


async def test_a_url_is_valid_for_one_request(tmp_path: Path) -> None:
    files = ensure_certificate(tmp_path, [])
    tls = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    context = ssl.create_default_context(cafile=str(files.certificate))
    server = StreamServer()

    async with server.serve("127.0.0.1", 0, advertised="localhost", tls=tls):
        url, withdrawn = server.offer(Greeting()), Greeting()
        gone = server.offer(withdrawn)
        server.withdraw(withdrawn)
        assert url.startswith("https://localhost:")
        assert await asyncio.to_thread(download, url, context=context) == b"hello"
        for nothing in (url, gone, server.url):
            with pytest.raises(urllib.error.HTTPError, match="404"):
                await asyncio.to_thread(download, nothing, context=context)
    assert server.url == ""


async def test_a_vm_whose_disk_cannot_be_read_does_not_arrive_as_if_it_were_whole(
    tmp_path: Path,
) -> None:
    """A process of its own packs it, which says why it has ended."""
    disk = ExportStream(
        str(tmp_path / "gone"), 1 << 20, RawLayout(Blocks(1 << 20)), StoredData(), ()
    )
    vm, ended = VmExportStream(b"index", {"Ref:1": disk}, compression=""), Future[TransferError]()

    def end(problem: TransferError, _is_complete: bool) -> None:
        ended.set_result(problem)
        vm.result.set_result(problem)

    vm.on_end = end

    def got(url: str) -> None:
        with urllib.request.urlopen(url) as answer:
            answer.read()

    server = StreamServer()
    async with server.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        with pytest.raises(IncompleteRead):
            await asyncio.to_thread(got, server.offer(vm))
    assert "No such file" in str(ended.result())


async def test_a_task_that_no_master_sees_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """The one that has sent the client here has failed since."""
    monkeypatch.setattr(pending_upload, "LEADER_TIMEOUT_S", 0.01)
    server, reported = StreamServer(), asyncio.Queue[CommandFailed]()
    visits = UploadRegistry(server, reported.put)

    def put(url: str) -> None:
        with suppress(OSError, HTTPException):
            download(urllib.request.Request(url, b"content", method="PUT"))

    async with server.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        place = await visits.handle(ExpectUpload(upload_id="visit"))
        assert isinstance(place, TransferOpened)
        await asyncio.to_thread(put, f"{place.url}?task_id=OpaqueRef:own")
        async with asyncio.timeout(60):
            assert (await reported.get()).task == "OpaqueRef:own"


async def test_a_client_that_sends_no_request_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        streams, "CONNECTION_LIMITS", replace(streams.CONNECTION_LIMITS, auth_timeout_s=0.05)
    )
    server = StreamServer()
    async with server.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", int(server.url.rpartition(":")[2])
        )
        writer.write(b"GET /some")
        async with asyncio.timeout(60):
            assert await reader.read() == b""
        writer.close()


async def test_unauthenticated_clients_cannot_block_access_to_disks() -> None:
    server = StreamServer()
    async with (
        server.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()),
        AsyncExitStack() as stack,
    ):
        for _ in range(2 * streams.CONNECTION_LIMITS.total_max):
            _, writer = await asyncio.open_connection(
                "127.0.0.1", int(server.url.rpartition(":")[2])
            )
            stack.callback(writer.close)
        url = server.offer(Greeting())
        answer = await asyncio.to_thread(urllib.request.urlopen, url)
        assert answer.read() == b"hello"
