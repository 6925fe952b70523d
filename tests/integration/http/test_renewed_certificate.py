"""Renewing the API certificate with clients connected, and publishing its fingerprint."""

import asyncio
import http.client
import shutil
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from prometheus_client import CollectorRegistry

from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.state.pool import Pool
from pool_master.shell.leader.certificate import record_certificate
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.tls import read_certificate_info, server_context
from pool_master.shell.server.app import make_app
from pool_master.shell.server.server import TcpListener, serve_http
from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings
from tests.support.http import LIMITS, LOOPBACK, FakeApi
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

LOOK_S = 0.01


def connect(port: int) -> tuple[http.client.HTTPSConnection, str]:
    """Return a connection, and the fingerprint of the certificate that it was shown."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = http.client.HTTPSConnection(LOOPBACK, port, context=context, timeout=60)
    connection.connect()
    shown = connection.sock.getpeercert(binary_form=True)
    assert isinstance(shown, bytes)
    return connection, x509.load_der_x509_certificate(shown).fingerprint(hashes.SHA256()).hex()


def shown_now(port: int) -> str:
    """Return what a new connection is shown."""
    connection, fingerprint = connect(port)
    connection.close()
    return fingerprint


def is_answered(connection: http.client.HTTPSConnection) -> bool:
    connection.request("GET", "/health")
    return connection.getresponse().read() != b""


async def test_connected_clients_stay_connected_and_new_ones_see_the_new_certificate(
    tmp_path: Path,
) -> None:
    files = ensure_certificate(tmp_path / "now", ["x"])
    later = ensure_certificate(tmp_path / "later", ["x"])
    tls = server_context(files)
    settings = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    app = make_app(FakeApi(), LIMITS, registry=CollectorRegistry())
    async with serve_http(app, [TcpListener(host=LOOPBACK, tls=tls)], LIMITS) as server:
        following = asyncio.create_task(settings.reload_on_change(tls, poll_interval_s=LOOK_S))
        before, old = await asyncio.to_thread(connect, server.port)
        await asyncio.sleep(0)

        shutil.copyfile(later.key, files.key)
        shutil.copyfile(later.certificate, files.certificate)

        async with asyncio.timeout(60):
            while await asyncio.to_thread(shown_now, server.port) == old:
                pass  # each look takes a connection
        assert await asyncio.to_thread(is_answered, before)
        before.close()
        following.cancel()


async def test_a_certificate_that_is_replaced_during_startup_is_loaded(tmp_path: Path) -> None:
    """An update replaces the keys just after it has restarted the services."""
    files, later = (ensure_certificate(tmp_path / name, ["x"]) for name in ("now", "later"))
    tls = server_context(files)
    settings = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    app = make_app(FakeApi(), LIMITS, registry=CollectorRegistry())
    async with serve_http(app, [TcpListener(host=LOOPBACK, tls=tls)], LIMITS) as server:
        old = await asyncio.to_thread(shown_now, server.port)
        shutil.copyfile(later.key, files.key)
        shutil.copyfile(later.certificate, files.certificate)

        following = asyncio.create_task(settings.reload_on_change(tls))
        await asyncio.sleep(0)

        assert await asyncio.to_thread(shown_now, server.port) != old
        following.cancel()


async def test_the_pool_shows_the_certificate_that_its_api_shows(tmp_path: Path) -> None:
    now, later = (ensure_certificate(tmp_path / name, ["x"]) for name in ("now", "later"))
    shown = [now]
    log = MemoryLog(MemoryRecords([]))
    writer = Writer(log, Pool(), EMPTY_TAIL, term=1, wall_clock_us=lambda: 1)

    def fingerprints() -> list[str]:
        return [known.config.fingerprint_sha256 for known in writer.pool.certificates.values()]

    writing = asyncio.create_task(writer.run())
    for files in (now, later):
        shown[0] = files
        expected = read_certificate_info(files).fingerprint_sha256
        for _ in range(2):
            await record_certificate(writer, lambda: read_certificate_info(shown[0]))
            assert fingerprints() == [expected]
    assert writer.pool.sequence == 2
    writing.cancel()
    await asyncio.gather(writing, return_exceptions=True)
